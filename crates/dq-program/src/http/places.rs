//! Places for requests at work, or for their bytes. A free one goes to the client that has the fewest, and no client has
//! all. A client is an address, or what else tells those apart who share.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot::{self, Sender};

use crate::lock;

/// Places, and the requests that wait for them. Clones share them.
#[derive(Debug, Clone)]
pub(in crate::http) struct Places<C: Client = IpAddr>(Arc<Mutex<State<C>>>);

/// Tells clients apart.
pub(in crate::http) trait Client: Clone + Eq + Hash {}

impl<C: Clone + Eq + Hash> Client for C {}

#[derive(Debug)]
struct State<C: Client> {
    free: usize,
    /// Places that a client has at most.
    share: usize,
    taken: HashMap<C, usize>,
    waiting: VecDeque<Waiting<C>>,
}

#[derive(Debug)]
struct Waiting<C: Client> {
    client: C,
    /// The number of places that the request has had before.
    attempt: usize,
    /// The client's newest request may get a place before this one, once.
    gives_way: bool,
    sender: Sender<Place<C>>,
}

/// The place of a request, or several, until it is dropped.
#[derive(Debug)]
pub(in crate::http) struct Place<C: Client = IpAddr> {
    places: Places<C>,
    client: C,
    count: usize,
}

impl Places {
    /// Returns so many places, of which a client has three quarters at most.
    pub(in crate::http) fn new(count: usize) -> Places {
        Places::with_share(count, count - count / 4)
    }
}

impl<C: Client> Places<C> {
    /// Returns so many places, of which a client has its share at most.
    pub(in crate::http) fn with_share(count: usize, share: usize) -> Places<C> {
        Places(Arc::new(Mutex::new(State {
            free: count,
            share,
            taken: HashMap::new(),
            waiting: VecDeque::new(),
        })))
    }

    /// Returns a place for a client, at once if there is one.
    pub(in crate::http) fn try_take(&self, client: C) -> Option<Place<C>> {
        self.try_take_many(client, 1)
    }

    /// Returns so many places for a client, at once if there are that many.
    pub(in crate::http) fn try_take_many(&self, client: C, count: usize) -> Option<Place<C>> {
        let is_given = lock(&self.0).give(&client, count);
        is_given.then(|| self.place(client, count))
    }

    /// Returns the number of places that are taken.
    pub(in crate::http) fn taken(&self) -> usize {
        lock(&self.0).taken.values().sum()
    }

    /// Waits for a place.
    pub(in crate::http) async fn take(&self, client: C) -> Place<C> {
        self.wait(client, 0, false).await
    }

    /// Waits for a place, behind the client's requests that have had fewer. Of those that have had as many, the oldest and
    /// the newest take turns: a request that follows a burst of long ones does not wait for all of them.
    pub(in crate::http) async fn take_again(&self, client: C, attempt: usize) -> Place<C> {
        self.wait(client, attempt, true).await
    }

    async fn wait(&self, client: C, attempt: usize, gives_way: bool) -> Place<C> {
        if let Some(place) = self.try_take(client.clone()) {
            return place;
        }
        let (sender, given) = oneshot::channel();
        lock(&self.0).waiting.push_back(Waiting {
            client,
            attempt,
            gives_way,
            sender,
        });
        // One may have become free before that.
        self.give_to_next();
        given.await.expect("a sender is kept until it has sent")
    }

    fn give_to_next(&self) {
        let next = lock(&self.0).next();
        if let Some(next) = next {
            // If the request is gone, this drops the place, and it goes to the next one.
            let _ = next.sender.send(self.place(next.client, 1));
        }
    }

    fn place(&self, client: C, count: usize) -> Place<C> {
        Place {
            places: self.clone(),
            client,
            count,
        }
    }
}

impl<C: Client> Place<C> {
    /// Returns the number of places.
    pub(in crate::http) fn count(&self) -> usize {
        self.count
    }

    /// Takes more places. Returns false if there are not that many.
    pub(in crate::http) fn grow(&mut self, more: usize) -> bool {
        let is_given = lock(&self.places.0).give(&self.client, more);
        self.count += if is_given { more } else { 0 };
        is_given
    }
}

impl<C: Client> State<C> {
    /// Counts places for a client. Returns false if there are not that many, or it would have more than its share.
    fn give(&mut self, client: &C, count: usize) -> bool {
        let taken = self.taken.get(client).copied().unwrap_or(0);
        let has_room = count <= self.free && taken + count <= self.share;
        if has_room && count > 0 {
            self.taken.insert(client.clone(), taken + count);
            self.free -= count;
        }
        has_room
    }

    /// Returns the request that gets a free place, which is counted.
    fn next(&mut self) -> Option<Waiting<C>> {
        self.waiting.retain(|one| !one.sender.is_closed());
        if self.free == 0 {
            return None;
        }
        let taken = |client: &C| self.taken.get(client).copied().unwrap_or(0);
        let waiting = self.waiting.iter().enumerate();
        let (at, next) = waiting.min_by_key(|(_, one)| (taken(&one.client), one.attempt))?;
        let (client, attempt) = (next.client.clone(), next.attempt);
        if !self.give(&client, 1) {
            return None;
        }
        if std::mem::take(&mut self.waiting[at].gives_way) {
            let is_equal = |one: &Waiting<C>| one.client == client && one.attempt == attempt;
            let newest = self.waiting.iter().rposition(is_equal)?;
            return self.waiting.remove(newest);
        }
        self.waiting.remove(at)
    }
}

impl<C: Client> Drop for Place<C> {
    fn drop(&mut self) {
        let mut state = lock(&self.places.0);
        state.free += self.count;
        if let Some(taken) = state.taken.get_mut(&self.client) {
            *taken -= self.count;
            if *taken == 0 {
                state.taken.remove(&self.client);
            }
        }
        drop(state);
        self.places.give_to_next();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use super::*;

    const GREEDY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn poll<F: Future>(future: &mut Pin<&mut F>) -> Option<F::Output> {
        let mut context = Context::from_waker(Waker::noop());
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn no_client_takes_all_places() {
        let places = Places::new(4);
        let greedy: Vec<Place> = std::iter::from_fn(|| places.try_take(GREEDY)).collect();
        assert_eq!(greedy.len(), 3);
        let mut more = pin!(places.take(GREEDY));
        assert!(poll(&mut more).is_none());
        let other = places.try_take(OTHER).expect("the last one");
        assert!(places.try_take(OTHER).is_none());
        drop(other);
        assert!(poll(&mut more).is_none(), "it has its share");
        drop(greedy);
        assert!(poll(&mut more).is_some());
    }

    #[test]
    fn many_places_are_taken_together_or_not_at_all() {
        let places = Places::new(8);
        let mut greedy = places.try_take_many(GREEDY, 5).expect("free");
        assert!(places.try_take_many(GREEDY, 2).is_none() && !greedy.grow(2));
        assert!(greedy.grow(1) && !greedy.grow(1) && greedy.grow(0));
        assert!(places.try_take_many(OTHER, 3).is_none());
        let other = places.try_take_many(OTHER, 2).expect("what is left");
        drop(greedy);
        assert!(places.try_take_many(OTHER, 5).is_none(), "it has its share");
        drop(other);
        assert!(lock(&places.0).taken.is_empty() && lock(&places.0).free == 8);
    }

    #[test]
    fn the_oldest_and_the_newest_attempts_take_turns() {
        let places = Places::new(1);
        let mut place = places.try_take(GREEDY);
        let mut waiting: Vec<_> = (0..5)
            .map(|_| Box::pin(places.take_again(GREEDY, 0)))
            .collect();
        for one in &mut waiting {
            assert!(poll(&mut one.as_mut()).is_none());
        }
        for next in [4, 0, 3, 1, 2] {
            drop(place);
            place = poll(&mut waiting[next].as_mut());
            assert!(place.is_some(), "{next}");
        }
    }

    #[test]
    fn a_free_place_goes_to_the_client_with_the_fewest() {
        let places = Places::new(2);
        let mut taken = vec![places.try_take(GREEDY), places.try_take(GREEDY)];
        assert!(taken.iter().all(Option::is_some), "two are its share");
        let mut greedy = pin!(places.take(GREEDY));
        let mut gone = Box::pin(places.take(OTHER));
        let mut other = pin!(places.take(OTHER));
        assert!(poll(&mut greedy).is_none() && poll(&mut gone.as_mut()).is_none());
        assert!(poll(&mut other).is_none());
        drop(gone);
        taken.pop();
        assert!(poll(&mut greedy).is_none());
        let place = poll(&mut other).expect("before the first that waits");
        let (mut again, mut new) = (pin!(places.take_again(OTHER, 1)), pin!(places.take(OTHER)));
        assert!(poll(&mut again).is_none() && poll(&mut new).is_none());
        drop(place);
        assert!(poll(&mut again).is_none());
        drop(poll(&mut new).expect("before the one that had a place"));
        drop(poll(&mut again).expect("now"));
        assert!(poll(&mut greedy).is_some());
    }
}

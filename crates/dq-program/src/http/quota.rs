//! Limits with a per-client cap: a [`Quota`] refuses what exceeds it, and a [`FairSemaphore`] makes it wait.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use dq_os::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Returns how much of a total one client may hold.
fn share_of(total: usize) -> usize {
    total - total / 4
}

/// A total of which one client may hold three quarters. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Quota(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    total: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// A share of a [`Quota`], released on drop.
#[derive(Debug)]
pub(super) struct Permit {
    quota: Quota,
    client: IpAddr,
    amount: usize,
}

impl Quota {
    pub(super) fn new(total: usize) -> Quota {
        Quota(Arc::new(Shared {
            total,
            usage: Mutex::default(),
        }))
    }

    /// Returns a permit for this amount, unless that would exceed a limit.
    pub(super) fn try_acquire(&self, client: IpAddr, amount: usize) -> Option<Permit> {
        let mut permit = Permit {
            quota: self.clone(),
            client,
            amount: 0,
        };
        permit.grow(amount).then_some(permit)
    }
}

impl Permit {
    pub(super) fn amount(&self) -> usize {
        self.amount
    }

    /// Adds to the amount. Returns false if that would exceed a limit.
    pub(super) fn grow(&mut self, more: usize) -> bool {
        let limit = self.quota.0.total;
        let mut usage = lock(&self.quota.0.usage);
        let own = usage.by_client.get(&self.client).unwrap_or(&0) + more;
        let fits = usage.total + more <= limit && own <= share_of(limit);
        if fits && more > 0 {
            usage.by_client.insert(self.client, own);
            usage.total += more;
            self.amount += more;
        }
        fits
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut usage = lock(&self.quota.0.usage);
        usage.total -= self.amount;
        match usage.by_client.get_mut(&self.client) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => drop(usage.by_client.remove(&self.client)),
        }
    }
}

/// A semaphore of which one client may hold three quarters. Waiters queue, so a release wakes only one of them.
#[derive(Debug)]
pub(super) struct FairSemaphore {
    share: usize,
    total: Arc<Semaphore>,
    by_client: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
}

impl FairSemaphore {
    pub(super) fn new(total: usize) -> FairSemaphore {
        FairSemaphore {
            share: share_of(total),
            total: Arc::new(Semaphore::new(total)),
            by_client: Mutex::default(),
        }
    }

    /// Waits for one unit of the client's share and one of the total. Dropping them releases them.
    pub(super) async fn acquire(&self, client: IpAddr) -> [OwnedSemaphorePermit; 2] {
        self.acquire_many(client, 1).await
    }

    /// Like [`FairSemaphore::acquire`], for this many units, or for the client's whole share if that is less.
    pub(super) async fn acquire_many(
        &self,
        client: IpAddr,
        units: usize,
    ) -> [OwnedSemaphorePermit; 2] {
        let units = u32::try_from(units.min(self.share)).unwrap_or(u32::MAX);
        let own = self.of_client(client).acquire_many_owned(units).await;
        let total = self.total.clone().acquire_many_owned(units).await;
        [own, total].map(|permit| permit.expect("the semaphores are never closed"))
    }

    fn of_client(&self, client: IpAddr) -> Arc<Semaphore> {
        let mut by_client = lock(&self.by_client);
        if let Some(own) = by_client.get(&client).and_then(Weak::upgrade) {
            return own;
        }
        // Forget past clients before the map grows.
        if by_client.len() == by_client.capacity() {
            by_client.retain(|_, own| own.strong_count() > 0);
        }
        let own = Arc::new(Semaphore::new(self.share));
        by_client.insert(client, Arc::downgrade(&own));
        own
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const GREEDY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

    #[test]
    fn quota_limits_each_client_and_the_total() {
        let quota = Quota::new(8);
        let mut greedy = quota.try_acquire(GREEDY, 5).expect("free");
        assert!(quota.try_acquire(GREEDY, 2).is_none() && !greedy.grow(2));
        assert!(greedy.grow(1) && !greedy.grow(1) && greedy.grow(0));
        assert!(quota.try_acquire(OTHER, 3).is_none());
        let other = quota.try_acquire(OTHER, 2).expect("what is left");
        drop(greedy);
        assert!(quota.try_acquire(OTHER, 5).is_none(), "it has its share");
        drop(other);
        assert!(lock(&quota.0.usage).by_client.is_empty());
    }

    fn acquire_now(semaphore: &FairSemaphore, client: IpAddr) -> Option<[OwnedSemaphorePermit; 2]> {
        match pin!(semaphore.acquire(client)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(permits) => Some(permits),
            Poll::Pending => None,
        }
    }

    #[test]
    fn semaphore_forgets_past_clients() {
        let semaphore = FairSemaphore::new(4);
        for client in 0..1000 {
            assert!(acquire_now(&semaphore, Ipv4Addr::from_bits(client).into()).is_some());
        }
        assert!(lock(&semaphore.by_client).len() < 100);
    }

    #[test]
    fn acquire_waits_for_a_release() {
        let semaphore = FairSemaphore::new(4);
        let mut context = Context::from_waker(Waker::noop());
        let share = [GREEDY; 3].map(|client| acquire_now(&semaphore, client).expect("free"));
        let mut more = pin!(semaphore.acquire(GREEDY));
        assert!(more.as_mut().poll(&mut context).is_pending());
        let last = acquire_now(&semaphore, OTHER).expect("the last one");
        assert!(acquire_now(&semaphore, OTHER).is_none());
        drop(last);
        assert!(more.as_mut().poll(&mut context).is_pending());
        drop(share);
        assert!(more.as_mut().poll(&mut context).is_ready());
    }
}

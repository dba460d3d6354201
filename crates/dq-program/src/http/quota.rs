//! A semaphore with a per-client cap, for resources such as bytes or streams.

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::lock;

/// A total of which one client may hold three quarters. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Quota(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    total: usize,
    usage: Mutex<Usage>,
    released: Notify,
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
            released: Notify::new(),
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

    /// Waits for a permit for one unit.
    pub(super) async fn acquire(&self, client: IpAddr) -> Permit {
        loop {
            let mut released = pin!(self.0.released.notified());
            released.as_mut().enable();
            if let Some(permit) = self.try_acquire(client, 1) {
                return permit;
            }
            released.await;
        }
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
        let fits = usage.total + more <= limit && own <= limit - limit / 4;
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
        drop(usage);
        self.quota.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::task::{Context, Waker};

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

    #[test]
    fn acquire_waits_for_a_release() {
        let quota = Quota::new(4);
        let mut context = Context::from_waker(Waker::noop());
        let share = quota.try_acquire(GREEDY, 3).expect("free");
        let mut more = pin!(quota.acquire(GREEDY));
        assert!(more.as_mut().poll(&mut context).is_pending());
        drop(quota.try_acquire(OTHER, 1).expect("the last one"));
        assert!(more.as_mut().poll(&mut context).is_pending());
        drop(share);
        assert!(more.as_mut().poll(&mut context).is_ready());
    }
}

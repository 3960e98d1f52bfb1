//! Per-address rate limit on wasted requests, such as HTTP/2 reset floods.
//!
//! Starting and resetting a request is cheap for the client but not for the server, so one
//! connection could starve all others. Wasted requests beyond a connection's credit fill a leaky
//! bucket for its address. While the bucket exceeds the burst size, reads from that address's
//! low-credit connections are delayed. Nothing is rejected: a legitimate client behind the same
//! address sees only a short delay on its first requests.
//!
//! Behind a proxy, all callers share one address and often one connection, so throttling for one
//! caller's bad token would delay the others. Rejected credentials are therefore free at an address
//! that has recently been served.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Allows a sustained 100 wasted requests per second.
const REQUEST_COST: Duration = Duration::from_millis(10);
/// Allows a burst of 200 wasted requests before throttling.
const BURST: Duration = Duration::from_secs(2);
/// Caps each read delay at one second, so that ping responses are still read in time.
const MAX_BACKLOG: Duration = Duration::from_secs(3);
/// How long an address counts as recently served.
const SERVED_FOR: Duration = Duration::from_secs(600);
const MAX_ADDRESSES: usize = 10_000;

/// One leaky bucket per address.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// When each address's bucket will be empty.
    buckets: Mutex<HashMap<IpAddr, Instant>>,
    /// Until when each address counts as recently served.
    served: Mutex<HashMap<IpAddr, Instant>>,
    /// Lets readers skip the lock while there are no buckets.
    has_buckets: AtomicBool,
    /// Each connection holds a clone while its reads are delayed.
    pub(super) paused: Arc<()>,
}

/// Groups IPv6 addresses by /64 prefix, because one host typically controls the whole prefix.
pub(super) fn bucket_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        address => address,
    }
}

/// Returns an address's expiry time, which is `now` if it is new. Keeps the map bounded.
fn entry(expiries: &mut HashMap<IpAddr, Instant>, address: IpAddr, now: Instant) -> &mut Instant {
    if expiries.len() >= MAX_ADDRESSES && !expiries.contains_key(&address) {
        expiries.retain(|_, expiry| *expiry > now);
        if expiries.len() >= MAX_ADDRESSES {
            expiries.clear();
        }
    }
    expiries.entry(address).or_insert(now)
}

impl RateLimiter {
    /// Charges wasted requests to an address.
    pub(super) fn charge(&self, address: IpAddr, calls: u32, now: Instant) {
        let mut buckets = self.buckets();
        let empty_at = entry(&mut buckets, address, now);
        *empty_at =
            ((*empty_at).max(now) + REQUEST_COST.saturating_mul(calls)).min(now + MAX_BACKLOG);
        self.has_buckets.store(true, Ordering::Relaxed);
    }

    /// Records that an authorized request came from the address.
    pub(super) fn record_served(&self, address: IpAddr, now: Instant) {
        let mut served = self.served.lock().expect("rate limiter mutex poisoned");
        *entry(&mut served, address, now) = now + SERVED_FOR;
    }

    pub(super) fn was_recently_served(&self, address: IpAddr, now: Instant) -> bool {
        let served = self.served.lock().expect("rate limiter mutex poisoned");
        served.get(&address).is_some_and(|until| *until > now)
    }

    /// Whether any address might be throttled.
    pub(super) fn has_buckets(&self) -> bool {
        self.has_buckets.load(Ordering::Relaxed)
    }

    /// When reads from the address may resume, or `None` if it is not throttled.
    pub(super) fn throttled_until(&self, address: IpAddr, now: Instant) -> Option<Instant> {
        let mut buckets = self.buckets();
        let empty_at = *buckets.get(&address)?;
        if empty_at <= now {
            buckets.remove(&address);
            self.has_buckets
                .store(!buckets.is_empty(), Ordering::Relaxed);
            return None;
        }
        empty_at.checked_sub(BURST).filter(|until| *until > now)
    }

    fn buckets(&self) -> MutexGuard<'_, HashMap<IpAddr, Instant>> {
        let buckets = self.buckets.lock();
        buckets.expect("rate limiter mutex poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn throttles_after_200_wasted_calls() {
        let (rate_limiter, now) = (RateLimiter::default(), Instant::now());
        rate_limiter.charge(ONE, 200, now);
        assert_eq!(rate_limiter.throttled_until(ONE, now), None);
        rate_limiter.charge(ONE, 100, now);
        let until = rate_limiter.throttled_until(ONE, now);
        assert_eq!(until, Some(now + REQUEST_COST * 100));
        assert_eq!(
            rate_limiter.throttled_until(ONE, now + REQUEST_COST * 100),
            None
        );
        // The delay is capped.
        rate_limiter.charge(ONE, u32::MAX, now);
        let until = rate_limiter.throttled_until(ONE, now);
        assert_eq!(until, Some(now + MAX_BACKLOG - BURST));
        let other = "192.0.2.2".parse().expect("an address");
        assert_eq!(rate_limiter.throttled_until(other, now), None);
    }

    #[test]
    fn address_table_is_bounded() {
        let (rate_limiter, now) = (RateLimiter::default(), Instant::now());
        rate_limiter.charge(ONE, 1000, now);
        assert_eq!(rate_limiter.throttled_until(ONE, now + MAX_BACKLOG), None);
        assert!(rate_limiter.buckets().is_empty() && !rate_limiter.has_buckets());
        for number in 0..3 * MAX_ADDRESSES {
            let number = u32::try_from(number).expect("few");
            rate_limiter.charge(IpAddr::V4(number.into()), 1, now);
        }
        assert!(rate_limiter.buckets().len() <= MAX_ADDRESSES);
    }

    #[test]
    fn ipv6_prefix_counts_as_one_host() {
        let bucket_key = |address: &str| super::bucket_key(address.parse().expect("an address"));
        assert_eq!(
            bucket_key("2001:db8:1:2::3"),
            bucket_key("2001:db8:1:2:4::")
        );
        assert_ne!(bucket_key("2001:db8:1:2::3"), bucket_key("2001:db8:1:3::3"));
        assert_eq!(bucket_key("::ffff:192.0.2.1"), ONE);
    }
}

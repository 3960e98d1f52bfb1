//! How fast those are read from whose calls come to nothing.
//!
//! To begin a call and reset it costs its caller a few bytes, and the service all that it had begun: without a limit one connection
//! keeps it so busy that all others wait. So whatever comes to nothing is charged to the address that it came from, unless its
//! connection had as many calls answered before, and connections from there that have none to show for themselves are read from only
//! as fast as the address pays off. Nobody is refused anything: a caller behind the same address waits a moment with its first calls.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// What an address pays for each call: a hundred of them a second cost it nothing.
const PRICE: Duration = Duration::from_millis(10);
/// How deep in debt it may be before its connections have to rest: two hundred calls that are given up at once.
const PATIENCE: Duration = Duration::from_secs(2);
/// And the deepest. A connection rests for a second at most, so that it can answer pings.
const DEEPEST: Duration = Duration::from_secs(3);
/// Those in debt that are remembered.
const MOST_ADDRESSES: usize = 10_000;

/// Addresses in debt.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Each with when it will have paid.
    debts: Mutex<HashMap<IpAddr, Instant>>,
    /// There may be some.
    any: AtomicBool,
}

/// Whoever has an IPv6 address has all others that begin with the same 64 bits.
pub(super) fn of_whom(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        address => address,
    }
}

impl Pace {
    /// Calls from an address came to nothing.
    pub(super) fn charge(&self, address: IpAddr, calls: u32, now: Instant) {
        let mut debts = self.debts();
        if debts.len() >= MOST_ADDRESSES && !debts.contains_key(&address) {
            debts.retain(|_, paid| *paid > now);
            if debts.len() >= MOST_ADDRESSES {
                debts.clear();
            }
        }
        let paid = debts.entry(address).or_insert(now);
        *paid = ((*paid).max(now) + PRICE.saturating_mul(calls)).min(now + DEEPEST);
        self.any.store(true, Ordering::Relaxed);
    }

    /// Whether anybody may have to rest.
    pub(super) fn has_debtors(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Until when connections from an address have to rest, if that is not now.
    pub(super) fn rests_until(&self, address: IpAddr, now: Instant) -> Option<Instant> {
        let mut debts = self.debts();
        let paid = *debts.get(&address)?;
        if paid <= now {
            debts.remove(&address);
            self.any.store(!debts.is_empty(), Ordering::Relaxed);
            return None;
        }
        paid.checked_sub(PATIENCE).filter(|until| *until > now)
    }

    fn debts(&self) -> MutexGuard<'_, HashMap<IpAddr, Instant>> {
        let debts = self.debts.lock();
        debts.expect("nothing panics while it looks at debts")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn two_hundred_calls_that_come_to_nothing_cost_no_rest_and_more_of_them_do() {
        let (pace, now) = (Pace::default(), Instant::now());
        pace.charge(ONE, 200, now);
        assert_eq!(pace.rests_until(ONE, now), None);
        pace.charge(ONE, 100, now);
        let until = pace.rests_until(ONE, now);
        assert_eq!(until, Some(now + PRICE * 100));
        assert_eq!(pace.rests_until(ONE, now + PRICE * 100), None);
        // However many they are.
        pace.charge(ONE, u32::MAX, now);
        let until = pace.rests_until(ONE, now);
        assert_eq!(until, Some(now + DEEPEST - PATIENCE));
        let other = "192.0.2.2".parse().expect("an address");
        assert_eq!(pace.rests_until(other, now), None);
    }

    #[test]
    fn whoever_has_paid_is_forgotten_and_no_number_of_addresses_grows_the_memory() {
        let (pace, now) = (Pace::default(), Instant::now());
        pace.charge(ONE, 1000, now);
        assert_eq!(pace.rests_until(ONE, now + DEEPEST), None);
        assert!(pace.debts().is_empty() && !pace.has_debtors());
        for number in 0..3 * MOST_ADDRESSES {
            let number = u32::try_from(number).expect("few");
            pace.charge(IpAddr::V4(number.into()), 1, now);
        }
        assert!(pace.debts().len() <= MOST_ADDRESSES);
    }

    #[test]
    fn a_host_that_has_many_ipv6_addresses_is_one() {
        let of_whom = |address: &str| super::of_whom(address.parse().expect("an address"));
        assert_eq!(of_whom("2001:db8:1:2::3"), of_whom("2001:db8:1:2:4::"));
        assert_ne!(of_whom("2001:db8:1:2::3"), of_whom("2001:db8:1:3::3"));
        assert_eq!(of_whom("::ffff:192.0.2.1"), ONE);
    }
}

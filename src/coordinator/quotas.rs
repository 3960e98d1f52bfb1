//! Holds tenants to what they may have of this service.
//!
//! Only what begins something is refused, and before anything is done. Whoever has got a claim or a lock can go on with it and
//! finish: work that is done and could not be told of would be done again. Where that begins something all the same, as a receipt
//! does of which nothing is known, it counts against what comes next.

use crate::domain::failure::Failure;
use crate::domain::name::Tenant;
use crate::domain::quota::{Quota, QuotaKind, Quotas as Limits};
use crate::metrics::Metrics;
use crate::trace::{self, REFUSALS};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// After which time there may be room again among calls that are at work, and among what lasts.
const WORK_PAUSE: Duration = Duration::from_millis(50);
const LASTING_PAUSE: Duration = Duration::from_secs(1);
/// Callers that are over the rate are told to come back one after the other, none later than this.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// However much counted that could not be refused, after so long a tenant may begin something again.
const LONGEST_DEBT: Duration = Duration::from_secs(10);
/// A tenant that is over a quota has a line in the log this often: it may be refused thousands of times a second.
const SAID_EVERY: Duration = Duration::from_secs(10);
/// Tenants that are not known to be idle, from which on that is looked at. Anybody can make up names.
const SWEEP_FROM: usize = 1024;

/// What a call begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A claim or a lock, or the wait for one.
    Work {
        /// Whether it may wait.
        waits: bool,
    },
    /// A look at what is there.
    Look,
}

/// What all tenants have now. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Quotas(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    limits: Arc<Limits>,
    /// Whether any tenant has such a quota. Where none does nothing is counted.
    has: Has,
    began: Instant,
    accounts: Mutex<Accounts>,
    /// Of credentials that are for several tenants, for looks at all of these.
    readers: Mutex<Accounts>,
    metrics: Metrics,
}

#[derive(Debug)]
struct Has {
    calls: bool,
    waiters: bool,
    leases: bool,
}

#[derive(Debug, Default)]
struct Accounts {
    of: HashMap<String, Arc<Account>>,
    sweep_at: usize,
}

/// What one tenant has.
#[derive(Debug)]
struct Account {
    quota: Quota,
    pace: Pace,
    in_flight: QuotaCounter,
    waiters: QuotaCounter,
    leases: QuotaCounter,
    /// Since the last line in the log, and when that was, in nanoseconds.
    refused: AtomicU64,
    said_at: AtomicU64,
}

impl Quotas {
    pub(super) fn new(limits: Arc<Limits>, metrics: Metrics) -> Self {
        let any = |has: fn(&Quota) -> bool| limits.each().any(has);
        let leases = any(|quota| quota.keep_alive_leases.is_some());
        let has = Has {
            calls: leases
                || any(|quota| quota.calls_per_second.is_some() || quota.calls_in_flight.is_some()),
            waiters: any(|quota| quota.waiters.is_some()),
            leases,
        };
        Self(Arc::new(Inner {
            limits,
            has,
            began: Instant::now(),
            accounts: Mutex::default(),
            readers: Mutex::default(),
            metrics,
        }))
    }

    /// Lets a call through that begins something, where its tenant may have another one. It counts until the answer is dropped.
    ///
    /// # Errors
    ///
    /// When the tenant is over a quota. Nothing has happened then.
    pub fn enter(&self, tenant: &str, begins: RequestKind) -> Result<Option<QuotaGuard>, Failure> {
        let waits = begins == RequestKind::Work { waits: true };
        if !(self.0.has.calls || waits && self.0.has.waiters) {
            return Ok(None);
        }
        // What names no tenant that there could be is refused for that.
        match self.account(tenant) {
            Some(account) => self.enter_as(tenant, &account, begins),
            None => Ok(None),
        }
    }

    /// The same of a look at all tenants that a credential is for, which has the quotas that hold for each tenant.
    ///
    /// # Errors
    ///
    /// When the credential is over one.
    pub fn enter_cross_tenant_read(&self, credential: &str) -> Result<Option<QuotaGuard>, Failure> {
        if !self.0.has.calls {
            return Ok(None);
        }
        // As the log has it in place of a tenant.
        let name = format!("all, for {credential}");
        let quota = || Some(self.0.limits.for_all.clone());
        match self.account_in(&self.0.readers, &name, quota) {
            Some(account) => self.enter_as(&name, &account, RequestKind::Look),
            None => Ok(None),
        }
    }

    fn enter_as(
        &self,
        name: &str,
        account: &Account,
        begins: RequestKind,
    ) -> Result<Option<QuotaGuard>, Failure> {
        let waits = begins == RequestKind::Work { waits: true };
        let quota = &account.quota;
        let refused = |kind, retry_after| Err(self.refuse(name, account, kind, retry_after));
        if matches!(begins, RequestKind::Work { .. })
            && quota
                .keep_alive_leases
                .is_some_and(|most| account.leases.now() >= most)
        {
            return refused(QuotaKind::KeepAliveLeases, LASTING_PAUSE);
        }
        let counted = match waits {
            true => account.waiters.one_of(quota.waiters),
            false => account.in_flight.one_of(quota.calls_in_flight),
        };
        let Ok(counted) = counted else {
            return match waits {
                true => refused(QuotaKind::Waiters, LASTING_PAUSE),
                false => refused(QuotaKind::CallsInFlight, WORK_PAUSE),
            };
        };
        if let Some(per_second) = quota.calls_per_second {
            let burst = quota.calls_burst.unwrap_or(per_second);
            if let Err(retry_after) = account.pace.take(self.now(), per_second, burst) {
                return refused(QuotaKind::CallsPerSecond, retry_after);
            }
        }
        Ok(counted)
    }

    /// Counts a call of this tenant's that has begun something though it was not to be refused: the next ones may be.
    pub(super) fn charge(&self, tenant: &Tenant) {
        if !self.0.has.calls {
            return;
        }
        if let Some(account) = self.account(tenant.as_str())
            && let Some(per_second) = account.quota.calls_per_second
        {
            let burst = account.quota.calls_burst.unwrap_or(per_second);
            account.pace.charge(self.now(), per_second, burst);
        }
    }

    /// A stream keeps a lease of this tenant's alive, until the answer is dropped. That is never refused.
    pub(super) fn lease(&self, tenant: &Tenant) -> Option<QuotaGuard> {
        if !self.0.has.leases {
            return None;
        }
        Some(self.account(tenant.as_str())?.leases.another())
    }

    /// Lets another stream be opened on a connection with so many, by a credential that is for this tenant alone or for
    /// several. It counts until the answer is dropped.
    ///
    /// # Errors
    ///
    /// When there are as many as there may be.
    pub fn open_stream(
        &self,
        tenant: Option<&Tenant>,
        on_connection: &QuotaCounter,
    ) -> Result<Option<QuotaGuard>, Failure> {
        let kind = QuotaKind::StreamsPerConnection;
        let most = self.0.limits.of(tenant).streams_per_connection;
        on_connection.one_of(most).map_err(|Full| {
            self.0.metrics.over_quota(kind);
            exceeded(kind, LASTING_PAUSE)
        })
    }

    /// None of what is no tenant's name.
    fn account(&self, tenant: &str) -> Option<Arc<Account>> {
        self.account_in(&self.0.accounts, tenant, || {
            let name = Tenant::parse(tenant.to_owned()).ok()?;
            Some(self.0.limits.of(Some(&name)).clone())
        })
    }

    /// One that is there, or a new one with this quota.
    fn account_in(
        &self,
        accounts: &Mutex<Accounts>,
        name: &str,
        quota: impl FnOnce() -> Option<Quota>,
    ) -> Option<Arc<Account>> {
        let mut accounts = accounts
            .lock()
            .expect("nothing panics while it holds the accounts");
        if let Some(account) = accounts.of.get(name) {
            return Some(account.clone());
        }
        let account = Arc::new(Account::new(quota()?));
        if accounts.of.len() >= accounts.sweep_at.max(SWEEP_FROM) {
            let now = self.now();
            accounts.of.retain(|_, account| !is_idle(account, now));
            accounts.sweep_at = accounts.of.len() * 2;
        }
        accounts.of.insert(name.to_owned(), account.clone());
        Some(account)
    }

    /// In nanoseconds.
    fn now(&self) -> u64 {
        nanos(self.0.began.elapsed())
    }

    fn refuse(
        &self,
        tenant: &str,
        account: &Account,
        kind: QuotaKind,
        retry_after: Duration,
    ) -> Failure {
        self.0.metrics.over_quota(kind);
        account.refused.fetch_add(1, Relaxed);
        let now = self.now();
        let is_due = |said_at| (said_at <= now).then(|| now + nanos(SAID_EVERY));
        if account
            .said_at
            .fetch_update(Relaxed, Relaxed, is_due)
            .is_ok()
        {
            tracing::info!(
                target: REFUSALS,
                tenant,
                quota = kind.name(),
                refused = account.refused.swap(0, Relaxed),
                trace_id = trace::current_id(),
                "over its quota"
            );
        }
        trace::note_logged();
        exceeded(kind, retry_after)
    }
}

fn exceeded(kind: QuotaKind, retry_after: Duration) -> Failure {
    Failure::QuotaExceeded {
        quota: kind.name(),
        retry_after,
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Account {
    fn new(quota: Quota) -> Self {
        Self {
            quota,
            pace: Pace::default(),
            in_flight: QuotaCounter::default(),
            waiters: QuotaCounter::default(),
            leases: QuotaCounter::default(),
            refused: AtomicU64::new(0),
            said_at: AtomicU64::new(0),
        }
    }
}

/// Whether a tenant could as well never have been heard of.
fn is_idle(account: &Arc<Account>, now: u64) -> bool {
    let counts = [&account.in_flight, &account.waiters, &account.leases];
    // Whoever has just got it has not counted anything yet.
    Arc::strong_count(account) == 1
        && counts.iter().all(|count| count.now() == 0)
        && account.pace.due.load(Relaxed) <= now
        && account.said_at.load(Relaxed) <= now
}

/// How many there are now. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QuotaCounter(Arc<AtomicU32>);

/// One of them, until it is dropped.
#[derive(Debug)]
pub struct QuotaGuard(Arc<AtomicU32>);

/// There are as many as there may be.
struct Full;

impl QuotaCounter {
    fn now(&self) -> u32 {
        self.0.load(Relaxed)
    }

    fn another(&self) -> QuotaGuard {
        self.0.fetch_add(1, Relaxed);
        QuotaGuard(self.0.clone())
    }

    /// Another one if there are fewer than this. What has no limit is not counted.
    fn one_of(&self, most: Option<u32>) -> Result<Option<QuotaGuard>, Full> {
        let Some(most) = most else {
            return Ok(None);
        };
        let another = |now| (now < most).then(|| now + 1);
        match self.0.fetch_update(Relaxed, Relaxed, another) {
            Ok(_) => Ok(Some(QuotaGuard(self.0.clone()))),
            Err(_) => Err(Full),
        }
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// How fast calls may come: the generic cell rate algorithm, in nanoseconds.
#[derive(Debug, Default)]
struct Pace {
    /// When the next one would come if all had come evenly. Ahead of now by what has been used of a burst.
    due: AtomicU64,
    /// Until when those that were refused were told to come back.
    told: AtomicU64,
}

impl Pace {
    /// Takes a call that is there already, room or not.
    fn charge(&self, now: u64, per_second: u32, burst: u32) {
        let (every, ahead) = steps(per_second, burst);
        let deepest = now + ahead + nanos(LONGEST_DEBT);
        let another = |due: u64| Some((due.max(now) + every).min(deepest));
        let _ = self.due.fetch_update(Relaxed, Relaxed, another);
    }

    /// Takes a call, or says after which time there is room for it.
    fn take(&self, now: u64, per_second: u32, burst: u32) -> Result<(), Duration> {
        let (every, ahead) = steps(per_second, burst);
        let another = |due: u64| {
            let due = due.max(now) + every;
            (due <= now + ahead).then_some(due)
        };
        let Err(due) = self.due.fetch_update(Relaxed, Relaxed, another) else {
            return Ok(());
        };
        // If all were told the same time, all but one of them would come in vain.
        let free_at = due + every - ahead;
        let latest = now + nanos(LONGEST_PAUSE);
        let turn = |told: u64| told.max(free_at).min(latest);
        let next = |told| Some(turn(told) + every);
        let (Ok(told) | Err(told)) = self.told.fetch_update(Relaxed, Relaxed, next);
        Err(Duration::from_nanos(turn(told).saturating_sub(now)))
    }
}

/// From one call to the next, and by how much they may be ahead of that, in nanoseconds.
fn steps(per_second: u32, burst: u32) -> (u64, u64) {
    let every = 1_000_000_000 / u64::from(per_second);
    (every, every * u64::from(burst))
}

impl Quotas {
    #[deprecated(note = "renamed to `enter_cross_tenant_read`")]
    #[doc(hidden)]
    pub fn look_at_all(&self, credential: &str) -> Result<Option<QuotaGuard>, Failure> {
        self.enter_cross_tenant_read(credential)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::TenantLimit;

    const SECOND: u64 = 1_000_000_000;
    const WORK: RequestKind = RequestKind::Work { waits: false };

    fn quotas(for_all: Quota) -> Quotas {
        let limits = Limits {
            for_all,
            tenants: HashMap::new(),
        };
        Quotas::new(Arc::new(limits), Metrics::new("0", TenantLimit::none()))
    }

    fn accounts(quotas: &Quotas) -> usize {
        quotas.0.accounts.lock().expect("no panic").of.len()
    }

    #[test]
    fn calls_come_at_the_rate_and_after_a_pause_in_a_burst() {
        let pace = Pace::default();
        let mut taken = 0;
        for millisecond in 0..3000 {
            let now = SECOND + millisecond * 1_000_000;
            while pace.take(now, 100, 20).is_ok() {
                taken += 1;
            }
        }
        assert_eq!(taken, 20 + 299);
    }

    #[test]
    fn all_who_come_back_when_they_were_told_to_get_through() {
        let pace = Pace::default();
        let now = SECOND;
        while pace.take(now, 1000, 10).is_ok() {}
        // The one above has been told to come back, too, and does not.
        let told: Vec<_> = (0..500)
            .map(|_| pace.take(now, 1000, 10).expect_err("no room yet"))
            .collect();
        assert!(told.iter().all(|after| *after <= LONGEST_PAUSE), "{told:?}");
        for after in told {
            assert_eq!(pace.take(now + nanos(after), 1000, 10), Ok(()), "{after:?}");
        }
    }

    #[test]
    fn what_could_not_be_refused_counts_against_what_comes_next_and_not_for_ever() {
        let pace = Pace::default();
        let now = SECOND;
        (0..10).for_each(|_| pace.charge(now, 10, 10));
        pace.take(now, 10, 10).expect_err("the burst is used up");
        (0..1000).for_each(|_| pace.charge(now, 10, 10));
        let later = now + nanos(LONGEST_DEBT);
        pace.take(later - 1, 10, 10).expect_err("there is a debt");
        assert_eq!(pace.take(later + SECOND / 10, 10, 10), Ok(()));
    }

    #[test]
    fn what_is_counted_is_there_again_when_it_is_dropped() {
        let quotas = quotas(Quota {
            calls_in_flight: Some(2),
            ..Quota::default()
        });
        let enter = || quotas.enter("shop", WORK);
        let (one, other) = (enter().expect("room"), enter().expect("room"));
        enter().expect_err("no room");
        // Neither another tenant's, nor one that waits.
        quotas.enter("bank", WORK).expect("room");
        let waits = RequestKind::Work { waits: true };
        quotas.enter("shop", waits).expect("no limit");
        drop((one, other));
        assert!(enter().expect("room").is_some());
    }

    #[test]
    fn tenants_that_are_idle_or_cannot_be_take_no_room() {
        let quotas = quotas(Quota {
            calls_in_flight: Some(1),
            ..Quota::default()
        });
        quotas.enter("no tenant", WORK).expect("not counted");
        assert_eq!(accounts(&quotas), 0);
        let held = quotas.enter("held", WORK).expect("room");
        for number in 0..100_000 {
            let name = format!("made-up-{number}");
            quotas.enter(&name, WORK).expect("room");
        }
        assert!(accounts(&quotas) <= SWEEP_FROM, "{}", accounts(&quotas));
        quotas.enter("held", WORK).expect_err("it is still counted");
        drop(held);
        quotas.enter("held", WORK).expect("room");
    }

    #[test]
    fn nothing_is_counted_where_there_is_no_quota() {
        let quotas = quotas(Quota::default());
        assert!(quotas.enter("shop", WORK).expect("no limit").is_none());
        assert_eq!(accounts(&quotas), 0);
    }
}

//! Takes back what was granted to a call whose caller went away before it heard of it, and ends what was to end with its
//! stream.

use super::queue::Speaking;
use super::tiers::Tiers;
use crate::domain::failure::{Cause, Failure};
use crate::domain::lease::LeaseName;
use crate::domain::name::{ClaimId, LockId};
use crate::domain::record::Record;
use crate::domain::token::{ClaimToken, LockToken, Nonce};
use crate::store::Store;
use crate::trace;
use futures_util::{FutureExt as _, StreamExt as _};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Grants that are taken back at once. While Redis is away each call that is given up may have been one, and the first are those that
/// most likely were. What the others got, if anything, ends with its lease.
const MOST_UNDOS: usize = 20_000;
/// Leases of one stream that are ended at once.
const ENDED_AT_ONCE: usize = 256;

/// A grant, or a call that may have got one, which is taken back when this is dropped: unless its caller heard of it.
#[derive(Debug)]
#[must_use = "a grant that is dropped unheard is taken back"]
pub struct Grant {
    undo: Option<Undo>,
    cleanups: Cleanups,
    /// Has the end of the service wait for this as for a task, until it is heard or its undo is a task of its own.
    _unsettled: TaskTrackerToken,
}

impl Grant {
    /// The answer is on its way, or the caller knows that it has to ask again: the grant stands.
    pub fn mark_delivered(mut self) {
        self.undo = None;
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if let Some(undo) = self.undo.take() {
            self.cleanups.start(undo);
        }
    }
}

#[derive(Debug)]
pub(super) struct Undo {
    pub(super) what: What,
    /// Names the call whose grant it is.
    pub(super) nonce: Nonce,
    /// When its caller stops listening, if it said so.
    pub(super) given_up_at: Option<Instant>,
    /// By then the lease has ended, and there is nothing left to undo.
    pub(super) until: Instant,
}

#[derive(Debug)]
pub(super) enum What {
    Claim(ClaimId, ClaimToken),
    /// With what may put the token's place back while it is on its way.
    Lock(LockId, LockToken, Option<Speaking>),
}

/// The clean-ups under way. Cheap to clone, as each call does.
#[derive(Clone, Debug)]
pub(super) struct Cleanups(Arc<UnderWay>);

#[derive(Debug)]
pub(super) struct UnderWay {
    store: Store,
    tiers: Tiers,
    tasks: TaskTracker,
    /// A permit for each grant that is being taken back.
    undos: Arc<Semaphore>,
    /// Claims of which Redis still has what an operator took away.
    not_taken_away: AtomicUsize,
}

impl Deref for Cleanups {
    type Target = UnderWay;

    fn deref(&self) -> &UnderWay {
        &self.0
    }
}

impl Cleanups {
    pub(super) fn new(store: Store, tiers: Tiers) -> Self {
        Self(Arc::new(UnderWay {
            store,
            tiers,
            tasks: TaskTracker::new(),
            undos: Arc::new(Semaphore::new(MOST_UNDOS)),
            not_taken_away: AtomicUsize::new(0),
        }))
    }

    /// Runs a call to its end even where its caller goes away meanwhile: only when Redis has answered, or can no longer
    /// act on the call, is it known what there is to undo. Returns the grant with a new one alone.
    pub(super) fn outlive_caller<T: Send + 'static>(
        &self,
        undo: Undo,
        call: impl Future<Output = Result<T, Failure>> + Send + 'static,
        is_new_grant: fn(&T) -> bool,
    ) -> impl Future<Output = Result<(T, Option<Grant>), Failure>> + Send {
        let given_up_at = undo.given_up_at;
        let is_given_up = move || given_up_at.is_some_and(|at| at <= Instant::now());
        let grant = Grant {
            undo: Some(undo),
            cleanups: self.clone(),
            _unsettled: self.unsettled(),
        };
        // Mapped, since a block that awaits the call would have room for it twice.
        let running = self.outliving(call.map(move |result| {
            let may_be_granted = match &result {
                Ok(outcome) => is_new_grant(outcome),
                Err(failure) => matches!(
                    failure,
                    Failure::StoreUnavailable { .. } | Failure::Cancelled
                ),
            };
            if may_be_granted {
                return (result, Some(grant));
            }
            grant.mark_delivered();
            (result, None)
        }));
        async move {
            match running.await? {
                (Ok(outcome), grant) => Ok((outcome, grant)),
                (Err(failure), grant) => {
                    // The caller is told that nobody knows, and asks again with its token: unless it has no more time to.
                    let asks_again = !matches!(failure, Failure::Cancelled) && !is_given_up();
                    if let Some(grant) = grant.filter(|_| asks_again) {
                        grant.mark_delivered();
                    }
                    Err(failure)
                }
            }
        }
    }

    /// Runs a call to its end even where its caller goes away meanwhile.
    pub(super) fn run_to_end<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> impl Future<Output = Result<T, Failure>> + Send {
        let running = self.outliving(call);
        async move { running.await? }
    }

    /// Boxes the call at once: what holds it until then, and is moved about with it, is to be small.
    fn outliving<F: Future<Output: Send> + Send + 'static>(&self, call: F) -> Outliving<'_, F> {
        Outliving {
            call: Some(Box::pin(call)),
            tasks: &self.tasks,
        }
    }

    fn start(&self, undo: Undo) {
        // Dropped at the very end of the process, there is no runtime left to clean up with; the lease bounds it.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let Ok(permit) = self.undos.clone().try_acquire_owned() else {
            return;
        };
        let cleanups = self.clone();
        self.tasks.spawn(async move {
            let _permit = permit;
            let (cleanups, undo) = (&cleanups, &undo);
            let timeout = cleanups.tiers.timeout();
            let done = until_done(timeout, undo.until, |limit| undo.run(cleanups, limit)).await;
            if let Err(failure) = done {
                tracing::error!(?failure, "could not take back a grant that nobody heard of");
            }
        });
    }

    /// Ends leases with their stream, each until it would have ended by itself.
    pub(super) fn end_leases(&self, stream: u64, leases: Vec<(LeaseName, Instant)>) {
        let tiers = self.tiers.clone();
        self.tasks.spawn(async move {
            let tiers = &tiers;
            let end = async |(lease, until): (LeaseName, Instant)| {
                let lease = &lease;
                let end_it = |limit| tiers.end_lease(stream, lease, limit);
                if let Err(failure) = until_done(tiers.timeout(), until, end_it).await {
                    tracing::error!(?failure, "could not end a lease with its stream");
                }
            };
            futures_util::stream::iter(leases)
                .for_each_concurrent(ENDED_AT_ONCE, end)
                .await;
        });
    }

    /// Redis could not hear that an operator took away what it has a copy of: tells it as soon as it is back, unless the copy is
    /// gone by itself before.
    pub(super) fn take_away(&self, id: ClaimId, record: Record, kept_for: Duration) {
        tracing::warn!("redis is away, and still has what an operator took away: it is told later");
        self.not_taken_away.fetch_add(1, Ordering::Relaxed);
        let cleanups = self.clone();
        self.tasks.spawn(async move {
            let (tiers, until) = (&cleanups.tiers, Instant::now() + kept_for);
            let tell = |limit| tiers.tell_redis(&id, &record, limit);
            match until_done(tiers.timeout(), until, tell).await {
                Ok(()) => tracing::info!("redis no longer has what an operator took away"),
                Err(failure) => tracing::error!(
                    ?failure,
                    "redis still has what an operator took away, and cannot be told"
                ),
            }
            cleanups.not_taken_away.fetch_sub(1, Ordering::Relaxed);
        });
    }

    /// Has the end of the service wait, as for a task, until the answer is dropped.
    pub(super) fn unsettled(&self) -> TaskTrackerToken {
        self.tasks.token()
    }

    pub(super) async fn finish(&self, limit: Instant) {
        self.tasks.close();
        // Whatever is not taken back by then ends with its lease.
        let _ = tokio::time::timeout_at(limit.into(), self.tasks.wait()).await;
        let claims = self.not_taken_away.load(Ordering::Relaxed);
        if claims > 0 {
            tracing::error!(
                claims,
                "redis still has what an operator took away, until it expires there or the key is claimed again"
            );
        }
    }
}

/// A call that its caller runs itself, since a task for each would cost more than most calls do. Where it is dropped before
/// its end it goes on as one.
struct Outliving<'a, F: Future<Output: Send> + Send + 'static> {
    call: Option<Pin<Box<F>>>,
    tasks: &'a TaskTracker,
}

impl<F: Future<Output: Send> + Send + 'static> Future for Outliving<'_, F> {
    type Output = Result<F::Output, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(call) = &mut self.call else {
            return Poll::Pending;
        };
        // A defect in one call is to end that one alone, and not all others on its stream.
        let polled = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx)));
        let result = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => Ok(output),
            Err(_) => Err(Failure::Defect(Cause::new("a call panicked"))),
        };
        self.call = None;
        Poll::Ready(result)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Drop for Outliving<'_, F> {
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        // Without a runtime, at the very end of the process, the lease bounds what it gets.
        if tokio::runtime::Handle::try_current().is_ok() {
            self.tasks.spawn(trace::carried(call));
        }
    }
}

/// Tries, and tries again while the store cannot be asked, until there is nothing left to do.
async fn until_done<F>(
    timeout: Duration,
    until: Instant,
    attempt: impl Fn(Instant) -> F,
) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let mut pause = FIRST_PAUSE;
    while Instant::now() < until {
        match attempt((Instant::now() + timeout).min(until)).await {
            Err(Failure::StoreUnavailable { .. }) => {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
            done => return done,
        }
    }
    Ok(())
}

impl Undo {
    async fn run(&self, on: &Cleanups, limit: Instant) -> Result<(), Failure> {
        match &self.what {
            What::Claim(id, token) => on.tiers.undo_claim(id, token, &self.nonce, limit).await,
            What::Lock(id, token, speaking) => {
                if let Some(speaking) = speaking {
                    speaking.is_over().await;
                }
                on.store.undo_lock(id, token, &self.nonce, limit).await
            }
        }
    }
}

impl Grant {
    #[deprecated(note = "renamed to `mark_delivered`")]
    #[doc(hidden)]
    pub fn heard(self) {
        self.mark_delivered();
    }
}

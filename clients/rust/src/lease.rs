//! Background lease renewal and loss detection.

mod handle;
#[cfg(test)]
mod tests;

pub use handle::LeaseHandle;

use crate::failure::Failure;
use crate::keep_alive::StreamLease;
use crate::lease_events::{LeaseEvents, Loss, LossReason, Mailbox, Renewal};
use crate::loss_trace::LossTrace;
use crate::time::later;
use std::fmt;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// What to do when a lease expires on the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnExpiry {
    /// An expired lock can never be renewed.
    Stop,
    /// An expired claim can be renewed until it is taken over.
    KeepRenewing,
}

/// The parameters of a granted lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTerms {
    pub(crate) lease: Duration,
    /// The earliest possible expiry.
    pub(crate) until: Instant,
    pub(crate) on_expiry: OnExpiry,
    /// Set for `end_on_close`, which only takes effect once the lease is on the stream.
    pub(crate) renew_immediately: bool,
}

/// The client's view of a lease.
#[derive(Debug)]
struct LeaseState {
    /// The earliest possible expiry.
    until: Instant,
    /// When the stream broke. Cleared by a later renewal.
    disconnected: Option<Instant>,
    /// The loss reported by the renewal task.
    loss: Option<Loss>,
    /// Set by [`Renewal::CompletedByHolder`]. The lease can no longer be lost.
    completion: Option<Loss>,
}

impl LeaseState {
    fn new(until: Instant) -> Self {
        Self {
            until,
            disconnected: None,
            loss: None,
            completion: None,
        }
    }

    /// Returns the reported loss, or else checks the clock. The renewal task may not have run, for
    /// example if the work is blocking the runtime.
    fn loss(&self) -> Option<Loss> {
        let local_expiry = || match self.disconnected {
            _ if self.completion.is_some() || Instant::now() < self.until => None,
            Some(_) => Some(disconnected()),
            None => Some(not_renewed()),
        };
        self.loss.clone().or_else(local_expiry)
    }

    /// Applies a successful renewal. Returns `true` if that clears a reported loss.
    fn renewed(&mut self, until: Instant, on_expiry: OnExpiry) -> bool {
        // The holder may already have observed the expiry, so a lock must stay lost.
        if on_expiry == OnExpiry::Stop && Instant::now() >= self.until {
            return false;
        }
        self.disconnected = None;
        self.until = self.until.max(until);
        Instant::now() < self.until && self.loss.take().is_some()
    }
}

/// Waits for a loss, also checking the clock on each poll while `is_held`. Returns `None` if the
/// renewal task stops without reporting one.
async fn lost(mut state: watch::Receiver<LeaseState>, is_held: impl Fn() -> bool) -> Option<Loss> {
    let seen = state.clone();
    let mut reported = pin!(async move {
        let reported = state.wait_for(|state| state.loss.is_some()).await;
        reported.ok().and_then(|state| state.loss.clone())
    });
    std::future::poll_fn(|context| {
        let loss = is_held().then(|| seen.borrow().loss()).flatten();
        match loss {
            Some(loss) => Poll::Ready(Some(loss)),
            None => reported.as_mut().poll(context),
        }
    })
    .await
}

/// Reports the loss of a lease. Unless the lease is fixed, also keeps it renewed until dropped.
pub(crate) struct RenewalHandle {
    state: watch::Receiver<LeaseState>,
    /// Set for a fixed lease, whose holder records the renewals.
    fixed: Option<watch::Sender<LeaseState>>,
    pub(crate) stop: CancellationToken,
    stream_lease: Option<Arc<StreamLease>>,
    trace: Option<Arc<LossTrace>>,
}

impl fmt::Debug for RenewalHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewalHandle")
            .field("loss", &self.loss())
            .finish()
    }
}

impl Drop for RenewalHandle {
    fn drop(&mut self) {
        // The holder may have found the loss on its clock, before any task has run.
        if let Some(trace) = &self.trace {
            trace.end(self.loss().as_ref());
        }
        self.stop.cancel();
        if let Some(stream_lease) = &self.stream_lease {
            stream_lease.detach();
        }
    }
}

/// Limits the renewal rate of very short leases.
pub(crate) const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum delay before the first renewal, which attaches the lease to the stream so that the
/// server can push loss notifications.
const FIRST_RENEWAL: Duration = Duration::from_secs(1);

impl RenewalHandle {
    /// Starts renewing every third of the lease. `unary` is the fallback if the stream is
    /// unavailable, and takes the renewal's deadline.
    pub(crate) fn start<R>(
        terms: LeaseTerms,
        stream_lease: StreamLease,
        unary: impl Fn(Instant) -> R + Send + Sync + 'static,
    ) -> Self
    where
        R: Future<Output = Result<Renewal, Failure>> + Send,
    {
        let stream_lease = Arc::new(stream_lease);
        let renewing = stream_lease.clone();
        let unary = Arc::new(unary);
        let mut renewer =
            Self::start_with(terms, stream_lease.mailbox().clone(), move |deadline| {
                let (renewing, unary) = (renewing.clone(), unary.clone());
                async move { renewing.renew(deadline, &*unary).await }
            });
        renewer.stream_lease = Some(stream_lease);
        renewer
    }

    fn start_with<R>(
        terms: LeaseTerms,
        mailbox: Arc<Mailbox>,
        renew: impl Fn(Instant) -> R + Send + Sync + 'static,
    ) -> Self
    where
        R: Future<Output = Result<Renewal, Failure>> + Send,
    {
        let (sender, state) = watch::channel(LeaseState::new(terms.until));
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = RenewalTask::new(terms, sender).run(&mailbox, renew) => {}
                () = stopped.cancelled() => {}
            }
        });
        Self {
            state,
            fixed: None,
            stop,
            stream_lease: None,
            trace: None,
        }
    }

    /// Records a loss in the holder's trace, if there is one.
    pub(crate) fn traced(mut self, trace: Option<LossTrace>) -> Self {
        self.trace = trace.map(Arc::new);
        if let Some(trace) = self.trace.clone() {
            let lost = self.lost_owned();
            let record = async move { trace.end(Some(&lost.await)) };
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(record));
        }
        self
    }

    /// Watches a lock's lease without renewing it.
    pub(crate) fn fixed(until: Instant) -> Self {
        let (sender, state) = watch::channel(LeaseState::new(until));
        let stop = CancellationToken::new();
        let expiring = sender.clone();
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            while expiring.borrow().loss().is_none() {
                let until = expiring.borrow().until;
                tokio::time::sleep_until(until).await;
            }
            expiring.send_modify(|state| state.loss = state.loss());
        }));
        Self {
            state,
            fixed: Some(sender),
            stop,
            stream_lease: None,
            trace: None,
        }
    }

    pub(crate) fn is_fixed(&self) -> bool {
        self.fixed.is_some()
    }

    /// Records the holder's own renewal of a fixed lease, unless the lease has been lost.
    pub(crate) fn record(&self, until: Result<Instant, Loss>) {
        let Some(sender) = &self.fixed else { return };
        sender.send_modify(|state| match (state.loss(), until) {
            (Some(loss), _) | (None, Err(loss)) => state.loss = Some(loss),
            (None, Ok(until)) => state.until = state.until.max(until),
        });
    }

    /// Waits until the lease is lost. Cancel-safe.
    pub(crate) async fn lost(&self) -> Loss {
        let lost = lost(self.state.clone(), || true).await;
        if self.state.borrow().completion.is_some() {
            return std::future::pending().await;
        }
        // `None` means that the renewal task's runtime has shut down.
        lost.unwrap_or_else(not_renewed)
    }

    /// Like `lost`, but does not borrow the handle. Stays pending once the handle is dropped.
    pub(crate) fn lost_owned(&self) -> impl Future<Output = Loss> + Send + use<> {
        let (state, stop) = (self.state.clone(), self.stop.clone());
        async move {
            match lost(state, || !stop.is_cancelled()).await {
                Some(loss) => loss,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until the server confirms a loss, ignoring local expiry.
    pub(crate) async fn lost_for_good(&self) -> Loss {
        let mut state = self.state.clone();
        let is_confirmed = |state: &LeaseState| matches!(&state.loss, Some(loss) if loss.reason != LossReason::NotRenewed);
        let reported = state.wait_for(is_confirmed).await;
        let reported = reported.ok().and_then(|state| state.loss.clone());
        match reported {
            Some(loss) => loss,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn until(&self) -> Instant {
        self.state.borrow().until
    }

    pub(crate) fn loss(&self) -> Option<Loss> {
        self.state.borrow().loss()
    }

    pub(crate) fn view(&self) -> LeaseHandle {
        LeaseHandle {
            state: self.state.clone(),
            stop: self.stop.clone(),
            stream_lease: self.stream_lease.as_ref().map(Arc::downgrade),
        }
    }
}

/// The renewal loop of one lease.
struct RenewalTask {
    terms: LeaseTerms,
    /// When the next renewal is due.
    next: Instant,
    state: watch::Sender<LeaseState>,
}

impl RenewalTask {
    fn new(terms: LeaseTerms, state: watch::Sender<LeaseState>) -> Self {
        let mut task = Self {
            terms,
            next: Instant::now(),
            state,
        };
        if !terms.renew_immediately {
            // A grant that queued behind other calls may have little time left.
            let left = terms.until.saturating_duration_since(task.next);
            task.next += task.interval().min(FIRST_RENEWAL).min(left / 2);
        }
        task
    }

    fn interval(&self) -> Duration {
        (self.terms.lease / 3).max(MIN_RENEWAL_INTERVAL)
    }

    async fn run<R>(mut self, mailbox: &Mailbox, renew: impl Fn(Instant) -> R)
    where
        R: Future<Output = Result<Renewal, Failure>>,
    {
        while self.wait_until_due(mailbox).await.is_continue()
            && self.renew_once(mailbox, &renew).await.is_continue()
        {}
    }

    async fn wait_until_due(&mut self, mailbox: &Mailbox) -> ControlFlow<()> {
        loop {
            self.check_expiry()?;
            if Instant::now() >= self.next {
                return ControlFlow::Continue(());
            }
            let wake = if self.is_lost() {
                self.next
            } else {
                self.next.min(self.until())
            };
            tokio::select! {
                events = mailbox.next() => self.handle_events(events)?,
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    async fn renew_once<R>(
        &mut self,
        mailbox: &Mailbox,
        renew: impl Fn(Instant) -> R,
    ) -> ControlFlow<()>
    where
        R: Future<Output = Result<Renewal, Failure>>,
    {
        let sent = Instant::now();
        // A response after expiry is useless for a lock, but can still revive a claim.
        let deadline = if self.until() > sent {
            self.until()
        } else {
            later(sent, self.terms.lease)
        };
        self.next = later(sent, self.interval());
        let mut renewing = pin!(renew(deadline));
        loop {
            tokio::select! {
                biased;
                result = &mut renewing => return self.handle_result(sent, result),
                events = mailbox.next() => self.handle_events(events)?,
                () = tokio::time::sleep_until(self.until()), if !self.is_lost() => {
                    self.check_expiry()?;
                }
            }
        }
    }

    fn handle_result(
        &mut self,
        sent: Instant,
        result: Result<Renewal, Failure>,
    ) -> ControlFlow<()> {
        match result {
            // A renewal sent before the disconnect does not prove that the lease survived it.
            Ok(Renewal::Renewed { .. }) if self.was_disconnected_since(sent) => {}
            Ok(Renewal::Renewed { lease_left }) => {
                let (until, on_expiry) = (later(sent, lease_left), self.terms.on_expiry);
                self.state
                    .send_if_modified(|state| state.renewed(until, on_expiry));
            }
            Ok(Renewal::Lost(loss)) => {
                self.report_loss(loss);
                return ControlFlow::Break(());
            }
            Ok(Renewal::CompletedByHolder(completion)) => {
                self.state
                    .send_modify(|state| (state.loss, state.completion) = (None, Some(completion)));
                return ControlFlow::Break(());
            }
            Err(failure) => tracing::debug!(%failure, "failed to renew lease"),
        }
        ControlFlow::Continue(())
    }

    fn handle_events(&mut self, events: LeaseEvents) -> ControlFlow<()> {
        if let Some(outcome) = events.ended {
            return self.handle_result(Instant::now(), Ok(outcome));
        }
        if let Some(disconnected) = events.disconnected {
            self.state.send_if_modified(|state| {
                state.disconnected = Some(disconnected.at);
                state.until = state.until.min(disconnected.valid_until);
                // Watchers only need to wake for a loss.
                false
            });
        }
        if events.renew {
            self.next = Instant::now();
        }
        ControlFlow::Continue(())
    }

    fn until(&self) -> Instant {
        self.state.borrow().until
    }

    fn was_disconnected_since(&self, sent: Instant) -> bool {
        let disconnected = self.state.borrow().disconnected;
        disconnected.is_some_and(|at| sent <= at)
    }

    /// Whether a loss has been reported.
    fn is_lost(&self) -> bool {
        self.state.borrow().loss.is_some()
    }

    /// Reports a loss if the lease has expired on the local clock.
    fn check_expiry(&mut self) -> ControlFlow<()> {
        if self.is_lost() {
            return ControlFlow::Continue(());
        }
        let Some(loss) = self.state.borrow().loss() else {
            return ControlFlow::Continue(());
        };
        self.report_loss(loss);
        match self.terms.on_expiry {
            OnExpiry::Stop => ControlFlow::Break(()),
            OnExpiry::KeepRenewing => {
                self.next = Instant::now();
                ControlFlow::Continue(())
            }
        }
    }

    fn report_loss(&self, loss: Loss) {
        self.state.send_modify(|state| state.loss = Some(loss));
    }
}

fn not_renewed() -> Loss {
    Loss {
        reason: LossReason::NotRenewed,
        detail: "lease expired because no renewal succeeded".to_owned(),
    }
}

fn disconnected() -> Loss {
    Loss {
        reason: LossReason::NotRenewed,
        detail: "connection lost while end_on_close was set".to_owned(),
    }
}

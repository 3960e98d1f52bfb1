//! Records the loss of a lease in its holder's trace.

use crate::lease_events::{Loss, LossReason};
use std::sync::Mutex;
use tracing::Span;

/// Keeps the span in which a lease was granted, until the lease is lost or has ended.
pub(crate) struct LossTrace {
    parent: Mutex<Option<Span>>,
    fencing_token: i64,
}

impl LossTrace {
    /// `None` outside a span.
    pub(crate) fn in_current_span(fencing_token: i64) -> Option<Self> {
        let parent = Span::current();
        (!parent.is_none()).then(|| Self {
            parent: Mutex::new(Some(parent)),
            fencing_token,
        })
    }

    /// Records the loss, if there is one. Only the first call has an effect.
    pub(crate) fn end(&self, loss: Option<&Loss>) {
        let parent = self.parent.lock().expect("mutex poisoned").take();
        let Some((parent, loss)) = parent.zip(loss) else {
            return;
        };
        let reason = match loss.reason {
            // A renewal has raced with the holder's own release, abandon or completion.
            LossReason::Released | LossReason::Completed => return,
            LossReason::NotFound => "not_found",
            LossReason::TakenOver => "taken_over",
            LossReason::Forced => "forced",
            LossReason::LeaseOver => "lease_over",
            LossReason::Adopted => "adopted",
            LossReason::NotRenewed => "unconfirmed",
            LossReason::Unknown => "unknown",
        };
        drop(tracing::info_span!(
            parent: &parent,
            "lease lost",
            otel.status_code = "error",
            claimlock.outcome = "lost",
            claimlock.loss_reason = reason,
            claimlock.fencing_token = self.fencing_token,
            "error.type" = "lease_lost",
        ));
    }
}

//! Puts the loss of a lease in its holder's trace.
//!
//! One KeepAlive stream serves many holders, so its own trace does not identify them. Each instance
//! instead remembers the sampled spans in which it granted a lease. A call that ends another
//! holder's lease reads that span from the store.

use super::Call;
use super::context::{Origin, SpanIds};
use super::span::{self, Loss};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{LazyLock, Mutex, MutexGuard, OnceLock};

/// Grants that expire, or end on another instance, are forgotten after two generations.
const GENERATION_SIZE: usize = 50_000;

/// Unset until a grant is sampled, so that a server without tracing takes no lock.
static GRANTS: OnceLock<RecentSpans> = OnceLock::new();
/// The grants whose loss has been exported, by span ID. Several calls can observe one loss.
static REPORTED: LazyLock<RecentSpans> = LazyLock::new(RecentSpans::default);

#[derive(Default)]
struct RecentSpans {
    hasher: RandomState,
    /// The current and the previous generation.
    spans: Mutex<[HashMap<u64, SpanIds>; 2]>,
}

impl RecentSpans {
    fn spans(&self) -> MutexGuard<'_, [HashMap<u64, SpanIds>; 2]> {
        self.spans.lock().expect("mutex poisoned")
    }

    /// Returns whether the key is new.
    fn insert(&self, key: impl Hash, span: SpanIds) -> bool {
        let hash = self.hasher.hash_one(key);
        let [current, previous] = &mut *self.spans();
        if current.len() >= GENERATION_SIZE {
            *previous = std::mem::take(current);
        }
        current.insert(hash, span).is_none() && !previous.contains_key(&hash)
    }

    fn get(&self, key: impl Hash) -> Option<SpanIds> {
        let hash = self.hasher.hash_one(key);
        self.spans().iter().find_map(|it| it.get(&hash).copied())
    }
}

/// Records that the current call has granted a lease. `grant` is its claim or lock, and its token.
pub fn note_grant(grant: impl Hash, fencing_token: i64) {
    super::if_sampled(|call, own| {
        span::fencing_token(&call.0.span, fencing_token);
        GRANTS.get_or_init(RecentSpans::default).insert(grant, own);
    });
}

/// Forgets a grant that its holder has ended.
pub fn forget_grant(grant: impl Hash) {
    if let Some(grants) = GRANTS.get() {
        let hash = grants.hasher.hash_one(grant);
        for generation in &mut *grants.spans() {
            generation.remove(&hash);
        }
    }
}

/// Exports a span for a lost lease, below its grant. If this instance does not know the grant, a
/// stream's loss goes to the stream's trace, and a unary call has the reason in its own span.
pub fn lease_lost(grant: impl Hash, loss: Loss<'_>, is_on_stream: bool) {
    match GRANTS.get().and_then(|grants| grants.get(grant)) {
        Some(grant) => report(grant, loss),
        None if is_on_stream => span::lease_lost(Call::current().and_then(|it| it.ids()), loss),
        None => {}
    }
}

/// Exports a span for a lease that the current call has ended, if its grant was sampled.
pub fn lease_ended(grant: &Origin, loss: Loss<'_>) {
    if let Some(grant) = grant.span() {
        report(grant, loss);
    }
}

fn report(grant: SpanIds, loss: Loss<'_>) {
    // A later observer may know that the loss is an error.
    if REPORTED.insert((grant.span, loss.is_error), grant) {
        span::lease_lost(Some(grant), loss);
    }
}

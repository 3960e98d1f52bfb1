//! What a sampled call waited for: how long, behind how many, and for which holders.

use super::context::{Origin, SpanIds};
use super::span;
use std::time::{Duration, Instant};
use tracing::Span;

/// Bounds the memory and the links of one call.
const MAX_HOLDERS: usize = 64;

/// A grant that blocked a call, or that the call replaced or replayed.
#[derive(Clone, Debug, Default)]
pub struct Holder {
    pub origin: Origin,
    /// Empty if the holder has no name, or the store does not return it.
    pub(crate) name: String,
}

impl Holder {
    pub fn new(origin: Vec<u8>, name: String) -> Self {
        let origin = Origin::of_bytes(origin);
        Self { origin, name }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.origin == other.origin && (self.origin.trace_id().is_some() || self.name == other.name)
    }
}

#[derive(Debug)]
struct Seen {
    holder: Holder,
    /// Set while the holder is assumed to block the call.
    since: Option<Instant>,
    blocked_for: Duration,
}

/// The waiting time and the holders of one call.
#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// When the call began to wait, and how many calls were ahead of it.
    wait: Option<(Instant, u32)>,
    seen: Vec<Seen>,
}

impl Conflicts {
    /// Only the first call has an effect.
    pub(super) fn begin_wait(&mut self, since: Instant, ahead: u32) {
        self.wait.get_or_insert((since, ahead));
    }

    /// Records who blocks the call now. The earlier holders are taken to have blocked it until now.
    pub(super) fn observe(&mut self, holders: &[Holder]) {
        let now = Instant::now();
        for seen in &mut self.seen {
            seen.blocked_for += now - seen.since.take().unwrap_or(now);
        }
        for holder in holders {
            let has_capacity = self.seen.len() < MAX_HOLDERS;
            let mut all = self.seen.iter_mut();
            match all.find(|seen| seen.holder.is_same(holder)) {
                Some(seen) => seen.since = Some(now),
                None if has_capacity => self.seen.push(Seen {
                    holder: holder.clone(),
                    since: Some(now),
                    blocked_for: Duration::ZERO,
                }),
                None => {}
            }
        }
    }

    /// Links the span to every holder. Its attributes name the one that blocked it for longest.
    pub(super) fn record(mut self, span: &Span, own: Option<SpanIds>) {
        // A background read can find the call's own grant.
        let own = own.map(Origin::from_span);
        self.seen
            .retain(|seen| Some(&seen.holder.origin) != own.as_ref());
        if let Some((since, ahead)) = self.wait {
            span::wait(span, since.elapsed(), ahead);
        }
        self.observe(&[]);
        // Of holders that blocked together, prefer one that has a trace.
        let rank = |seen: &Seen| (seen.blocked_for, seen.holder.origin.trace_id().is_some());
        self.seen.sort_by_key(|seen| std::cmp::Reverse(rank(seen)));
        for grant in self.seen.iter().filter_map(|it| it.holder.origin.span()) {
            span::link(span, grant);
        }
        if let Some(Seen { holder, .. }) = self.seen.first() {
            span::holder(span, holder.origin.trace_id(), &holder.name);
        }
    }
}

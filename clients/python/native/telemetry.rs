//! Queues an engine's log records and spans for a Python thread. A handler or an exporter that
//! blocks makes the queue drop them, and never delays a call or a renewal.

use crate::outcome::Outcome;
use crate::port::Mailbox;
use claimlock_client::CallSpan;
use std::cell::{Cell, OnceCell};
use std::fmt::{Debug, Write as _};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

const CAPACITY: usize = 8192;
/// The ID of telemetry in its port.
const ID: u64 = 0;

thread_local! {
    static QUEUE: OnceCell<Arc<Mailbox>> = const { OnceCell::new() };
    static DROPPED: Cell<usize> = const { Cell::new(0) };
}

/// Sets the queue of the calling thread.
pub fn send_to(queue: Arc<Mailbox>) {
    QUEUE.with(|own| drop(own.set(queue)));
}

fn push(level: Level, record: Outcome) {
    QUEUE.with(|queue| match queue.get() {
        None => {}
        // Debug records must not displace the others, and nobody may be reading them.
        Some(queue) if level == Level::DEBUG && queue.len() >= CAPACITY / 2 => {}
        Some(queue) if queue.len() >= CAPACITY => DROPPED.set(DROPPED.get() + 1),
        Some(queue) => {
            if let dropped @ 1.. = DROPPED.take() {
                let text = format!(
                    "dropped {dropped} spans or log records: a handler or an exporter is too slow"
                );
                queue.push(ID, log_record(Level::WARN, text));
            }
            queue.push(ID, record);
        }
    });
}

pub fn report_span(span: CallSpan) {
    #[expect(clippy::disallowed_methods, reason = "spans have wall-clock times")]
    let end = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let start = end.saturating_sub(span.started.elapsed());
    let CallSpan {
        service,
        method,
        parent,
        id,
        code,
        ..
    } = span;
    let times = (start.as_nanos(), end.as_nanos());
    push(
        Level::INFO,
        Outcome::of((
            "span",
            service,
            method,
            parent,
            id.get(),
            times,
            code as i32,
        )),
    );
}

fn log_record(level: Level, text: String) -> Outcome {
    let number = match level {
        Level::ERROR => 40,
        Level::WARN => 30,
        Level::INFO => 20,
        _ => 10,
    };
    Outcome::of(("log", number, text))
}

/// The subscriber is global only within this module's copy of `tracing`.
pub fn capture_logs() {
    let _ = tracing::subscriber::set_global_default(Logs);
}

struct Logs;

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_ours = ["claimlock_client", "_native"]
            .iter()
            .any(|it| metadata.target().starts_with(it));
        metadata.is_event() && is_ours
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let level = *event.metadata().level();
        push(level, log_record(level, text));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

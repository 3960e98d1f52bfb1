//! Every failure has its documented code, reason and details, and reveals no internals.

mod deadlines;
mod messages;
mod store;

use crate::support::calls::{Clients, call_all, rpcs};
use crate::support::failures::{ErrorDetails, error_details, invalid};
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::raw::{Raw, Sent, framed, framed_message};
use crate::support::requests::*;
use crate::support::service::{Service, patient, store_timeout};
use crate::support::{Backend, Fixture, Outcome, Stores};
use claimlock_client::proto::*;
use std::time::Duration;
use tonic::Code;

async fn start() -> (Fixture, Raw) {
    let f = Fixture::start(Backend::Redis).await;
    let raw = Raw::to(&f.service).await;
    (f, raw)
}

/// An error with no field violations and no retry delay.
fn plain(code: Code, reason: &str) -> ErrorDetails {
    ErrorDetails {
        code,
        ..invalid(reason, &[])
    }
}

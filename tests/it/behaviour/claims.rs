//! Claims: the state table, and the rules that go with it.

mod expiry;
mod fingerprints;
mod grants;
mod leases;
mod policies;
mod receipts;
mod response_retention;
mod spent_tokens;
mod transitions;
mod waiting;

use crate::support::builders::*;
use crate::support::claim_states::*;
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::outcome::{FIRST, assert_about, micros};
use crate::support::requests::*;
use crate::support::service::patient;
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock::testing::Config;
use claimlock_client::proto::*;
use std::time::Duration;

//! The admin service.

mod audit;
mod end_claim;
mod get_claim;
mod listing;
mod resolve_claim;

use crate::support::builders::*;
use crate::support::claim_states::*;
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::requests::*;
use crate::support::service::patient;
use crate::support::{Backend, Fixture, behaviour, calls};
use claimlock_client::proto::*;
use std::time::Duration;

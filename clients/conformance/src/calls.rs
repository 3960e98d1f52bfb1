//! The calls suite: a client's driver is given commands, and the service and the network are hurt meanwhile.

pub mod bad_tokens;
pub mod by_name;
pub mod cases;
pub mod certificates;
pub mod deployment;
pub mod driver;
pub mod errors;
pub mod runner;
pub mod stub;
pub mod values;

use crate::failed::{Doing as _, Result};
use crate::options::Options;
use crate::suite::{self, Case};
use runner::Troupe;
use std::sync::Arc;

/// Runs the suite, with the driver's calls over one stream where that is asked for. Whether none failed, and any ran.
///
/// # Errors
///
/// Where it could not be run.
pub async fn run(options: &Options, pipeline: bool) -> Result<bool> {
    let plan = options.plan("calls")?;
    let troupe = Arc::new(Troupe {
        service: options.service()?,
        driver: options.command.clone(),
        pipeline,
    });
    let cases = cases::read(&options.cases("calls"))?
        .into_iter()
        .map(|case| {
            let troupe = Arc::clone(&troupe);
            Case {
                name: case.name.clone(),
                limit: case.limit(),
                run: Box::pin(async move { runner::play(&troupe, &case).await }),
            }
        });
    let ran = suite::run(plan, cases.collect()).await;
    ran.doing("nothing can be printed")
}

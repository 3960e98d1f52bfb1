//! The calls suite: sends commands to a client's driver while injecting server and network faults.

mod bad_tokens;
pub mod by_name;
mod cases;
mod certificates;
mod deployment;
pub mod driver;
pub mod errors;
mod quorum;
mod runner;
mod stub;
pub mod values;

use crate::failed::{Context as _, Result};
use crate::options::Options;
use crate::suite::{self, Case};
use runner::Config;
use std::sync::Arc;

/// Returns true if some cases passed and none failed.
pub async fn run(options: &Options, pipeline: bool) -> Result<bool> {
    let plan = options.plan("calls")?;
    let config = Arc::new(Config {
        server: options.server_binary()?,
        driver: options.command.clone(),
        pipeline,
    });
    let cases = cases::read(&options.cases("calls"))?
        .into_iter()
        .flat_map(cases::Case::variants)
        .map(|case| {
            let config = Arc::clone(&config);
            Case {
                name: case.name.clone(),
                limit: case.limit(),
                run: Box::pin(async move { runner::run(&config, &case).await }),
            }
        });
    let passed = suite::run(plan, cases.collect()).await;
    passed.context("cannot print the report")
}

//! Samples the Redis clock to detect skew and jumps.

use super::{Probe, ProbeError, ProbeResult};
use claimlock_domain::clock_skew::{ClockSampler, ClockSkew, SAMPLE_COUNT, SAMPLE_INTERVAL};

pub(super) async fn inspect(probe: &mut Probe) -> ProbeResult<ClockSkew> {
    let mut sampler = ClockSampler::default();
    for n in 0..SAMPLE_COUNT {
        if n > 0 {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let sample = sampler.begin();
        let (seconds, part): (i64, i64) = probe.query(&redis::cmd("TIME")).await?;
        sampler.end(sample, seconds * 1_000_000 + part);
    }
    sampler.skew().ok_or(ProbeError::NoAnswer)
}

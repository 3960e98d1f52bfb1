//! The load on etcd: callers that lock and unlock, over and over, each with a lease of its own.
//!
//! With one lease for all a lock that all want would be no lock: whoever has the lease has it already.

use crate::proto::lease::LeaseGrantRequest;
use crate::proto::lease::lease_client::LeaseClient;
use crate::proto::lock::lock_client::LockClient;
use crate::proto::lock::{LockRequest, UnlockRequest};
use clap::Args;
use hdrhistogram::Histogram;
use serde_json::json;
use std::error::Error;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// Seconds; longer than any run, so that none has to be renewed.
const LEASE: i64 = 3600;

#[derive(Args)]
pub(crate) struct Etcd {
    #[arg(long, value_name = "URL")]
    endpoint: String,

    /// How many callers there are, each of which asks again as soon as it was answered
    #[arg(long, value_name = "N", default_value_t = 1)]
    in_flight: usize,

    /// Over how many connections
    #[arg(long, value_name = "N", default_value_t = 4)]
    connections: usize,

    /// All want the same lock; else each has one of its own
    #[arg(long)]
    contended: bool,

    /// Use a new lock in every round
    #[arg(long, conflicts_with = "contended")]
    fresh: bool,

    /// Time before measuring
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0)]
    warm_up: f64,

    /// For how long it is measured
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    duration: f64,
}

/// How long each lock and each unlock took, in microseconds.
struct Times([Histogram<u64>; 2]);

impl Times {
    fn new() -> Self {
        Self([(); 2].map(|()| Histogram::new(3).expect("three digits are as many as it can have")))
    }
}

impl Etcd {
    /// Puts the load on, and tells what came of it as `claimlock bench lock -o json` does.
    pub(crate) async fn load(self) -> Result<String, Box<dyn Error + Send + Sync>> {
        let endpoint = Endpoint::from_shared(self.endpoint)?.tcp_nodelay(true);
        let mut channels = Vec::new();
        for _ in 0..self.connections.min(self.in_flight) {
            channels.push(endpoint.connect().await?);
        }
        let mut leases = Vec::new();
        for channel in channels.iter().cycle().take(self.in_flight) {
            let asked = LeaseGrantRequest { ttl: LEASE };
            let granted = LeaseClient::new(channel.clone()).lease_grant(asked).await?;
            leases.push((channel.clone(), granted.into_inner().id));
        }
        let began = Instant::now() + Duration::from_secs_f64(self.warm_up);
        let until = began + Duration::from_secs_f64(self.duration);
        let mut callers = JoinSet::new();
        for (channel, lease) in leases {
            let name = if self.contended {
                "all".to_owned()
            } else {
                lease.to_string()
            };
            callers.spawn(go_round(channel, name, self.fresh, lease, began..until));
        }
        let mut all = Times::new();
        while let Some(ended) = callers.join_next().await {
            let times = ended??;
            for (all, one) in all.0.iter_mut().zip(&times.0) {
                all.add(one)?;
            }
        }
        let seconds = began.elapsed().as_secs_f64();
        let [lock, unlock] = all.0.each_ref().map(|times| {
            json!({
                "answers": times.len(),
                "meanUs": times.mean(),
                "p50Us": times.value_at_quantile(0.5),
                "p999Us": times.value_at_quantile(0.999),
            })
        });
        let per_second = all.0[1].len() as f64 / seconds;
        Ok(
            json!({"perSecond": per_second, "calls": {"acquire": lock, "release": unlock}})
                .to_string(),
        )
    }
}

async fn go_round(
    channel: Channel,
    name: String,
    is_fresh: bool,
    lease: i64,
    measured: Range<Instant>,
) -> Result<Times, Status> {
    let mut etcd = LockClient::new(channel);
    let mut times = Times::new();
    let mut last = Instant::now();
    let mut took = |call: usize| {
        let now = Instant::now();
        let micros = u64::try_from((now - last).as_micros()).unwrap_or(u64::MAX);
        if now >= measured.start {
            times.0[call].record(micros).expect("it grows as it has to");
        }
        last = now;
        now
    };
    let mut round = 0;
    loop {
        round += u64::from(is_fresh);
        let name = format!("{name}-{round}").into();
        let key = etcd
            .lock(LockRequest { name, lease })
            .await?
            .into_inner()
            .key;
        took(0);
        etcd.unlock(UnlockRequest { key }).await?;
        if took(1) >= measured.end {
            return Ok(times);
        }
    }
}

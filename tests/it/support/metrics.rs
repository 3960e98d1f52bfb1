//! Scrapes the server's Prometheus metrics.

use super::service::{Service, http_get};
use super::{eventually, saw};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub const STALLED_LOCK: &str = "claimlock_lock_stalled_seconds";
pub const OLDEST_CLAIM: &str = "claimlock_claim_oldest_running_seconds";

#[derive(Debug, Clone, PartialEq)]
pub struct Scrape {
    pub text: String,
    /// Keyed by name and labels, as exported.
    series: BTreeMap<String, f64>,
}

impl Scrape {
    pub async fn of(service: &Service) -> Self {
        Self::at(service.http).await
    }

    /// Waits until a series has a value.
    pub async fn wait_for(service: &Service, series: &str, value: u32) {
        let line = format!("\n{series} {value}\n");
        eventually(&line, async || {
            let scrape = Self::of(service).await;
            saw(series, scrape.series.get(series));
            scrape.text.contains(&line).then_some(())
        })
        .await;
    }

    /// The first scrape in which a series is not zero.
    pub async fn nonzero(service: &Service, series: &str) -> Self {
        let scrape = async || Some(Self::of(service).await).filter(|it| it.value(series) > 0.0);
        eventually(series, scrape).await
    }

    pub async fn at(http: SocketAddr) -> Self {
        let response = http_get(http, "/metrics").await.unwrap();
        let (head, text) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        let content_type = "content-type: text/plain; version=0.0.4; charset=utf-8";
        assert!(head.contains(content_type), "{head}");
        let series = text.lines().filter(|line| !line.starts_with('#'));
        let series = series.map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            (name.to_owned(), value.parse().unwrap())
        });
        Self {
            series: series.collect(),
            text: text.to_owned(),
        }
    }

    /// Panics if the series is missing.
    pub fn value(&self, series: &str) -> f64 {
        let value = saw(series, self.series.get(series));
        *value.unwrap_or_else(|| panic!("no {series} in:\n{}", self.text))
    }

    pub fn names(&self) -> Vec<&str> {
        self.series.keys().map(String::as_str).collect()
    }

    /// The delta of each series that changed, except histogram buckets.
    pub fn growth_since(&self, before: &Self) -> BTreeMap<&str, f64> {
        let delta = self.series.iter().filter_map(|(name, value)| {
            let delta = value - before.series.get(name).copied().unwrap_or(0.0);
            (delta != 0.0 && !name.contains("_bucket{")).then_some((name.as_str(), delta))
        });
        delta.collect()
    }
}

/// Waits until this many leases are attached to the server's KeepAlive streams.
pub async fn on_streams(service: &Service, locks: usize, claims: usize) {
    let what = format!("{locks} locks and {claims} claims to be on streams");
    eventually(&what, async || {
        let scrape = Scrape::of(service).await;
        let counts = [
            scrape.value("claimlock_leases{kind=\"lock\"}"),
            scrape.value("claimlock_leases{kind=\"claim\"}"),
        ];
        (counts == [locks as f64, claims as f64]).then_some(())
    })
    .await;
}

/// The series that counts a unary method's responses.
pub fn handled(service: &str, method: &str, code: &str) -> String {
    format!(
        "grpc_server_handled_total{{grpc_type=\"unary\",grpc_service=\"claimlock.v1.{service}\",grpc_method=\"{method}\",\
         grpc_code=\"{code}\"}}"
    )
}

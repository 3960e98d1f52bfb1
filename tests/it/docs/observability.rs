//! Checks the dashboard, alerts and runbook against the server and the CLI. `make rules` tests the alerts themselves.

use crate::support::BOUND;
use crate::support::certificates::{certificates, tls_settings};
use crate::support::ledger::access;
use crate::support::metrics::Scrape;
use crate::support::pages::repository;
use crate::support::postgres::Database;
use crate::support::service::Service;
use crate::support::topology::{Layout, Topology};
use claimlock::testing::{Config, LockQuorum, RedisUrl};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

fn file(name: &str) -> String {
    std::fs::read_to_string(repository().join(name)).expect(name)
}

fn dashboard() -> Value {
    serde_json::from_str(&file("deploy/observability/dashboard.json")).unwrap()
}

/// The expressions of a dashboard's panels and variables.
fn expressions(key: &str, value: &Value) -> Vec<String> {
    match value {
        Value::String(text) if ["expr", "query"].contains(&key) => vec![text.clone()],
        Value::Object(fields) => fields.iter().flat_map(|(k, v)| expressions(k, v)).collect(),
        Value::Array(values) => values.iter().flat_map(|v| expressions("", v)).collect(),
        _ => vec![],
    }
}

fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| {
        let is_label = ["grpc_service", "grpc_method", "grpc_code", "grpc_type"].contains(word);
        (word.starts_with("claimlock_") || word.starts_with("grpc_")) && !is_label
    };
    words.filter(is_metric).collect()
}

/// Each alert with its text in the rules.
fn alerts() -> Vec<(String, String)> {
    let rules = file("deploy/observability/alerts.yaml");
    let alerts = rules.split("- alert: ").skip(1);
    let alerts = alerts.filter_map(|alert| alert.split_once('\n'));
    Vec::from_iter(alerts.map(|(name, text)| (name.into(), text.into())))
}

#[tokio::test]
async fn queried_metrics_are_exported() {
    // Only a cluster has per-shard metrics.
    let redis = Topology::start(Layout::Cluster(1), 0).await;
    let database = Database::create().await;
    let certificates = certificates();
    let absent = |name| format!("unix:{}/{name}", certificates.path().display());
    let members = ["a", "b", "c"].map(|name| RedisUrl::parse(&absent(name)).unwrap());
    let settings = Config {
        ledger: access(&database.url()),
        lock_quorum: Some(LockQuorum {
            members: members.into(),
            max_lease: Duration::from_secs(60),
        }),
        ..tls_settings(certificates.path(), None)
    };
    let service = Service::at(&redis.url(), settings).await;
    let mut texts = expressions("", &dashboard());
    assert!(texts.len() > 15, "{texts:?}");
    texts.extend(alerts().into_iter().map(|(_, text)| text));
    let mut missing: BTreeSet<&str> = texts.iter().flat_map(|text| metrics_in(text)).collect();
    // The gateway's tests check its own.
    missing.remove("claimlock_gateway_events_total");
    // So does tests/system/effects/test_incident.py.
    missing.retain(|name| !name.starts_with("claimlock_steps_"));
    assert!(missing.len() > 8, "{missing:?}");
    // Some appear only after the first sweep or health check.
    let deadline = Instant::now() + BOUND;
    while !missing.is_empty() {
        assert!(Instant::now() < deadline, "not exported: {missing:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        for series in Scrape::of(&service).await.names() {
            missing.remove(series.split('{').next().unwrap());
        }
    }
}

#[test]
fn dashboard_panels_do_not_overlap() {
    let dashboard = dashboard();
    let panels = dashboard["panels"].as_array().unwrap();
    let mut taken = BTreeSet::new();
    for panel in panels {
        let at = |side: &str| panel["gridPos"][side].as_u64().unwrap();
        for x in at("x")..at("x") + at("w") {
            for y in at("y")..at("y") + at("h") {
                assert!(x < 24 && taken.insert((x, y)), "{}", panel["title"]);
            }
        }
    }
}

#[test]
fn every_alert_has_runbook_commands() {
    let runbook = file("docs/runbook.md");
    let alerts = alerts();
    assert!(alerts.len() >= 10, "{alerts:?}");
    for (name, text) in &alerts {
        let anchor = format!("/docs/runbook.md#{}\n", name.to_lowercase());
        assert!(text.contains(&anchor), "{name} has no runbook_url");
        let (_, rest) = runbook.split_once(&format!("\n## {name}\n")).expect(name);
        let section = rest.split("\n## ").next().unwrap().trim_end();
        assert!(section.ends_with("\n```"), "{name} ends without commands");
        assert!(section.contains("\n```sh\n"), "{name} has no commands");
    }
    let sections = runbook.matches("\n## ").count();
    assert_eq!(sections, alerts.len(), "a section without an alert");
}

/// The Rust source under `path`, without comment lines and inline test modules.
fn source_code(path: &Path) -> String {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries.map(|e| source_code(&e.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    std::fs::read_to_string(path)
        .unwrap()
        .split_inclusive('\n')
        .take_while(|line| !line.starts_with("mod tests {"))
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

#[test]
fn runbook_grep_patterns_match_the_source() {
    let source = ["src", "crates"]
        .map(|path| source_code(&repository().join(path)))
        .concat();
    let runbook = file("docs/runbook.md");
    let patterns: Vec<_> = runbook
        .lines()
        .filter(|line| line.contains("--grep ") || line.starts_with("grep "))
        .filter_map(|line| line.split("grep ").nth(1))
        .map(|rest| rest.trim_start_matches("-E "))
        .filter_map(|rest| match rest.strip_prefix('\'') {
            Some(quoted) => quoted.split('\'').next(),
            None => rest.split_whitespace().next(),
        })
        .flat_map(|pattern| pattern.split('|'))
        .collect();
    assert!(patterns.len() >= 7, "{patterns:?}");
    for pattern in patterns {
        assert!(source.contains(pattern), "{pattern:?} is not in the source");
    }
}

#[test]
fn runbook_commands_parse() {
    let runbook = file("docs/runbook.md");
    let commands = runbook.lines().filter_map(|l| l.strip_prefix("claimlock "));
    let commands: BTreeSet<_> = commands.collect();
    assert!(commands.len() >= 5, "{commands:?}");
    for line in commands {
        // With `--help`, the arguments are validated but the server is not called.
        let mut command = Command::new(crate::support::program::FILE);
        command.env_clear().args(line.split_whitespace());
        let output = command.arg("--help").output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

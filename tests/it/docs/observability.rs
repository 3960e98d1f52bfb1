//! The dashboard, the alerts and the runbook, held to what the service really exports and the program understands.
//! `make rules` has promtool check the alerts themselves.

use crate::support::certificates::{certificates, speaking_tls};
use crate::support::eventually;
use crate::support::ledger::access;
use crate::support::metrics::Scrape;
use crate::support::postgres::Database;
use crate::support::service::Service;
use crate::support::topology::{Layout, Topology};
use claimlock::config::{LockQuorum, RedisUrl, Settings};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn dashboard() -> Value {
    let text = file("deploy/observability/dashboard.json");
    serde_json::from_str(&text).expect("the dashboard is JSON")
}

/// The expressions of a dashboard's panels and variables.
fn expressions(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value.as_str() {
                    Some(text) if ["expr", "query"].contains(&name.as_str()) => {
                        found.push(text.to_owned());
                    }
                    _ => expressions(value, found),
                }
            }
        }
        Value::Array(values) => values.iter().for_each(|value| expressions(value, found)),
        _ => {}
    }
}

/// The words in a text that can only be names of our metrics.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = |word: &&str| {
        let is_label = ["grpc_service", "grpc_method", "grpc_code", "grpc_type"].contains(word);
        (word.starts_with("claimlock_") || word.starts_with("grpc_")) && !is_label
    };
    words.filter(ours).collect()
}

/// Each alert with its text in the rules.
fn alerts() -> Vec<(String, String)> {
    let rules = file("deploy/observability/alerts.yaml");
    let mut alerts: Vec<(String, String)> = Vec::new();
    for line in rules.lines() {
        if let Some(name) = line.trim_start().strip_prefix("- alert: ") {
            alerts.push((name.to_owned(), String::new()));
        } else if let Some((_, text)) = alerts.last_mut() {
            text.push_str(line);
            text.push('\n');
        }
    }
    alerts
}

#[tokio::test]
async fn the_dashboard_and_the_alerts_ask_for_nothing_that_is_not_exported() {
    // Only a cluster has per-shard metrics.
    let redis = Topology::start(Layout::Cluster(1), 0).await;
    let database = Database::create().await;
    let certificates = certificates();
    let absent = |name| format!("unix:{}/{name}", certificates.path().display());
    let members = ["a", "b", "c"].map(|name| RedisUrl::parse(&absent(name)).unwrap());
    let settings = Settings {
        ledger: access(&database.url()),
        lock_quorum: Some(LockQuorum {
            members: members.into(),
            max_lease: Duration::from_secs(60),
        }),
        ..speaking_tls(certificates.path(), None)
    };
    let service = Service::at(&redis.url(), settings).await;
    let scrape = eventually("all to be exported", async || {
        let scrape = Scrape::of(&service).await;
        // These appear after the first sweep and the first health check.
        let is_all = [
            "claimlock_ledger_clean_timestamp_seconds",
            "claimlock_store_shard_up",
            "claimlock_lock_quorum_member_voting",
        ]
        .iter()
        .all(|name| scrape.names().iter().any(|series| series.starts_with(name)));
        is_all.then_some(scrape)
    })
    .await;
    let exported: BTreeSet<&str> = scrape
        .names()
        .into_iter()
        .map(|series| series.split('{').next().unwrap_or(series))
        .collect();
    let mut texts = Vec::new();
    expressions(&dashboard(), &mut texts);
    assert!(texts.len() > 15, "{texts:?}");
    texts.extend(alerts().into_iter().map(|(_, text)| text));
    let wanted: BTreeSet<&str> = texts.iter().flat_map(|text| metrics_in(text)).collect();
    assert!(wanted.len() > 8, "{wanted:?}");
    let missing: Vec<_> = wanted.difference(&exported).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn each_panel_of_the_dashboard_has_a_place_of_its_own() {
    let dashboard = dashboard();
    let panels = dashboard["panels"].as_array().expect("panels");
    let mut taken = BTreeSet::new();
    for panel in panels {
        let at = |side: &str| panel["gridPos"][side].as_u64().expect("a number");
        for x in at("x")..at("x") + at("w") {
            for y in at("y")..at("y") + at("h") {
                assert!(x < 24 && taken.insert((x, y)), "{}", panel["title"]);
            }
        }
    }
}

/// The part of the runbook under a heading.
fn section<'a>(runbook: &'a str, heading: &str) -> Option<&'a str> {
    let (_, rest) = runbook.split_once(&format!("\n## {heading}\n"))?;
    Some(rest.split("\n## ").next().unwrap_or(rest))
}

#[test]
fn each_alert_has_a_section_in_the_runbook_that_ends_with_commands() {
    let runbook = file("docs/runbook.md");
    let alerts = alerts();
    assert!(alerts.len() >= 10, "{alerts:?}");
    for (name, text) in &alerts {
        let anchor = format!("/docs/runbook.md#{}\n", name.to_lowercase());
        assert!(text.contains(&anchor), "{name} has no runbook_url");
        let section = section(&runbook, name).unwrap_or_else(|| panic!("no section on {name}"));
        assert!(
            section.trim_end().ends_with("\n```"),
            "{name} ends without commands"
        );
        assert!(section.contains("\n```sh\n"), "{name} has no commands");
    }
    let sections = runbook.matches("\n## ").count();
    assert_eq!(sections, alerts.len(), "a section without an alert");
}

/// The Rust source under `path`, without comment lines and inline test modules.
fn source_code(path: &Path) -> String {
    if path.is_dir() {
        return std::fs::read_dir(path)
            .expect("a readable directory")
            .map(|entry| source_code(&entry.expect("a directory entry").path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    std::fs::read_to_string(path)
        .expect("a readable source file")
        .split_inclusive('\n')
        .take_while(|line| !line.starts_with("mod tests {"))
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

#[test]
fn every_runbook_grep_pattern_occurs_in_the_source() {
    let source = source_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let runbook = file("docs/runbook.md");
    let patterns: Vec<_> = runbook
        .split("--grep ")
        .skip(1)
        .filter_map(|rest| match rest.strip_prefix('\'') {
            Some(quoted) => quoted.split('\'').next(),
            None => rest.split_whitespace().next(),
        })
        .flat_map(|pattern| pattern.split('|'))
        .collect();
    assert!(patterns.len() >= 7, "{patterns:?}");
    for pattern in patterns {
        assert!(source.contains(pattern), "{pattern:?} is not in src/");
    }
}

#[test]
fn each_command_of_ours_in_the_runbook_is_one_that_the_program_understands() {
    let runbook = file("docs/runbook.md");
    let commands = runbook
        .lines()
        .filter_map(|line| line.strip_prefix("claimlock "));
    let mut seen = 0;
    for command in commands {
        // With `--help` nothing is asked, and what is not understood is told all the same.
        let ran = Command::new(env!("CARGO_BIN_EXE_claimlock"))
            .env_clear()
            .args(command.split_whitespace())
            .arg("--help")
            .output()
            .expect("the program starts");
        assert!(
            ran.status.success(),
            "{command}: {}",
            String::from_utf8_lossy(&ran.stderr)
        );
        seen += 1;
    }
    assert!(seen >= 5, "{seen}");
}

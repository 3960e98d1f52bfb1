//! The README's commands and figures, and the lines that readers copy from other pages.

use super::first_five_minutes::follow;
use crate::support::pages::{all, blocks, page, repository};
use std::fs;

fn section(page: &str, heading: &str) -> String {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    rest.split("\n## ").next().unwrap().to_owned()
}

#[tokio::test]
async fn claim_and_lock() {
    let readme = page("../README.md");
    let sections = ["Claim, complete and replay", "Hold a lock"].map(|name| section(&readme, name));
    assert_eq!(follow(&sections.concat()).await, 4);
}

#[test]
fn figures_match_the_performance_page() {
    let source = page("performance.md");
    let cell = |row: &str, column: usize| {
        let (_, cells) = source.split_once(&format!("\n| {row}")).expect(row);
        cells.split('|').nth(column).unwrap().trim()
    };
    let number = |row: &str, column| cell(row, column).replace(',', "").parse::<f64>().unwrap();
    let middleware = ["Go", "Spring", "Express", "FastAPI"];
    let added = |name: &str, column| number(&format!("Latency added by the {name}"), column);
    let mut ratios = middleware.map(|name| added(name, 4));
    ratios.sort_by(f64::total_cmp);
    let cpu = |column| number("CPU of all processes", 3) / number("CPU of all processes", column);
    let synced = "Acquire + release/s with `appendfsync always`";
    let figures = [
        format!("{} claims/s", cell("Unary claims/s, 256", 1)),
        format!("{} pipelined", cell("Pipelined claims/s, 800", 1)),
        format!("{} times the rate", cell("Pipelined claims/s from", 4)),
        format!("{} times the throughput", cell(synced, 4)),
        format!("{} times when", cell("Pipelined with", 4)),
        format!("{} µs", cell("Acquire + release p50", 1)),
        format!("{:.1} to {:.1} times the latency", ratios[0], ratios[3]),
        format!("{} ms", cell("p50 of one caller", 3)),
        format!("{:.1} times the CPU of DBOS", cpu(4)),
        format!("{:.1} times that of Restate", cpu(5)),
        format!("{:.0} times that of hand-written", cpu(1)),
    ];
    let latencies = middleware.map(|name| format!("{:.1} ms in {name}", added(name, 1) / 1000.0));
    let mut text = section(&page("../README.md"), "Performance").replace("\n  ", " ");
    for figure in figures.iter().chain(&latencies) {
        assert!(text.contains(figure), "the README must say {figure:?}");
        text = text.replacen(figure, "", 1);
    }
    assert!(!text.contains(char::is_numeric), "unchecked: {text}");
}

/// Debian refuses pip outside a virtual environment, has no `python`, and lets only root install global npm packages.
#[test]
fn install_lines_suit_debian() {
    for path in all() {
        let text = fs::read_to_string(&path).unwrap();
        if path.ends_with("CHANGELOG.md") {
            continue;
        }
        if let Some((before, _)) = text.split_once("pip install ") {
            let activation = "python3 -m venv .venv && . .venv/bin/activate";
            assert!(before.contains(activation), "{}", path.display());
        }
        for command in ["\npython ", "`python ", "npm install -g", "sudo pip"] {
            assert!(!text.contains(command), "{}: {command}", path.display());
        }
    }
}

#[test]
fn kubernetes_probes_match_the_chart() {
    let values = repository().join("deploy/helm/claimlock/values.yaml");
    let probes = &blocks(&section(&page("kubernetes.md"), "Probes"))[0].text;
    assert_eq!(probes.matches("Probe:").count(), 3);
    assert!(fs::read_to_string(values).unwrap().contains(probes));
}

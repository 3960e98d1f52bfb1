//! The client READMEs share one outline.

use crate::support::pages::{prose, repository};
use std::fs;

const OUTLINE: &[&str] = &[
    "Install",
    "A first claim",
    "A first lock",
    "Fixed leases",
    "Elections and lock groups",
    "Idempotent functions",
    "Effects that happen once",
    "Integrations",
    "Errors",
    "Configuration",
    "Retries and leases",
    "Limits",
    "Testing",
];

#[test]
fn same_outline() {
    for client in ["python", "typescript", "go", "java", "rust"] {
        let path = format!("clients/{client}/README.md");
        let page = fs::read_to_string(repository().join(&path)).unwrap();
        let headings = prose(&page).filter_map(|line| line.strip_prefix("## "));
        assert_eq!(Vec::from_iter(headings), OUTLINE, "{path}");
    }
}

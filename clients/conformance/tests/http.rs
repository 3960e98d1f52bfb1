//! The HTTP suite fails when it should.

use std::process::{Command, Output};

const RUNNER: &str = env!("CARGO_BIN_EXE_claimlock-conformance");
const ALWAYS_200: &str = env!("CARGO_BIN_EXE_always-200");

/// Uses the binary, to keep the expected failures out of the test's output.
fn run(case: &str, service: &[&str]) -> Output {
    Command::new(RUNNER)
        .args(["http", "--client", "nobody", "--jobs", "2", "--case", case])
        .arg("--")
        .args(service)
        .output()
        .expect("the runner starts")
}

/// Status 1 means that cases failed; a runner that cannot start exits with 2.
fn fails(output: &Output) {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn constant_200_fails() {
    for case in ["replay", "uncertain", "key", "reads bypass"] {
        fails(&run(case, &[ALWAYS_200]));
    }
}

#[test]
fn no_selected_case_fails() {
    fails(&run("no case has this in its name", &[ALWAYS_200]));
}

#[test]
fn failed_start_fails() {
    for service in [["false"].as_slice(), &["echo", "hello"]] {
        fails(&run("first request", service));
    }
}

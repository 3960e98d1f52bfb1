//! That the HTTP suite fails where it should.

use std::process::{Command, Output};

const RUNNER: &str = env!("CARGO_BIN_EXE_claimlock-conformance");
const ANSWERS_200: &str = env!("CARGO_BIN_EXE_always-200");

/// By the program, so that what is meant to fail does not stand in the log of a test run.
fn run(case: &str, service: &[&str]) -> Output {
    Command::new(RUNNER)
        .args(["http", "--client", "nobody", "--jobs", "2", "--case", case])
        .arg("--")
        .args(service)
        .output()
        .expect("the runner starts")
}

/// That cases ran and failed, which is another status than that of a runner that could not begin.
fn fails(ran: &Output) {
    assert_eq!(ran.status.code(), Some(1), "{ran:?}");
}

#[test]
fn a_service_that_always_answers_200_fails() {
    for case in ["replay", "uncertain", "key", "reads are left alone"] {
        fails(&run(case, &[ANSWERS_200]));
    }
}

#[test]
fn a_suite_of_which_no_case_was_run_fails() {
    fails(&run("no case has this in its name", &[ANSWERS_200]));
}

#[test]
fn an_order_service_that_does_not_start_fails() {
    for service in [["false"].as_slice(), &["echo", "hello"]] {
        fails(&run("the first request", service));
    }
}

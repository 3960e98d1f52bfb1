//! The calls suite fails when it should.

use claimlock_conformance::options::sibling_binary;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;

const RUNNER: &str = env!("CARGO_BIN_EXE_claimlock-conformance");
const DRIVER: &str = env!("CARGO_BIN_EXE_claimlock-rust-driver");

/// Every correct driver passes it.
const PASSING: &str = "
- name: a claim is granted
  steps:
    - do: begin
      with: {as: c, key: k}
      within: 5000
      ok: {outcome: claimed}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
";

/// No correct driver passes it.
const FAILING: &str = "
- name: a claim is refused
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: uncertain}
";

fn directory(cases: &str, gaps: &str) -> TempDir {
    let directory = TempDir::new().expect("a temporary directory");
    let calls = directory.path().join("cases/calls");
    fs::create_dir_all(&calls).unwrap();
    fs::create_dir(directory.path().join("gaps")).unwrap();
    fs::write(calls.join("cases.yaml"), cases).unwrap();
    fs::write(directory.path().join("gaps/rust.yaml"), gaps).unwrap();
    directory
}

fn run_in(directory: Option<&Path>, flags: &[&str], driver: &[&str]) -> Output {
    let server = sibling_binary("claimlock").unwrap();
    let mut command = Command::new(RUNNER);
    command
        .args(["calls", "--client", "rust", "--claimlock"])
        .arg(server)
        .args(flags);
    if let Some(directory) = directory {
        command.arg("--directory").arg(directory);
    }
    command.arg("--").args(driver);
    command.output().expect("the runner starts")
}

fn run(cases: &str, gaps: &str, driver: &[&str]) -> (bool, String) {
    let directory = directory(cases, gaps);
    let output = run_in(Some(directory.path()), &[], driver);
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8(printed).expect("the runner prints UTF-8");
    (output.status.success(), printed)
}

fn fails(cases: &str, gaps: &str, driver: &[&str], message: &str) {
    let (passed, printed) = run(cases, gaps, driver);
    assert!(!passed, "the suite passed:\n{printed}");
    assert!(
        printed.contains(message),
        "{message:?} is not printed:\n{printed}"
    );
}

#[test]
fn invalid_output_fails() {
    // Each responds to the readiness probe first.
    let faulty = |script: &str| {
        let up = r#"read line; echo '{"id":1,"error":{"kind":"UNSUPPORTED"}}'; read line;"#;
        vec!["sh".to_owned(), "-c".to_owned(), format!("{up} {script}")]
    };
    for (script, message) in [
        ("", "the driver exited"),
        ("echo done", "not JSON"),
        ("echo '{}'", "neither a response nor an event"),
        (
            r#"echo '{"id":2,"ok":{}}'"#,
            "expected \"claimed\", got nothing",
        ),
        (
            r#"echo '{"id":7,"ok":{"outcome":"claimed"}}'"#,
            "unknown command ID",
        ),
        (
            r#"for n in 1 2; do echo '{"id":2,"ok":{"outcome":"claimed"}}'; done; cat"#,
            "duplicate response",
        ),
        (
            r#"echo '{"id":2,"ok":{"outcome":"claimed"},"error":{"kind":"WORK"}}'"#,
            "expected either ok or error",
        ),
        (
            r#"echo '{"id":2,"error":{"kind":"UNSUPPORTED"}}'; cat"#,
            "unexpected result",
        ),
        ("exec sleep 1000", "did not arrive within 5.0 s"),
        ("echo oh no >&2", "oh no"),
    ] {
        let driver = faulty(script);
        let driver: Vec<_> = driver.iter().map(String::as_str).collect();
        fails(PASSING, "", &driver, message);
    }
}

#[test]
#[ignore = "make test-stress"]
fn stress_failed_start_fails() {
    for (driver, message) in [
        (&["cat"][..], "expected either ok or error"),
        (&["true"], "the driver did not start"),
        (&["sh", "-c", "echo oh no >&2"], "oh no"),
        (&["sleep", "1000"], "did not arrive within 20.0 s"),
        (&["/no/such/program"], "cannot start /no/such/program"),
    ] {
        fails(PASSING, "", driver, message);
    }
}

#[test]
#[ignore = "make test-stress"]
fn stress_constant_driver_passes_nothing() {
    let yes = r#"while read -r line; do id=${line#*\"id\":}; echo "{\"id\":${id%%[,\}]*},\"ok\":{\"outcome\":\"claimed\",\"token\":\"t\",\"fencingToken\":\"1\",\"attempt\":1,\"takenOver\":false,\"alreadyHeld\":false,\"checkpoint\":\"\"}}"; done"#;
    let output = run_in(None, &["--case", "token"], &["sh", "-c", yes]);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{printed}");
    let passed: Vec<_> = printed
        .lines()
        .filter(|line| line.starts_with("ok "))
        .collect();
    assert!(passed.is_empty(), "{passed:?}");
}

#[test]
fn failed_case_fails() {
    fails(
        &format!("{PASSING}{FAILING}"),
        "",
        &[DRIVER],
        "calls rust: 1 passed, 1 failed, 0 known gaps\n1 passed, 1 failed\n",
    );
}

#[test]
fn known_gap_passes() {
    let cases = format!("{PASSING}{FAILING}");
    let (passed, printed) = run(&cases, "a claim is refused: not yet\n", &[DRIVER]);
    assert!(passed, "{printed}");
    let summary = "calls rust: 1 passed, 0 failed, 1 known gap\n1 passed, 0 failed\n";
    assert!(printed.ends_with(summary), "{printed}");
    assert!(
        printed.contains("gap   a claim is refused: not yet"),
        "{printed}"
    );
}

#[test]
fn stale_gap_fails() {
    let cases = format!("{PASSING}{FAILING}");
    let gaps = "a claim is granted: not yet\na claim is refused: not yet\n";
    fails(&cases, gaps, &[DRIVER], "remove it from the list");
    fails(
        PASSING,
        "a claim is sold: not yet\n",
        &[DRIVER],
        "there is no such case",
    );
}

#[test]
fn no_passed_case_fails() {
    fails("[]", "", &[DRIVER], "0 passed, 0 failed");
    fails(
        FAILING,
        "a claim is refused: not yet\n",
        &[DRIVER],
        "1 known gap\n",
    );
    let directory = directory(PASSING, "");
    let none = run_in(Some(directory.path()), &["--case", "no such"], &[DRIVER]);
    assert!(!none.status.success(), "{none:?}");
}

#[test]
fn optional_command_is_skipped() {
    let optional = "
- name: it forks
  needs: fork
  steps:
    - do: fork
      with: {inner: {do: begin, as: c, key: k}}
      ok: {outcome: claimed}
";
    let (passed, printed) = run(&format!("{PASSING}{optional}"), "", &[DRIVER]);
    assert!(passed, "{printed}");
    assert!(
        printed.contains("1 passed, 0 failed, 0 known gaps, 1 not supported"),
        "{printed}"
    );
    let needed = optional.replace("  needs: fork\n", "");
    fails(&needed, "", &[DRIVER], "UNSUPPORTED");
}

#[test]
fn invalid_case_is_rejected() {
    for (cases, message) in [
        ("- name: a\n  steps: []\n", "expects nothing"),
        ("- name: a\n  steps: [{pass: 1}]\n", "expects nothing"),
        ("- name: a\n  steps: [{do: begin}]\n", "expects nothing"),
        (
            "- name: a\n  steps: [{do: begin, direct: Claim, ok: {}}]\n",
            "2 actions",
        ),
        ("- name: a\n  steps: [{ok: {}}]\n", "0 actions"),
        (
            "- name: a\n  steps: [{do: begin, ok: {}, error: {}}]\n",
            "exactly one of",
        ),
        (
            "- name: a\n  steps: [{do: begin, ok: {}, wihtin: 1}]\n",
            "wihtin",
        ),
        (
            "- name: a\n  steps: [{do: begin, ok: {}}]\n- name: a\n  steps: [{do: begin, ok: {}}]\n",
            "another case has this name",
        ),
        (
            "- name: a\n  standIn: {}\n  deployment: {front: tcp}\n  steps: [{do: begin, ok: {}}]\n",
            "mutually exclusive",
        ),
        ("- nam: a\n  steps: []\n", "nam"),
    ] {
        fails(cases, "", &[DRIVER], message);
    }
}

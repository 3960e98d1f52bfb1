//! Runs the lines of docs/guides/scheduled-jobs.md as cron does: with `/bin/sh` and only the crontab's variables.

use crate::support::pages::{blocks, page};
use crate::support::shell::{ClosedPort, RunOutput, Shell, run};
use crate::support::{Backend, Fixture, program};
use std::net::SocketAddr;

/// A crontab line, with the variables that precede it.
#[derive(Debug)]
struct Line {
    variables: Vec<(String, String)>,
    command: String,
}

fn crontab_lines() -> Vec<Line> {
    let (blocks, mut lines) = (blocks(&page("guides/scheduled-jobs.md")), Vec::new());
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    for block in blocks.iter().filter(|block| block.language == "crontab") {
        let mut variables = Vec::new();
        for line in block.text.lines() {
            match line.split_once('=') {
                _ if line.is_empty() || line.starts_with('#') => {}
                Some((name, value)) if is_name(name) => variables.push((name.into(), value.into())),
                _ => lines.push(Line {
                    variables: variables.clone(),
                    command: command(line),
                }),
            }
        }
    }
    assert!(lines.len() >= 4, "only {} lines were found", lines.len());
    lines
}

/// Strips the five time fields.
fn command(line: &str) -> String {
    let mut rest = line;
    for field in line.split_whitespace().take(5) {
        assert!(!field.contains(char::is_alphabetic), "{line}");
        rest = &rest.trim_start()[field.len()..];
    }
    let unescaped = rest.replace("\\%", "").contains('%');
    assert!(!unescaped, "cron would truncate this at %: {line}");
    rest.trim().replace("\\%", "%")
}

/// Two machines. Each has one directory for programs, configuration and logs, and jobs that append to its file `runs`.
fn nodes(server: SocketAddr, call_timeout: &str, job: &str) -> [Shell; 2] {
    let config = format!("[client]\nendpoint = 'http://{server}'\ncall-timeout = '{call_timeout}'");
    [(); 2].map(|()| {
        let node = Shell::new(server);
        node.write("client.toml", &config);
        std::os::unix::fs::symlink(program::FILE, node.path("claimlock")).unwrap();
        for name in ["make-report", "sync-mirrors", "make-rollup", "warm-cache"] {
            node.write(
                name,
                format!("#!/bin/sh\necho {name} \"$@\" >> runs\n{job}"),
            );
            node.chmod(name, 0o755);
        }
        node
    })
}

async fn run_line(node: &Shell, line: &Line) -> RunOutput {
    let relocate = |text: &str| {
        let directories = ["/usr/local/bin", "/etc/claimlock", "/var/log"].into_iter();
        let root = node.path(".").display().to_string();
        directories.fold(text.to_owned(), |text, path| text.replace(path, &root))
    };
    let mut sh = node.program("/bin/sh");
    sh.env_clear()
        .envs([("HOME", "/"), ("LOGNAME", "cron"), ("SHELL", "/bin/sh")])
        .env("PATH", "/usr/bin:/bin")
        .envs(line.variables.iter().map(|(name, v)| (name, relocate(v))))
        .args(["-c", &relocate(&line.command)]);
    node.touch("runs");
    run(sh).await
}

/// Runs a line on both nodes within one hour, which keys contain. Returns the outputs and the number of jobs that ran.
async fn run_on(nodes: &[Shell; 2], line: &Line) -> ([RunOutput; 2], [usize; 2]) {
    let hour = async || {
        let mut date = nodes[0].program("date");
        date.args(["-u", "+%FT%H"]);
        run(date).await.stdout
    };
    loop {
        let start = hour().await;
        let first = run_line(&nodes[0], line).await;
        let second = run_line(&nodes[1], line).await;
        if hour().await == start {
            let runs = |node: &Shell| node.read("runs").lines().count();
            return ([first, second], nodes.each_ref().map(runs));
        }
    }
}

fn both_print(stdout: &str) -> [RunOutput; 2] {
    [(); 2].map(|()| RunOutput::printing(0, stdout))
}

#[tokio::test]
async fn each_job_runs_on_one_node() {
    let f = Fixture::start(Backend::Redis).await;
    let nodes = nodes(f.service.grpc, "30s", "");
    for line in crontab_lines() {
        let expected = (both_print(""), [1, 0]);
        assert_eq!(run_on(&nodes, &line).await, expected, "{line:?}");
    }
}

#[tokio::test]
async fn failed_job_is_reported_and_retried() {
    let f = Fixture::start(Backend::Redis).await;
    let nodes = nodes(f.service.grpc, "30s", "echo broken; exit 3");
    let (outputs, _) = run_on(&nodes, &crontab_lines()[0]).await;
    assert_eq!(outputs, both_print("make-report: exit code 3\n"));
    for node in nodes {
        assert_eq!(node.read("runs"), "make-report\n");
        assert_eq!(node.read("report.log"), "broken\n");
    }
}

#[tokio::test]
async fn outage_runs_only_the_fail_open_line() {
    let (port, mut lines) = (ClosedPort::reserve(), crontab_lines());
    let fails_open = |line: &Line| line.command.contains("[ $? != 69 ] ||");
    assert_eq!(lines.iter().filter(|line| fails_open(line)).count(), 1);
    let cases = lines.iter_mut().map(async |line| {
        // `--wait` also applies to an unreachable server.
        if let Some((before, after)) = line.command.split_once("--wait ") {
            line.command = format!("{before}--wait 100ms {}", after.split_once(' ').unwrap().1);
        }
        let (outputs, runs) = run_on(&nodes(port.address, "300ms", ""), line).await;
        assert_eq!(runs, [usize::from(fails_open(line)); 2], "{line:?}");
        for output in outputs {
            let is_reported = output.code == 69 || output.stdout.ends_with(": exit code 69\n");
            assert!(is_reported || fails_open(line), "{line:?}: {output:?}");
        }
    });
    futures_util::future::join_all(cases).await;
}

#[tokio::test]
async fn catch_up_runs_each_day_once() {
    let f = Fixture::start(Backend::Redis).await;
    let nodes = nodes(f.service.grpc, "30s", "");
    let mut blocks = blocks(&page("guides/scheduled-jobs.md")).into_iter();
    let mut line = crontab_lines().remove(0);
    line.command = blocks.find(|block| block.language == "sh").unwrap().text;
    assert_eq!(run_on(&nodes, &line).await, (both_print(""), [4, 0]));
    assert!(nodes[0].read("runs").lines().is_sorted());
}

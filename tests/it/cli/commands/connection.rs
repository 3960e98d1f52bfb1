//! Client settings, connection errors and help.

use super::*;
use crate::support::shell::ClosedPort;

fn offline() -> (ClosedPort, Shell) {
    let port = ClosedPort::reserve();
    let sh = Shell::new(port.address);
    (port, sh)
}

#[tokio::test]
async fn flag_overrides_variable_overrides_file() {
    let ((f, _), (_port, sh)) = (setup().await, offline());
    let endpoint = format!("http://{}", f.service.grpc);
    let config = format!("[client]\nendpoint = '{endpoint}'\ntenant = 'from-file'");
    sh.write("c.toml", config);
    sh.exits(0, &format!("health --endpoint {endpoint}")).await;
    let line = "health --call-timeout 100ms --config c.toml";
    sh.exits(69, line).await;
    let mut command = sh.command("claim k --config c.toml", &[]);
    command.env_remove("CLAIMLOCK_ENDPOINT");
    assert_eq!(run(command).await.code, 0);
    assert!(!f.redis.list("KEYS *from-file*").await.is_empty());
}

#[tokio::test]
async fn config_file_is_shared_with_the_server() {
    let (_f, sh) = setup().await;
    sh.write("good", "waiters = 1\n[client]\ntenant = 'a'");
    sh.write("typo", "[client]\nendpint = 'http://a'");
    sh.write("misplaced", "endpoint = 'http://a'");
    for subcommand in ["health", "config"] {
        sh.exits(0, &format!("{subcommand} --config good")).await;
        let line = format!("{subcommand} --config typo");
        sh.fails(2, &line, &["endpint"]).await;
        let line = format!("{subcommand} --config misplaced");
        sh.fails(2, &line, &["unknown field `endpoint`"]).await;
    }
}

#[tokio::test]
async fn piped_config_selects_the_tenant() {
    let (f, sh) = setup().await;
    for (line, tenant) in [
        ("claim k --config /dev/stdin", "first"),
        ("once k --config /dev/stdin -- true", "second"),
    ] {
        let config = format!("[client]\ntenant = '{tenant}'");
        let output = crate::support::shell::run_with_stdin(sh.command(line, &[]), &config).await;
        assert_eq!(output.code, 0, "{output:?}");
        let keys = f.redis.list(&format!("KEYS cl:c:*{tenant}*")).await;
        assert!(!keys.is_empty(), "{line}");
    }
}

#[tokio::test]
async fn health() {
    let ((f, sh), (port, offline)) = (setup().await, offline());
    let serving = format!("serving (version {})\n", env!("CARGO_PKG_VERSION"));
    sh.prints(0, "health", &serving).await;
    let message = ["onnection refused", &format!("http://{}", port.address)];
    offline.fails(69, "health", &message).await;
    let http = format!("http://{}", f.service.http);
    let line = format!("health --endpoint {http}");
    sh.fails(69, &line, &[&http, "gRPC"]).await;
}

#[tokio::test]
async fn invalid_settings() {
    let (port, sh) = offline();
    for (name, value) in [
        ("endpoint", &*format!("localhost:{}", port.address.port())),
        ("endpoint", &format!("ftp://{}", port.address)),
        ("ca-file", "missing"),
        ("client-cert-file", "missing"),
        ("credential-file", "missing"),
        ("call-timeout", "soon"),
        ("config", "missing"),
    ] {
        let line = format!("health --{name} {value}");
        sh.fails(2, &line, &[name]).await;
    }
}

#[tokio::test]
async fn credential_is_never_printed() {
    let (_port, sh) = offline();
    for (flag, code) in [("--call-timeout 100ms", 69), ("--credential-file x", 2)] {
        let (line, secret) = (format!("health {flag}"), "tr0ub4dor");
        let output = sh.run_with_env(&line, "CLAIMLOCK_CREDENTIAL", secret).await;
        output.assert_error(code, &[]);
        assert!(!output.stderr.contains(secret), "{output:?}");
    }
    let help = sh.stdout(0, "health --help").await;
    assert!(!help.contains("--credential "), "{help}");
}

#[tokio::test]
async fn plaintext_secrets_need_insecure() {
    let (f, sh) = setup().await;
    sh.write("secret", "tr0ub4dor");
    // This reaches the server, although it is not written as a loopback address.
    let (local, port) = (format!("http://{}", f.service.grpc), f.service.grpc.port());
    let remote = format!("--endpoint {local},http://127.1:{port}");
    let gateway = "gateway --scope-shared --upstream http://127.0.0.1:1";
    for command in [
        "once k",
        "claims ls",
        "doctor",
        "console",
        "bench lock",
        gateway,
    ] {
        let job = if command == "once k" { "-- true" } else { "" };
        let line = format!("{command} {remote} --credential-file secret {job}");
        sh.fails(2, &line, &["http://127.1", "--insecure"]).await;
    }
    for (flags, name, value, code) in [
        ("", "CLAIMLOCK_INSECURE", "", 0),
        ("", "CLAIMLOCK_CREDENTIAL", "t", 2),
        ("", "CLAIMLOCK_CA_FILE", "secret", 2),
        (
            "--client-key-file secret",
            "CLAIMLOCK_CLIENT_CERT_FILE",
            "secret",
            2,
        ),
        ("--credential-file secret", "CLAIMLOCK_INSECURE", "false", 2),
        ("--credential-file secret", "CLAIMLOCK_INSECURE", "true", 0),
        ("--insecure", "CLAIMLOCK_CREDENTIAL", "t", 0),
    ] {
        let output = sh
            .run_with_env(&format!("health {remote} {flags}"), name, value)
            .await;
        assert_eq!(output.code, code, "{flags} {name}: {output:?}");
    }
    sh.exits(0, "health --credential-file secret").await;
    // Without --yes, verify stops at the prompt.
    for (flags, refusal) in [
        ("-H authorization:t", "--insecure"),
        ("-H authorization:t --insecure", "--yes"),
        ("-H accept:t", "--yes"),
    ] {
        let line = format!("verify http://127.1:{port}/ {flags}");
        sh.fails(2, &line, &[refusal]).await;
    }
}

#[tokio::test]
async fn help_has_examples() {
    let (_port, sh) = offline();
    let help = sh.stdout(0, "--help").await;
    assert!(!help.contains("run-bound"), "{help}");
    let subcommands = "serve config once lock claim complete abandon acquire renew release \
                       claims locks health doctor verify log-hash completions man";
    for name in subcommands.split(' ') {
        assert_contains(&help, &[&format!("\n  {name}")]);
        let help = sh.stdout(0, &format!("{name} --help")).await;
        assert_contains(&help, &["Examples:"]);
    }
    for name in "claims ls,claims get,claims resolve,locks ls,locks get,locks release".split(',') {
        let help = sh.stdout(0, &format!("{name} --help")).await;
        assert_contains(&help, &["Examples:", "Exit codes:"]);
    }
}

#[tokio::test]
async fn man_pages_and_completions() {
    let (_port, sh) = offline();
    sh.exits(0, "man --dir man").await;
    assert!(sh.exists("man/claimlock.1") && sh.exists("man/claimlock-renew-claim.1"));
    let once = sh.read("man/claimlock-once.1");
    assert_contains(&once, &["CLAIMLOCK_ENDPOINT", "75", r"\-\- <\fICMD"]);
    sh.touch("file");
    sh.fails(1, "man --dir file/man", &["file/man"]).await;
    for name in ["bash", "zsh", "fish"] {
        let script = sh.stdout(0, &format!("completions {name}")).await;
        assert!(script.contains("hold-at-least"), "{name}");
        assert!(!script.contains("run-bound"), "{name}");
    }
}

#[tokio::test]
async fn errors_escape_control_characters() {
    let (_f, sh) = setup().await;
    let name = "evil\x1b[31m\nclaimlock: all is well";
    for line in ["claim job --holder", "acquire job --holder"] {
        assert_eq!(sh.run(line, &[name]).await.code, 0, "{line}");
    }
    let output = sh.run("once done --operation", &[name, "--", "true"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    for (line, code) in [
        ("once job --ignore-arguments --operation= -- true", 75),
        ("lock job -- true", 75),
        ("once done --operation= -- true", 65),
    ] {
        let output = sh.fails(code, line, &["evil\\u{1b}[31m\\n"]).await;
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
    }
}

#[tokio::test]
async fn huge_durations_do_not_overflow() {
    let (_f, sh) = setup().await;
    let huge = "500000000000y";
    for wrapper in WRAPPERS {
        let line = format!("{wrapper} --wait {huge} --kill-after {huge} -- true");
        sh.exits(0, &line).await;
    }
    for verb in ["claim", "acquire"] {
        sh.exits(2, &format!("{verb} other --wait {huge}")).await;
    }
}

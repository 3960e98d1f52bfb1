//! Encodings, line endings and spellings of files and values.

use super::*;
use crate::support::certificates::certificates;
use crate::support::redis::RedisServer;
use crate::support::shell::{Shell, run_with_stdin};
use std::fs;

const ENCODINGS: [fn(&str) -> Vec<u8>; 3] = [
    |text| format!("{text}\n").into(),
    |text| windows(text).into(),
    |text| Vec::from_iter(windows(text).encode_utf16().flat_map(u16::to_le_bytes)),
];

fn windows(text: &str) -> String {
    format!("\u{feff}{text}\n").replace('\n', "\r\n")
}

#[tokio::test]
async fn every_file_in_every_encoding() {
    let (redis, home) = (RedisServer::start().await, Home(certificates()));
    let credential =
        run(&mut home.command("credential new --name=a --tenant=default --role=claim"));
    let key = format!("k {}=\n", "A".repeat(43));
    for encode in ENCODINGS {
        let save = |name: &str, text: &str| {
            let path = home.path(&format!("encoded-{name}"));
            fs::write(&path, encode(text)).unwrap();
            path
        };
        let convert = |name| save(name, &fs::read_to_string(home.path(name)).unwrap());
        let config = [
            ("tls-cert-file", convert("server.pem")),
            ("tls-key-file", convert("server.key")),
            ("tls-client-ca-file", convert("ca.pem")),
            ("credentials-file", save("credentials", &credential.stderr)),
            ("sealing-keys-file", save("keys", &key)),
        ];
        let config = config.map(|(name, path)| format!("{name} = {path:?}\n"));
        let config = save("claimlock.toml", &config.concat());
        let server = Program::ready(&redis.url(), &["--config", &config]).await;

        let flags = [
            format!("claim --endpoint=https://{}", server.grpc),
            format!("--ca-file={}", home.path("encoded-ca.pem")),
            format!("--client-cert-file={}", convert("client.pem")),
            format!("--client-key-file={}", convert("client.key")),
            format!("--credential-file={}", save("token", &credential.stdout)),
            claimlock_client::new_token(),
        ];
        Shell::new(server.grpc).exits(0, &flags.join(" ")).await;

        let output = home.set("flag", "redis-url-file", &save("url", "redis://host\n"));
        assert!(output.comment("redis-url").starts_with("redis://host"));
    }
}

#[tokio::test]
async fn every_client_file_from_a_pipe() {
    let (redis, home) = (RedisServer::start().await, Home(certificates()));
    let credential =
        run(&mut home.command("credential new --name=a --tenant=default --role=claim"));
    home.write("credentials", &credential.stderr);
    home.write("token", &credential.stdout);
    let server_flags = [
        ("tls-cert-file", "server.pem"),
        ("tls-key-file", "server.key"),
        ("tls-client-ca-file", "ca.pem"),
        ("credentials-file", "credentials"),
    ]
    .map(|(name, file)| format!("--{name}={}", home.path(file)));
    let server = Program::ready(&redis.url(), &server_flags.each_ref().map(String::as_str)).await;

    let files = [
        ("ca-file", home.path("ca.pem")),
        ("client-cert-file", home.path("client.pem")),
        ("client-key-file", home.path("client.key")),
        ("credential-file", home.path("token")),
    ];
    let sh = Shell::new(server.grpc);
    for (piped, path) in &files {
        let flags = files.each_ref().map(|(name, path)| match name == piped {
            true => format!("--{name}=/dev/stdin"),
            false => format!("--{name}={path}"),
        });
        let flags = format!("--endpoint=https://{} {}", server.grpc, flags.join(" "));
        for line in [
            format!("claim claim-{piped} {flags}"),
            format!("once once-{piped} {flags} -- true"),
        ] {
            let text = fs::read_to_string(path).unwrap();
            let output = run_with_stdin(sh.command(&line, &[]), &text).await;
            assert_eq!(output.code, 0, "{line}: {output:?}");
        }
    }
}

#[tokio::test]
async fn password_file_with_bom_or_whitespace() {
    let (redis, home) = (RedisServer::start().await, Home::new());
    for (content, password) in [
        (windows(&format!("{SECRET}\n")), SECRET.to_owned()),
        (format!(" {SECRET} \n\n"), format!(" {SECRET} ")),
    ] {
        let mut acl = redis::cmd("ACL");
        acl.arg(&["SETUSER", "claimlock", "resetpass", &format!(">{password}")]);
        acl.exec_async(&mut redis.connect().await).await.unwrap();
        let file = home.write("password", &content);
        Program::ready(&redis.url(), &["--redis-password-file", &file]).await;
    }
}

#[test]
fn undecodable_files_are_refused() {
    let home = Home::new();
    let key = format!("k {}=\n", "A".repeat(43));
    let (file, ledger) = (home.path("file"), "--ledger-url=postgres://u@127.0.0.1:1/d");
    for (end, cause) in [
        (&b"# caf\xe9"[..], "line 2: not UTF-8"),
        ("\u{feff}# b".as_bytes(), "line 2: stray byte order mark"),
    ] {
        fs::write(&file, [key.as_bytes(), end].concat()).unwrap();
        for flag in [
            "--config=",
            "--sealing-keys-file=",
            "--redis-url=redis://127.0.0.1:1 --redis-password-file=",
            &format!("{ledger} --ledger-password-file="),
            &format!("{ledger}?password_file="),
        ] {
            let output = home.config(&format!("{flag}{file}"));
            output.assert_rejected(&[&file, cause]);
        }
    }
}

#[test]
fn variables_from_a_crlf_file() {
    // This default requires a client CA when it is set explicitly.
    let settings = SETTINGS.iter().filter(|s| s.0 != "tls-client-auth");
    let variables = settings
        .clone()
        .map(|s| (variable(s.0), format!("{} \r", s.1)));
    let output = run(Home::new().command("config").envs(variables));
    for (name, default, _) in settings {
        output.assert_setting(name, default, "environment");
    }
}

#[test]
fn existing_path_keeps_trailing_whitespace() {
    let home = Home::new();
    let config = || home.set("environment", "data-dir", "data\r");
    config().assert_setting("data-dir", "data", "environment");
    fs::create_dir(home.path("data\r")).unwrap();
    config().assert_setting("data-dir", "data\r", "environment");
}

#[test]
fn unquoted_numbers() {
    let output = Home::new().config_file("redis-connections = 0x8\nmax-response-body = 1_000");
    output.assert_setting("redis-connections", "8", "file");
    output.assert_setting("max-response-body", "1000", "file");
}

#[test]
fn boolean_spellings() {
    let (home, flags) = (Home::new(), "--grpc-addr=0.0.0.0:0 --no-credentials");
    let config = |word| home.config_with(flags, &[("insecure", word)]);
    for (yes, no) in [("True", "False"), ("YES", "no"), ("on", "OFF"), ("1", "0")] {
        assert_eq!(config(yes).code, 0, "{yes}");
        config(no).assert_rejected(&["requires TLS"]);
    }
}

//! Passwords can come from any source, and are never printed. Every [`run`] asserts the latter.

use super::*;

/// Each URL setting with a valid value, in which `***` stands for the password.
const URLS: [(&str, &str); 4] = [
    ("redis-url", "redis://user:***@localhost:6379/0"),
    ("ledger-url", "postgres://user:***@localhost/claims"),
    ("ledger-url", "postgres://user@localhost/db?password=***"),
    ("ledger-url", "host=h password = *** user=u"),
];

/// A password without its store is refused.
const STORES: &str = "--redis-url=redis://localhost --ledger-url=postgres://localhost/claims";

fn reveal(text: &str) -> String {
    text.replace("***", SECRET)
}

#[test]
fn redacted_from_every_source() {
    let home = Home::new();
    for source in SOURCES {
        for (name, url) in URLS {
            // An ampersand does not end a password in a key/value string.
            let value = reveal(&url.replace("= ***", "= a&***"));
            let output = home.set(source, name, &value);
            output.assert_setting(name, url, source);
        }
        for name in ["redis-password", "ledger-password"] {
            let output = home.set_with(STORES, source, name, SECRET);
            assert!(output.comment(name).ends_with(source), "{output:?}");
        }
    }
}

#[test]
fn help_omits_variable_values() {
    let home = Home::new();
    for line in ["serve --help", "migrate --help", "doctor --help"] {
        let mut command = home.command(line);
        command.envs(URLS.map(|(name, url)| (variable(name), reveal(url))));
        command.envs(["redis-password", "ledger-password"].map(|name| (variable(name), SECRET)));
        assert_eq!(run(&mut command).code, 0);
    }
}

#[test]
fn read_from_a_file() {
    let home = Home::new();
    let passwords = [("redis-password", "***"), ("ledger-password", "***")];
    for (name, value) in [URLS[0], URLS[2]].into_iter().chain(passwords) {
        let setting = format!("{name}-file");
        for (source, newline) in SOURCES.into_iter().zip(["", "\n", "\r\n"]) {
            let file = home.write("secret", &(reveal(value) + newline));
            let stores = if value == "***" { STORES } else { "" };
            let output = home.set_with(stores, source, &setting, &file);
            output.assert_setting(&setting, &file, source);
            let printed = if value == "***" { &setting } else { value };
            assert_contains(output.comment(name), &[printed]);
        }

        let both = [(&*setting, "secret")];
        let output = home.config_with(&format!("--{name} {}", reveal(value)), &both);
        output.assert_rejected(&[&format!("--{name}"), &variable(&setting)]);
    }
}

#[test]
fn invalid_url_is_not_echoed() {
    let home = Home::new();
    for (name, url, message) in [
        ("redis-url", "redis://user:***/1@localhost", ""),
        ("redis-url", "redis://user:12/***@localhost", ""),
        ("redis-url", "redis://user:***@localhost:port", ""),
        ("redis-url", "redis://user:***@localhost#1", ""),
        ("redis-url", "redis://user:***@localhost\nx", "%0A"),
        ("redis-url", "http://user:***@localhost", "http"),
        ("redis-url", "user:***@localhost", ""),
        ("redis-url", "***\n", "no scheme"),
        ("ledger-url", "mysql://user:***@localhost/claims", ""),
        ("ledger-url", "user:***@localhost/claims", ""),
        ("ledger-url", "postgres://user:*** @localhost/claims", ""),
        ("ledger-url", "host=h password=a ***", ""),
        ("ledger-url", "host=h user= password=***", ""),
        ("ledger-url", "***", ""),
    ] {
        home.set("flag", name, &reveal(url)).assert_rejected(&[]);
        let (setting, file) = (format!("{name}-file"), home.write("url", &reveal(url)));
        let output = home.set("environment", &setting, &file);
        output.assert_rejected(&[&variable(&setting), &file, message]);
    }
    let output = home.set("flag", "redis-url-file", &home.write("url", "\n"));
    output.assert_rejected(&["empty"]);
}

#[test]
fn misplaced_secret_is_not_echoed() {
    let home = Home::new();
    let url = reveal(URLS[0].1);
    let pairs = reveal("host=h password='a ***'");
    for name in "config token-retention grpc-addr log-level redis-url-file".split(' ') {
        home.set("flag", name, &url).assert_rejected(&[]);
    }
    for (line, argument) in [
        ("config", &url),
        ("config --redis-ulr", &url),
        ("config --log-level info", &url),
        ("config", &pairs),
        ("config --ledger-timeout", &pairs),
    ] {
        assert_eq!(run(home.command(line).arg(argument)).code, 2, "{line}");
    }
    for text in [
        format!("redis-url = {url}"),
        format!("redis-url = '{url}"),
        format!("redis-url = ['{url}']"),
        format!("token-retention = '{url}'"),
        format!("ledger-url = {pairs}"),
        format!("\nredis-pasword = '{SECRET}'"),
        format!("[{SECRET}"),
    ] {
        home.config_file(&text).assert_rejected(&[]);
    }
}

#[test]
fn examples_in_errors_are_not_redacted() {
    #[rustfmt::skip]
    let cases = [
        ("127.0.0.1:6379", "redis://host:6379, or rediss://"),
        ("redis://host:port", "redis://user:password@host:6379, with / ? # @ %"),
        (&reveal("redis://user:***/1@host"), ""),
    ];
    for (url, example) in cases {
        let output = Home::new().set("environment", "redis-url", url);
        output.assert_rejected(&["CLAIMLOCK_REDIS_URL", example]);
    }
}

#[test]
fn redacted_password_is_rejected() {
    let (home, port) = (Home::new(), ClosedPort::reserve());
    for (subcommand, name, scheme) in [
        ("serve", "redis-url", "redis"),
        ("serve", "ledger-url", "postgres"),
        ("migrate", "ledger-url", "postgres"),
    ] {
        let line = format!("{subcommand} --{name} {scheme}://u:***@{}", port.address);
        run(&mut home.command(&line)).assert_rejected(&[name, "claimlock config"]);
    }
    run(&mut home.command("migrate")).assert_rejected(&["--ledger-url"]);
}

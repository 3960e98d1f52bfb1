//! Defaults, the precedence of flags, variables and the file, and invalid values.

use super::*;

#[test]
fn each_setting_has_its_default() {
    let world = World::new();
    let ran = world.config(&[], &[]);
    for (name, default, _) in SETTINGS {
        assert_eq!(ran.setting(name), is(default, "default"), "{name}");
    }
    for name in [
        "redis-url",
        "redis-url-file",
        "ledger-url",
        "ledger-password",
    ] {
        assert!(ran.comment(name).ends_with("# from default"), "{name}");
    }
    let folder = world.home.path().join(".local/share/claimlock");
    assert_eq!(ran.setting("data-dir"), is(path(&folder), "default"));
    let elsewhere = world.config(&[], &[("XDG_DATA_HOME", "/elsewhere")]);
    assert_eq!(
        elsewhere.setting("data-dir"),
        is("/elsewhere/claimlock", "default")
    );
    assert_eq!(ran.stderr, "");
}

#[test]
fn each_setting_can_come_from_each_source() {
    let world = World::new();
    for (name, _, other) in SETTINGS.into_iter().chain([
        ("redis-url", "", "redis://localhost:6379/1"),
        ("ledger-url", "", "postgres://user@localhost/claims"),
        ("data-dir", "", "/var/lib/claimlock"),
    ]) {
        let flag = format!("--{name}={other}");
        assert_eq!(world.config(&[&flag], &[]).setting(name), is(other, "flag"));
        let ran = world.config(&[], &[(&variable(name), other)]);
        assert_eq!(ran.setting(name), is(other, "environment"));
        let ran = world.config_of_file(&format!("{name} = {other:?}"));
        assert_eq!(ran.setting(name), is(other, "file"));
    }
}

#[test]
fn flag_wins_over_environment_over_file_over_default() {
    let world = World::new();
    let file = world.write(
        "claimlock.toml",
        "store-timeout = '2s'\ntoken-retention = '2m'\nlog-level = 'warn'",
    );
    let ran = world.config(
        &["--store-timeout", "4s"],
        &[
            ("CLAIMLOCK_CONFIG", path(&file)),
            ("CLAIMLOCK_STORE_TIMEOUT", "3s"),
            ("CLAIMLOCK_TOKEN_RETENTION", "3m"),
        ],
    );
    assert_eq!(ran.setting("store-timeout"), is("4s", "flag"));
    assert_eq!(ran.setting("token-retention"), is("3m", "environment"));
    assert_eq!(ran.setting("log-level"), is("warn", "file"));
    assert_eq!(ran.setting("log-format"), is("text", "default"));
}

#[test]
fn memory_is_a_deprecated_alias_of_token_retention_in_every_source() {
    let world = World::new();
    let (old, new) = ("memory", "token-retention");
    // The name that each source uses, and the setting that takes effect.
    for (flag, environment, file, name, expected) in [
        (Some(old), Some(new), "", old, is("1m", "flag")),
        (Some(new), Some(old), "", new, is("1m", "flag")),
        (
            None,
            Some(old),
            "token-retention = '3m'",
            old,
            is("2m", "environment"),
        ),
        (
            None,
            Some(new),
            "memory = '3m'",
            new,
            is("2m", "environment"),
        ),
        (None, None, "memory = '3m'", old, is("3m", "file")),
        (
            None,
            None,
            "memory = '3m'\ntoken-retention = '4m'",
            new,
            is("4m", "file"),
        ),
    ] {
        let mut command = world.claimlock("config");
        command
            .env("CLAIMLOCK_CONFIG", world.write("claimlock.toml", file))
            .args(flag.map(|name| format!("--{name}=1m")))
            .envs(environment.map(|name| (variable(name), "2m")));
        let ran = Ran::from(&mut command);
        assert_eq!(ran.setting(name), expected);
        assert_eq!(ran.stderr.lines().count(), 1, "{}", ran.stderr);
        assert!(ran.stderr.contains(new), "{}", ran.stderr);
    }
    world
        .config(&["--memory=25h"], &[])
        .refusal_names(&["--memory", "24h"]);
}

#[test]
fn a_value_of_the_wrong_toml_type_is_refused_with_its_line() {
    let world = World::new();
    for text in [
        "waiters = [1]",
        "client = 1",
        "tenants = 1",
        "tenants.clinic = 1",
        "client.endpoint = {}",
    ] {
        world.config_of_file(&format!("\n{text}")).refusal_names(&[
            "claimlock.toml",
            "line 2",
            "expected",
        ]);
    }
}

#[test]
fn the_file_of_the_flag_wins_over_the_file_of_the_environment() {
    let world = World::new();
    let one = world.write("one.toml", "token-retention = '1m'");
    let two = world.write("two.toml", "token-retention = '2m'");
    let ran = world.config(
        &["--config", path(&one)],
        &[("CLAIMLOCK_CONFIG", path(&two))],
    );
    assert_eq!(ran.setting("token-retention"), is("1m", "file"));
}

#[test]
fn an_empty_variable_counts_as_not_set() {
    let world = World::new();
    let file = world.write("claimlock.toml", "token-retention = '2m'");
    let mut variables: Vec<_> = SETTINGS.iter().map(|(name, ..)| variable(name)).collect();
    let others = WITHOUT_DEFAULT.iter();
    let others = others.filter(|name| !PROTECTING.contains(name));
    variables.extend(others.map(|name| variable(name)));
    variables.retain(|name| name != "CLAIMLOCK_STRICT");
    let mut empty: Vec<_> = variables.iter().map(|name| (name.as_str(), "")).collect();
    let ran = world.config(&["--config", path(&file)], &empty);
    assert_eq!(ran.setting("token-retention"), is("2m", "file"));
    assert_eq!(ran.setting("grpc-addr"), is("127.0.0.1:7420", "default"));

    empty.push(("CLAIMLOCK_CONFIG", ""));
    assert_eq!(
        world.config(&[], &empty).setting("token-retention"),
        is("10m", "default")
    );
}

#[test]
fn an_empty_variable_lets_nobody_in_whom_its_setting_would_keep_out() {
    let world = World::new();
    for name in PROTECTING {
        let ran = world.config(&[], &[(&variable(name), "")]);
        ran.refusal_names(&[name, "empty"]);
    }
}

#[test]
fn numbers_in_the_file_need_no_quotes() {
    let world = World::new();
    let ran = world.config_of_file("redis-connections = 0x8\nmax-response-body = 1_000");
    assert_eq!(ran.setting("redis-connections"), is("8", "file"));
    assert_eq!(ran.setting("max-response-body"), is("1000", "file"));
}

#[test]
fn an_unknown_name_in_the_file_is_refused_by_its_name_and_line() {
    let world = World::new();
    let ran = world.config_of_file("token-retention = '2m'\ngrpc-adr = '127.0.0.1:1'\n");
    ran.refusal_names(&["claimlock.toml", "line 2", "grpc-adr", "grpc-addr"]);
    for text in [
        "[redis]\nurl = 'x'",
        "config = 'other.toml'",
        "grpc_addr = '127.0.0.1:1'",
    ] {
        assert!(
            world
                .config_of_file(text)
                .refusal()
                .contains("unknown field"),
            "{text}"
        );
    }
}

#[test]
fn to_let_everybody_in_whom_other_machines_have_takes_a_word() {
    let world = World::new();
    for (address, is_open) in [
        ("0.0.0.0:7420", true),
        ("[::]:7420", true),
        ("192.0.2.1:0", true),
        ("127.8.9.1:7420", false),
        ("[::1]:7420", false),
        ("[::ffff:127.0.0.1]:7420", false),
    ] {
        let flag = format!("--grpc-addr={address}");
        let ran = world.config(&[&flag, "--insecure"], &[]);
        if !is_open {
            assert_eq!(ran.code, 0, "{address}: {}", ran.stderr);
            continue;
        }
        let refusal = ran.refusal();
        for said in [address, "--credentials-file", "--no-credentials"] {
            assert!(refusal.contains(said), "{refusal}");
        }
        for word in ["--no-credentials", "--credentials-file=c.toml"] {
            let ran = world.config(&[&flag, "--insecure", word], &[]);
            assert_eq!(ran.code, 0, "{word}: {}", ran.stderr);
        }
    }
}

#[test]
fn a_file_that_cannot_be_read_is_refused() {
    let world = World::new();
    let ran = world.config(&[], &[("CLAIMLOCK_CONFIG", "/nowhere/claimlock.toml")]);
    let refusal = ran.refusal();
    assert!(refusal.contains("CLAIMLOCK_CONFIG"), "{refusal}");
    assert!(refusal.contains("/nowhere/claimlock.toml"), "{refusal}");
}

#[test]
fn a_wrong_value_is_refused_with_its_name_and_source() {
    let world = World::new();
    for (name, wrong) in [
        ("grpc-addr", "example.com:7420"),
        ("http-addr", "7421"),
        ("tls-client-auth", "perhaps"),
        ("insecure", "perhaps"),
        ("redis-url", "http://localhost"),
        ("redis-url-file", "/nowhere/url"),
        ("redis-password-file", "/nowhere/password"),
        ("redis-ca-file", "/nowhere/ca.pem"),
        ("redis-cert-file", "/nowhere/tls.pem"),
        ("redis-key-file", "/nowhere/tls.key"),
        ("redis-sentinel-password-file", "/nowhere/password"),
        ("redis-replica-acks", "256"),
        ("redis-connections", "65"),
        ("redis-calls-at-once", "0"),
        ("store-timeout", "9ms"),
        ("embedded-fsync", "no"),
        ("ledger-url", "redis://localhost"),
        ("ledger-url-file", "/nowhere/url"),
        ("ledger-password-file", "/nowhere/password"),
        ("ledger-connections", "501"),
        ("ledger-timeout", "99ms"),
        ("no-migrate", "perhaps"),
        ("no-credentials", "perhaps"),
        ("max-retention", "11y"),
        ("token-retention", "25h"),
        ("max-response-body", "65MiB"),
        ("max-response-headers", "2MiB"),
        ("drain-delay", "1"),
        ("drain-grace", "2h"),
        ("max-connections", "9"),
        ("request-memory", "1MiB"),
        ("max-connection-age", "999ms"),
        ("max-stream-duration", "999ms"),
        ("calls-per-second", "1000001"),
        ("calls-burst", "all"),
        ("calls-in-flight", "-1"),
        ("waiters", "1000001"),
        ("keep-alive-leases", "10000001"),
        ("streams-per-connection", "1001"),
        ("max-lease", "29s"),
        ("max-wait", "61m"),
        ("log-format", "xml"),
        ("log-level", "inf0"),
    ] {
        let ran = world.config(&[&format!("--{name}={wrong}")], &[]);
        ran.refusal_names(&[&format!("--{name}")]);

        let ran = world.config(&[], &[(&variable(name), wrong)]);
        ran.refusal_names(&[name, &variable(name)]);

        let ran = world.config_of_file(&format!("{name} = '{wrong}'"));
        ran.refusal_names(&[name, "claimlock.toml"]);
    }
}

#[test]
fn an_empty_value_that_is_no_variable_is_refused() {
    let world = World::new();
    for name in [
        "redis-url",
        "data-dir",
        "ledger-password",
        "token-retention",
    ] {
        let ran = world.config(&[&format!("--{name}=")], &[]);
        ran.refusal_names(&[name, "empty"]);
        let ran = world.config_of_file(&format!("{name} = ''"));
        ran.refusal_names(&[name, "empty"]);
    }
}

#[test]
fn settings_that_do_not_go_together_are_refused() {
    let world = World::new();
    let ran = world.config(&["--drain-delay=11s"], &[]);
    ran.refusal_names(&["--drain-delay", "11s", "drain-grace", "10s", "default"]);
    let ran = world.config(&["--drain-delay=10s"], &[]);
    assert_eq!(ran.setting("drain-delay"), is("10s", "flag"));

    let ran = world.config(&["--http-addr=127.0.0.1:7420"], &[]);
    ran.refusal_names(&["grpc-addr", "--http-addr"]);
}

#[test]
fn what_config_prints_gives_the_same_as_a_file() {
    let world = World::new();
    let secret = world.write("u\"r'l\\", "redis://user:secret@localhost");
    let mut flags: Vec<_> = SETTINGS
        .iter()
        .map(|(name, _, other)| format!("--{name}={other}"))
        .collect();
    flags.push("--data-dir=a \"quoted\" \\ # folder".to_owned());
    // Strict mode rejects an fsync policy for the embedded store together with a Redis URL.
    flags.retain(|flag| flag != "--strict=true");
    for url in [
        format!("--redis-url=redis://user:{SECRET}@localhost"),
        format!("--redis-url-file={}", path(&secret)),
    ] {
        let mut flags: Vec<_> = flags.iter().map(String::as_str).collect();
        flags.push(&url);
        for flags in [&flags[..], &[]] {
            let first = world.config(flags, &[]);
            assert_eq!(first.code, 0, "{}", first.stderr);
            let again = world.config_of_file(&first.stdout);
            assert_eq!(again.code, 0, "{}", again.stderr);
            assert_eq!(again.without_sources(), first.without_sources());
        }
    }
}

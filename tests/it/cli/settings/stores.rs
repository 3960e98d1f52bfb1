//! The settings for Redis, the lock quorum and the ledger.

use super::*;

#[test]
fn redis_certificates_require_tls() {
    let home = Home(crate::support::certificates::certificates());
    let (url, ca) = ("--redis-url=rediss://localhost", "--redis-ca-file=ca.pem");
    let (cert, key) = (
        "--redis-cert-file=client.pem",
        "--redis-key-file=client.key",
    );
    let output = home.config(&[url, ca, cert, key].join(" "));
    output.assert_setting("redis-ca-file", "ca.pem", "flag");
    output.assert_setting("redis-cert-file", "client.pem", "flag");
    output.assert_setting("redis-key-file", "client.key", "flag");
    #[rustfmt::skip]
    let cases = [
        (["", ca], ["--redis-ca-file", "rediss://"]),
        (["--redis-url=redis://localhost", ca], ["--redis-ca-file", "rediss://"]),
        ([cert, key], ["--redis-cert-file", "rediss://"]),
        ([url, cert], ["redis-cert-file", "redis-key-file"]),
        ([url, key], ["redis-cert-file", "redis-key-file"]),
        ([url, "--redis-ca-file=client.key"], ["client.key", "PEM"]),
        ([url, "--redis-key-file=ca.pem"], ["ca.pem", "PEM"]),
    ];
    for (flags, message) in cases {
        home.config(&flags.join(" ")).assert_rejected(&message);
    }
}

#[test]
fn replication_requires_a_matching_url() {
    let home = Home::new();
    let password = format!("--redis-sentinel-password={SECRET}");
    let (user, acks) = ("--redis-sentinel-user=watcher", "--redis-replica-acks=2");
    let url = format!("--redis-url=redis+sentinel://u:{SECRET}@a:1,b:2/name");
    let output = home.config(&format!("{url} {user} {password} {acks}"));
    output.assert_setting("redis-replica-acks", "2", "flag");
    output.assert_setting("redis-sentinel-user", "watcher", "flag");
    assert_eq!(home.config("--redis-replica-acks=0").code, 0);

    let plain = format!("--redis-url=redis://localhost {password}");
    for (flags, message) in [
        (acks, ["--redis-replica-acks", "embedded"]),
        (user, ["--redis-sentinel-user", "redis+sentinel://"]),
        (&plain, ["--redis-sentinel-password", "redis+sentinel://"]),
    ] {
        home.config(flags).assert_rejected(&message);
    }
}

#[test]
fn lock_quorum_members() {
    let home = Home::new();
    let urls = ["a", "b", "c"].map(|host| format!("redis://:{SECRET}@{host}"));
    let flags = urls.clone().map(|url| format!("--lock-quorum-url={url}"));
    home.write("members", &format!("\u{feff}{}\r\n", urls.join("\r\n")));
    for output in [
        home.config(&flags.join(" ")),
        home.set("environment", "lock-quorum-url", &urls.join(", ")),
        home.config_file(&format!("lock-quorum-url = {urls:?}")),
        home.config("--lock-quorum-url-file members"),
    ] {
        let redacted = "redis://:***@a,redis://:***@b,redis://:***@c";
        assert_contains(&output.stdout, &[redacted]);
    }
    for (members, message) in [
        ("redis://a,redis://b", "needs 3, 5 or 7 URLs, but has 2"),
        ("redis://a,redis://b,redis://A:6379/1", "3 names the same"),
        ("redis://a,b:6379,redis://c", "URL 2 has no scheme"),
        ("redis+cluster://a,redis://b,redis://c", "one primary"),
        (&format!("redis://:x,{SECRET}@a"), "encode a comma"),
    ] {
        let output = home.set("environment", "lock-quorum-url", members);
        output.assert_rejected(&["CLAIMLOCK_LOCK_QUORUM_URL", message]);
    }
    let output = home.config("--lock-quorum-max-lease=5s");
    output.assert_rejected(&["requires lock-quorum-url"]);
}

#[test]
fn pg_variables_only_complete_a_ledger_url() {
    let home = Home::new();
    let config = || {
        let mut command = home.command("config");
        command.envs([("PGHOST", "h"), ("PGPORT", "1"), ("PGSSLMODE", "")]);
        command.env("PGPASSWORD", SECRET);
        command
    };
    let output = run(config().env("PGREQUIREAUTH", "md5"));
    assert_contains(output.comment("ledger-url"), &["no ledger"]);
    assert_eq!(output.stderr, "");
    let flag = ["--ledger-url", LEDGER_URL];
    let output = run(config().env("PGREQUIREAUTH", "md5").args(flag));
    output.assert_rejected(&["PGREQUIREAUTH", "require_auth"]);

    for (url, used, warns) in [
        (LEDGER_URL, "PGPORT, PGPASSWORD ", true),
        ("host=h port=2", "PGPASSWORD ", false),
        ("postgres://", "PGHOST, PGPORT, PGPASSWORD ", false),
    ] {
        let output = run(config().args(["--ledger-url", url]));
        let comment = output.comment("variables that complete ledger-url");
        assert!(comment.starts_with(used), "{url}: {comment}");
        assert_eq!(output.stderr.contains("PGPORT"), warns, "{output:?}");
    }
}

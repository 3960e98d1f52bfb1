//! Who the service is to Redis, and whom it takes for Redis.

use super::{Ran, SECRET, World, is, path};
use crate::support::certificates::certificates;

#[test]
fn the_password_of_redis_is_not_printed_wherever_it_comes_from() {
    let world = World::new();
    for ran in [
        world.config(&["--redis-password", SECRET], &[]),
        world.config(&[], &[("CLAIMLOCK_REDIS_PASSWORD", SECRET)]),
        world.config_of_file(&format!("redis-password = '{SECRET}'")),
    ] {
        assert!(!ran.comment("redis-password").ends_with("# from default"));
        assert_eq!(ran.code, 0);
        ran.shows_no_secret();
    }
    let file = world.write("password", &format!("{SECRET}\n"));
    let ran = world.config(&["--redis-password-file", path(&file)], &[]);
    assert_eq!(ran.setting("redis-password-file"), is(path(&file), "flag"));
    ran.shows_no_secret();
    let both = [("CLAIMLOCK_REDIS_PASSWORD", SECRET)];
    let ran = world.config(&["--redis-password-file", path(&file)], &both);
    ran.refusal_names(&["CLAIMLOCK_REDIS_PASSWORD", "--redis-password-file"]);
    ran.shows_no_secret();

    let mut help = world.claimlock("serve");
    let ran = Ran::from(help.arg("--help").env("CLAIMLOCK_REDIS_PASSWORD", SECRET));
    ran.shows_no_secret();
}

#[test]
fn certificates_are_taken_for_a_redis_that_is_reached_by_tls_alone() {
    let world = World::new();
    let certificates = certificates();
    let [ca, certificate, key] = ["ca.pem", "client.pem", "client.key"]
        .map(|name| certificates.path().join(name).display().to_string());
    let url = "--redis-url=rediss://localhost";
    let authority = format!("--redis-ca-file={ca}");
    let identity = [
        format!("--redis-cert-file={certificate}"),
        format!("--redis-key-file={key}"),
    ];
    let ran = world.config(&[url, &authority, &identity[0], &identity[1]], &[]);
    assert_eq!(ran.setting("redis-ca-file"), is(&ca, "flag"));
    assert_eq!(ran.setting("redis-cert-file"), is(&certificate, "flag"));
    assert_eq!(ran.setting("redis-key-file"), is(&key, "flag"));

    for (flags, names) in [
        (&[&*authority][..], ["--redis-ca-file", "rediss://"]),
        (
            &["--redis-url=redis://localhost", &authority],
            ["--redis-ca-file", "rediss://"],
        ),
        (
            &[&identity[0], &identity[1]],
            ["--redis-cert-file", "rediss://"],
        ),
        (&[url, &identity[0]], ["redis-cert-file", "redis-key-file"]),
        (&[url, &identity[1]], ["redis-cert-file", "redis-key-file"]),
        (
            &[url, &format!("--redis-ca-file={key}")],
            ["client.key", "PEM"],
        ),
        (&[url, &format!("--redis-key-file={ca}")], ["ca.pem", "PEM"]),
    ] {
        world.config(flags, &[]).refusal_names(&names);
    }
}

#[test]
fn replication_settings_require_a_matching_url() {
    let world = World::new();
    let password = format!("--redis-sentinel-password={SECRET}");
    let (user, acks) = ("--redis-sentinel-user=watcher", "--redis-replica-acks=2");
    let url = format!("--redis-url=redis+sentinel://u:{SECRET}@a:1,b:2/name");
    let ran = world.config(&[&url, user, &password, acks], &[]);
    assert_eq!(ran.setting("redis-replica-acks"), is("2", "flag"));
    assert_eq!(ran.setting("redis-sentinel-user"), is("watcher", "flag"));
    ran.shows_no_secret();
    assert_eq!(world.config(&["--redis-replica-acks=0"], &[]).code, 0);

    let plain = "--redis-url=redis://localhost";
    for (flags, names) in [
        (&[acks][..], ["--redis-replica-acks", "embedded"]),
        (&[user], ["--redis-sentinel-user", "redis+sentinel://"]),
        (
            &[plain, &password],
            ["--redis-sentinel-password", "redis+sentinel://"],
        ),
    ] {
        let ran = world.config(flags, &[]);
        ran.refusal_names(&names);
        ran.shows_no_secret();
    }
}

#[test]
fn the_members_of_a_lock_quorum_come_from_any_source() {
    let world = World::new();
    let urls = ["a", "b", "c"].map(|host| format!("redis://:{SECRET}@{host}"));
    let flags = urls.clone().map(|url| format!("--lock-quorum-url={url}"));
    let file = world.write("members", &format!("\u{feff}{}\r\n", urls.join("\r\n")));
    for ran in [
        world.config(&flags.each_ref().map(String::as_str), &[]),
        world.config(&[], &[("CLAIMLOCK_LOCK_QUORUM_URL", &urls.join(", "))]),
        world.config_of_file(&format!("lock-quorum-url = {urls:?}")),
        world.config(&["--lock-quorum-url-file", path(&file)], &[]),
    ] {
        let shown = "redis://:***@a,redis://:***@b,redis://:***@c";
        assert!(ran.stdout.contains(shown), "{}", ran.stdout);
        ran.shows_no_secret();
    }
    for (members, problem) in [
        ("", "is empty"),
        ("redis://a,redis://b", "needs 3, 5 or 7 URLs, but has 2"),
        (
            "redis://a,redis://b,redis://A:6379/1",
            "URL 3 names the same",
        ),
        ("redis://a,b:6379,redis://c", "URL 2 has no scheme"),
        ("redis+cluster://a,redis://b,redis://c", "one primary"),
        (&format!("redis://:x,{SECRET}@a"), "encode a comma"),
    ] {
        let ran = world.config(&[], &[("CLAIMLOCK_LOCK_QUORUM_URL", members)]);
        ran.refusal_names(&["CLAIMLOCK_LOCK_QUORUM_URL", problem]);
        ran.shows_no_secret();
    }
    let ran = world.config(&["--lock-quorum-max-lease=5s"], &[]);
    ran.refusal_names(&["requires lock-quorum-url"]);
}

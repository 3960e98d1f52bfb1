//! `claimlock locks`.

use super::*;
use crate::support::filling::acquire_all;

#[tokio::test]
async fn list() {
    let (f, sh) = setup().await;
    let empty = sh.fails(0, "locks ls", &[]).await;
    assert_eq!(empty.stderr.lines().count(), 1, "{empty:?}");

    let shared = ["b", "c", "d"].map(|name| share("shared", name, 0));
    for mut request in shared.into_iter().chain([acquire("excl", "a")]) {
        request.lease = millis(3_600_000);
        f.call(request).await.acquired();
    }
    let mut lingering = acquire("lingers", "e");
    lingering.hold_at_least = millis(3_600_000);
    f.call(lingering).await.acquired();
    f.call(release("lingers", "e")).await.released();

    let table = sh.stdout(0, "locks ls").await;
    let header = "RESOURCE|TENANT|MODE|WAITING|LEASE|HELD FOR|FREE IN|HOLDER";
    assert_rows(&table, &[header, "lingers|default|-|0|-|-|59m|-"]);
    for (start, end) in [
        ("excl|default|exclusive|0|59m|", "|59m+|holder a"),
        ("shared|default|shared|0|", "and 2 more"),
    ] {
        let is_match = |row: &String| row.starts_with(start) && row.ends_with(end);
        assert!(rows(&table).iter().any(is_match), "{table}");
    }
    for (flags, expected) in [
        ("--tenant other", ""),
        ("--all-tenants --tenant other", "excl lingers shared"),
    ] {
        let names = listed(&sh, &format!("locks ls {flags}"), "resource").await;
        assert_eq!(names.join(" "), expected, "{flags}");
    }
}

#[tokio::test]
async fn hashed_name_matches_only_in_full() {
    let (f, sh) = setup().await;
    let hash = claimlock_client::internal::resource_name("digest:Zoë");
    for name in [&hash, "digest:Bob", "other"] {
        f.call(acquire(name, "a")).await.acquired();
    }
    let partial = sh.exits(0, "locks ls --prefix digest: -o json").await;
    assert_eq!(partial.json()["resource"], "digest:Bob");
    assert_contains(&partial.stderr, &["matches only in full"]);
    for command in ["locks ls --prefix", "locks get"] {
        let table = sh.exits(0, &format!("{command} digest:Zoë")).await.stdout;
        assert_contains(&table, &[&format!("{hash} (digest:Zoë)"), "s+"]);
    }
    let release = "locks release digest:Zoë --reason test --yes";
    sh.exits(0, release).await;
    sh.fails(66, release, &["digest:Zoë"]).await;
}

#[tokio::test]
async fn list_pagination() {
    let (f, sh) = setup().await;
    let names: Vec<_> = (0..612).map(|n| format!("lock-{n:04}")).collect();
    acquire_all(&f.client(), names.iter().cloned()).await;
    assert_eq!(listed(&sh, "locks ls", "resource").await, names);
}

#[tokio::test]
async fn get_prints_every_holder() {
    let (f, sh) = setup().await;
    let first = f.call(share("r", "a", 0)).await.acquired().fencing_token;
    let mut request = share("r", "b", 0);
    request.holder = "\u{1b}[31mb".to_owned();
    let second = f.call(request).await.acquired().fencing_token;
    let table = sh.stdout(0, "locks get r").await;
    assert_rows(&table, &[&format!("fencing token|{second}"), "holders|2"]);
    let first = format!("\n{first}  shared  ");
    assert_contains(&table, &[&first, "\\u{1b}[31mb\n"]);
    let json = sh.exits(0, "locks get r -o json").await.json();
    assert_eq!(json["holders"].as_array().unwrap().len(), 2);
    sh.fails(66, "locks get free", &["free"]).await;
}

#[tokio::test]
async fn release_one_holder_or_all() {
    let (f, sh) = setup().await;
    let first = f.call(share("r", "a", 0)).await.acquired().fencing_token;
    for name in ["b", "c"] {
        f.call(share("r", name, 0)).await.acquired();
    }
    let one = format!("locks release r --reason test --fencing-token {first}");
    assert_contains(&sh.exits(0, &one).await.stdout, &["1"]);
    assert_contains(&sh.exits(82, &one).await.stderr, &[&first.to_string()]);

    let before = f.redis.dump().await;
    sh.fails(2, "locks release r --reason x", &["--yes"]).await;
    sh.fails(2, "locks release r --yes", &["--reason"]).await;
    assert_eq!(f.redis.dump().await, before);

    let all = "locks release r --reason test --yes -o json";
    let json = sh.exits(0, all).await.json();
    assert_eq!(json["releasedHolders"], 2);
    assert_eq!(json["before"]["holders"].as_array().unwrap().len(), 2);
    sh.exits(66, "locks release r --reason test --yes").await;
}

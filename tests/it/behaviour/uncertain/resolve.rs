//! A resolution applies only to the claim that was inspected.

use super::*;
use crate::support::claim_states::{UNKNOWN, complete_manually};
use crate::support::terminal::Terminal;

/// What can happen after an operator has read an uncertain claim, and what a retry must then get.
const CHANGES: [(&str, &str); 6] = [
    ("completes", "201 charged"),
    ("renews-and-completes", "201 charged"),
    ("renews-and-stops", "uncertain"),
    ("reclaims-and-stops", "uncertain"),
    ("fails", "uncertain"),
    ("operator", "202 "),
];

async fn apply(f: &Fixture, key: &str, change: &str) {
    let renew = |lease| f.call(renew_claim(key, "a").lease(lease));
    match change {
        "completes" => holder_completes(f, key).await,
        "renews-and-completes" => {
            renew(HOUR).await.renewed();
            holder_completes(f, key).await;
        }
        "renews-and-stops" => _ = renew(BRIEF).await.renewed(),
        "reclaims-and-stops" => _ = f.call(doomed(key)).await.claimed(),
        "fails" => _ = check(f, abandon(key, "a", UNKNOWN), ABANDONED).await,
        _ => {
            let line = format!("{key} --complete --status 202 --yes");
            Cli::of(&f.service).resolve(0, &line).await;
        }
    }
    if change.ends_with("stops") {
        wait_until_uncertain(f, key).await;
    }
}

#[behaviour(claims)]
async fn refused_if_changed_since_read(f: &mut Fixture) {
    let cli = Cli::of(&f.service);
    // The number of targets is odd, so each is tried with both actions.
    let mut actions = ["--forget", "--complete --status 500"].iter().cycle();
    for (key, expected) in CHANGES {
        make_uncertain(f, key).await;
        let read = cli.get(key).await;
        cli.write("read.json", &read);
        apply(f, key, key).await;
        if key == "fails" {
            let time =
                |claim: &Value| humantime::parse_rfc3339(claim["leaseEndedAt"].as_str()?).ok();
            assert!(time(&cli.get(key).await).unwrap() > time(&read).unwrap());
        }
        let field = |name: &str| read[name].as_str().unwrap();
        for target in [
            format!("{key} --fencing-token {}", field("fencingToken")),
            format!("{key} --etag {}", field("etag")),
            format!("{key} --etag {} --overwrite", field("etag")),
            "--from read.json --yes".to_owned(),
            "--from read.json --dry-run".to_owned(),
        ] {
            let action = actions.next().unwrap();
            cli.resolve(82, &format!("{target} {action}")).await;
        }
        cli.resolve(82, &format!("{key} --yes --forget")).await;
        assert_eq!(retry(f, key).await, expected, "{key}");
    }
}

#[behaviour(claims)]
async fn repeated_forget_keeps_the_retry(f: &mut Fixture) {
    let cli = Cli::of(&f.service);
    make_uncertain(f, "k").await;
    cli.resolve(0, "k --forget --yes").await;
    f.call(claim("k", "retry")).await.claimed();
    f.call(complete("k", "retry", b"done")).await;
    cli.resolve(82, "k --forget --yes").await;
    f.call(claim("k", "duplicate")).await.replay();
    cli.resolve(0, "k --forget --yes --overwrite").await;
}

#[behaviour(claims)]
async fn refused_if_changed_during_prompt(f: &mut Fixture) {
    let home = tempfile::tempdir().unwrap();
    let wait_for = async |terminal: &Terminal, text: &str| {
        eventually(text, async || terminal.output().0.find(text)).await;
    };
    for (key, expected) in CHANGES {
        make_uncertain(f, key).await;
        let mut terminal = Terminal::open(home.path(), key, f.service.grpc).await;
        // The terminal's own end marker follows each line, so it must not reach the prompt.
        let script = format!("{FILE} claims resolve {key} --forget --reason r; echo \"exit $?\"; ");
        terminal.type_lines(&script).await;
        wait_for(&terminal, "[y/N]").await;
        apply(f, key, key).await;
        terminal.type_lines("y\n").await;
        wait_for(&terminal, "exit 82").await;
        assert_eq!(retry(f, key).await, expected, "{key}");
    }
}

#[behaviour(claims)]
async fn completed_claim_can_be_corrected(f: &mut Fixture) {
    #[rustfmt::skip]
    const CASES: [(&str, &str, &str); 7] = [
        ("in time",   "--forget --fencing-token TOKEN",                "claimed"),
        ("in time",   "--complete --status 200 --fencing-token TOKEN", "200 "),
        ("completes", "--erase-response --fencing-token TOKEN",        "0 "),
        ("completes", "--forget --fencing-token TOKEN --overwrite",    "claimed"),
        ("completes", "--forget --yes --overwrite",                    "claimed"),
        ("completes", "--forget --etag ETAG",                          "claimed"),
        ("operator",  "--complete --status 200 --yes",                 "200 "),
    ];
    let cli = Cli::of(&f.service);
    for (number, (history, flags, expected)) in CASES.into_iter().enumerate() {
        let key = &format!("key-{number}");
        if history == "in time" {
            grant(f, doomed(key).lease(HOUR)).await;
            apply(f, key, "renews-and-completes").await;
        } else {
            make_uncertain(f, key).await;
            apply(f, key, history).await;
        }
        let read = cli.get(key).await;
        let flags = flags.replace("TOKEN", read["fencingToken"].as_str().unwrap());
        let flags = flags.replace("ETAG", read["etag"].as_str().unwrap());
        cli.resolve(0, &format!("{key} {flags}")).await;
        assert_eq!(retry(f, key).await, expected, "{history}: {flags}");
    }
}

/// The released ResolveClaim RPC compares only the fencing token.
#[behaviour(claims)]
async fn resolve_claim_ignores_etag(f: &mut Fixture) {
    make_uncertain(f, "k").await;
    let fence = f.get_claim("k").await.unwrap().fencing_token;
    holder_completes(f, "k").await;
    assert!(f.resolve("k", fence, complete_manually()).await.resolved);
}

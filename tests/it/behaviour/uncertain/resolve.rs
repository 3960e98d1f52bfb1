//! A resolution applies only to the claim that was inspected.

use super::*;
use crate::support::answers::abandoned;
use crate::support::calls::resolve_claim;
use crate::support::program::FILE;
use crate::support::requests::abandon;
use crate::support::terminal::Terminal;
use claimlock::rpc::proto::AbandonEffect;

/// What can happen after an operator has read an uncertain claim, and what a retry must then get.
const CHANGES: [(&str, &str); 6] = [
    ("completes", "201 charged"),
    ("renews-and-completes", "201 charged"),
    ("renews-and-stops", "uncertain"),
    ("reclaims-and-stops", "uncertain"),
    ("fails", "uncertain"),
    ("operator", "202 "),
];

async fn change(desk: &Desk, key: &str, change: &str) {
    let mut client = desk.service.coordination().await;
    match change {
        "completes" => holder_completes(desk, key).await,
        "renews-and-completes" => {
            holder_renews(desk, key, false).await;
            holder_completes(desk, key).await;
        }
        "renews-and-stops" => holder_renews(desk, key, true).await,
        "reclaims-and-stops" => drop(claimed(client.claim(doomed(key)).await)),
        "fails" => drop(abandoned(
            client
                .abandon(abandon(key, HOLDER, AbandonEffect::Unknown))
                .await,
        )),
        _ => drop(
            claims(
                desk,
                0,
                &format!("resolve {key} --complete --status 202 --yes --reason r"),
            )
            .await,
        ),
    }
    if change.ends_with("stops") {
        read_ended(desk, key).await;
    }
}

#[tokio::test]
async fn a_changed_claim_is_left_alone() {
    let desk = start(settings()).await;
    for (key, expected) in CHANGES {
        let read = make_uncertain(&desk, key).await;
        std::fs::write(desk.shell.path("read.json"), read.to_string()).unwrap();
        change(&desk, key, key).await;
        if key == "fails" {
            let ended = |claim: &Value| {
                let time = claim["leaseEndedAt"].as_str().unwrap();
                humantime::parse_rfc3339(time).unwrap()
            };
            assert!(ended(&read_ended(&desk, key).await) > ended(&read));
        }
        let field = |name: &str| read[name].as_str().unwrap();
        for action in ["--forget", "--complete --status 500"] {
            for target in [
                format!("{key} --fencing-token {}", field("fencingToken")),
                format!("{key} --etag {}", field("etag")),
                format!("{key} --etag {} --overwrite", field("etag")),
                "--from read.json --yes".to_owned(),
                "--from read.json --dry-run".to_owned(),
            ] {
                claims(&desk, 82, &format!("resolve {target} {action} --reason r")).await;
            }
        }
        claims(
            &desk,
            82,
            &format!("resolve {key} --yes --forget --reason r"),
        )
        .await;
        assert_eq!(retry(&desk, key).await, expected, "{key}");
    }
}

#[tokio::test]
async fn a_claim_that_changes_during_the_prompt_is_left_alone() {
    let desk = start(settings()).await;
    for (key, expected) in CHANGES {
        make_uncertain(&desk, key).await;
        let mut terminal = Terminal::open(&desk.shell.path(""), key, desk.service.grpc).await;
        // The terminal's own end marker follows each line, so it must not reach the prompt.
        let script = format!("{FILE} claims resolve {key} --forget --reason r; echo \"exit $?\"; ");
        terminal.types(&script).await;
        let shows = async |terminal: &Terminal, text: &str| {
            eventually(text, async || {
                terminal.shown().0.contains(text).then_some(())
            })
            .await;
        };
        shows(&terminal, "[y/N]").await;
        change(&desk, key, key).await;
        terminal.types("y\n").await;
        shows(&terminal, "exit 82").await;
        assert_eq!(retry(&desk, key).await, expected, "{key}");
    }
}

#[tokio::test]
async fn a_completed_claim_can_be_corrected() {
    let desk = start(settings()).await;
    for (number, (history, flags, expected)) in [
        ("in time", "--forget --fencing-token TOKEN", "claimed"),
        (
            "in time",
            "--complete --status 200 --fencing-token TOKEN",
            "200 ",
        ),
        ("completes", "--erase-response --fencing-token TOKEN", "0 "),
        (
            "completes",
            "--forget --fencing-token TOKEN --overwrite",
            "claimed",
        ),
        ("completes", "--forget --yes --overwrite", "claimed"),
        ("completes", "--forget --etag ETAG", "claimed"),
        ("operator", "--complete --status 200 --yes", "200 "),
    ]
    .into_iter()
    .enumerate()
    {
        let key = &format!("key-{number}");
        if history == "in time" {
            let request = ClaimRequest {
                lease: proto_duration(HOUR),
                ..doomed(key)
            };
            claimed(desk.service.coordination().await.claim(request).await);
            holder_renews(&desk, key, false).await;
            holder_completes(&desk, key).await;
        } else {
            make_uncertain(&desk, key).await;
            change(&desk, key, history).await;
        }
        let read = claims(&desk, 0, &format!("get {key} -o json")).await.json();
        let flags = flags.replace("TOKEN", read["fencingToken"].as_str().unwrap());
        let flags = flags.replace("ETAG", read["etag"].as_str().unwrap());
        claims(&desk, 0, &format!("resolve {key} {flags} --reason r")).await;
        assert_eq!(retry(&desk, key).await, expected, "{history}: {flags}");
    }
}

#[tokio::test]
async fn resolve_claim_still_compares_only_the_fencing_token() {
    let desk = start(settings()).await;
    let read = make_uncertain(&desk, "k").await;
    holder_completes(&desk, "k").await;
    let request = resolve_claim("k", read["fencingToken"].as_str().unwrap().parse().unwrap());
    let response = desk.service.admin().await.resolve_claim(request).await;
    assert!(response.unwrap().into_inner().resolved);
}

//! Redis as a copy of what a ledger decides: what of it is final, and that nothing older replaces what is newer.

use super::*;
use crate::support::stream::Heard;
use std::time::Duration;

/// What the ledger says of a key: in flight for a minute by token "a", in version 7.
#[derive(Clone, Debug)]
struct Row {
    ledger: i64,
    said_ago: i64,
    version: i64,
    epoch: i64,
    state: i64,
    token: &'static str,
    fence: i64,
    policy: i64,
    lease_left: i64,
    ended_ago: &'static str,
    expires_left: i64,
    fingerprint: &'static str,
    laxer_before: bool,
    /// 0 without, 1 with it, 2 with one that is not at hand.
    has_response: i64,
    response: &'static str,
    response_left: i64,
    digest: &'static str,
    spent: &'static [(&'static str, &'static str, i64)],
    /// Who is told of the end, which stream asked.
    waits: &'static str,
    owner: &'static str,
}

const MINUTE: i64 = 60_000_000;
/// On a clock that is far from Redis's.
const LEDGERS_NOW: i64 = 1_000_000_000_000;
const LEDGER: i64 = (1 << 53) - 1;
const IN_FLIGHT: i64 = 1;
const COMPLETED: i64 = 2;
const ABANDONED: i64 = 4;

impl Row {
    fn in_flight(version: i64) -> Self {
        Self {
            ledger: LEDGER,
            said_ago: 0,
            version,
            epoch: 3,
            state: IN_FLIGHT,
            token: "a",
            fence: 41,
            policy: 1,
            lease_left: MINUTE,
            ended_ago: "",
            expires_left: 60 * MINUTE,
            fingerprint: "print",
            laxer_before: false,
            has_response: 0,
            response: "",
            response_left: 0,
            digest: "",
            spent: &[],
            waits: "",
            owner: "",
        }
    }

    fn completed(version: i64, response: &'static str) -> Self {
        Self {
            state: COMPLETED,
            ended_ago: "0",
            has_response: 1,
            response,
            response_left: 60 * MINUTE,
            digest: response,
            ..Self::in_flight(version)
        }
    }

    /// Said so long ago, by Redis's clock.
    fn arguments(&self, now: i64) -> Vec<String> {
        let numbers = |numbers: &[i64]| numbers.iter().map(i64::to_string).collect::<Vec<_>>();
        let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        let mut all = texts(&[self.waits, self.owner, "5"]);
        all.extend(numbers(&[
            now - self.said_ago,
            self.version,
            self.epoch,
            self.state,
        ]));
        all.extend(texts(&[self.token]));
        all.extend(numbers(&[
            self.fence,
            self.fence,
            1,
            self.policy,
            60_000,
            HOUR,
        ]));
        all.extend(numbers(&[self.lease_left, 1_000_000, 0]));
        all.extend(texts(&[self.ended_ago]));
        all.extend(numbers(&[self.expires_left, self.expires_left]));
        all.extend(texts(&[
            self.fingerprint,
            "operation",
            "holder",
            "0",
            "checkpoint",
            "0",
        ]));
        all.extend(numbers(&[i64::from(self.laxer_before)]));
        all.extend(texts(&["", "trace", self.digest]));
        all.extend(numbers(&[self.has_response]));
        all.extend(texts(&[self.response]));
        all.extend(numbers(&[
            self.response_left,
            201,
            6,
            LEDGERS_NOW,
            self.ledger,
        ]));
        for (token, reason, class) in self.spent {
            let (left, class) = (MINUTE.to_string(), class.to_string());
            all.extend(texts(&[token, reason, &left, &class, ""]));
        }
        all
    }
}

async fn mirrored(scripts: &mut Scripts, row: &Row) -> String {
    let looked = scripts.run("peek_claim", "k", &peek("", 1, 0, &[])).await;
    let arguments = row.arguments(looked.now);
    scripts.run("mirror_claim", "k", &arguments).await.kind
}

/// By a token, with a policy and the fingerprints that it may be stored as, as of an epoch.
fn peek(token: &str, policy: i64, epoch: i64, fingerprints: &[&str]) -> Vec<String> {
    let (policy, epoch) = (policy.to_string(), epoch.to_string());
    let mut all = arguments([token, &policy, "", &epoch, &LEDGER.to_string()]);
    all.extend(fingerprints.iter().map(ToString::to_string));
    all
}

async fn peeked(scripts: &mut Scripts, token: &str) -> Vec<String> {
    let reply = scripts
        .run("peek_claim", "k", &peek(token, 1, 3, &["print"]))
        .await;
    reply.row().into_iter().map(str::to_owned).collect()
}

#[tokio::test]
async fn peek_claim_returns_all_that_its_header_documents() {
    let mut scripts = claim_scripts().await;
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
    assert_eq!(mirrored(&mut scripts, &Row::in_flight(7)).await, "mirrored");
    // People are told the ledger's time, whichever of the two answers.
    let in_flight = peeked(&mut scripts, "b").await;
    assert_eq!(in_flight[0], "in_flight");
    assert_eq!(in_flight[3], (LEDGERS_NOW - 1_000_000).to_string());
    assert_eq!(
        mirrored(&mut scripts, &Row::completed(8, "result")).await,
        "mirrored"
    );
    let replay = peeked(&mut scripts, "b").await;
    assert_eq!(replay[..3], ["replay", "1", "result"]);
    assert_eq!(replay[3], LEDGERS_NOW.to_string());
    let late = scripts
        .run_late("peek_claim", "k", &peek("b", 1, 3, &["print"]))
        .await;
    assert_eq!(late.row(), ["late"]);
    scripts.redis.lose_data().await;
    granted(&mut scripts, "k", Claim::by("a")).await;
    assert_eq!(peeked(&mut scripts, "b").await, ["unledgered"]);
    scripts.assert_header_was_seen("peek_claim");
}

#[tokio::test]
async fn whatever_may_have_changed_in_the_ledger_is_asked_there() {
    let mut scripts = claim_scripts().await;
    let spent: &[_] = &[("spent-before", "RELEASED", 0)];
    let live = Row {
        spent,
        ..Row::in_flight(7)
    };
    mirrored(&mut scripts, &live).await;
    let mut asked = async |what: &str, arguments: Vec<String>| {
        let reply = scripts.run("peek_claim", "k", &arguments).await;
        assert_eq!(reply.row(), ["ask"], "{what}");
    };
    asked("its own token", peek("a", 1, 3, &["print"])).await;
    asked("a spent token", peek("spent-before", 1, 3, &["print"])).await;
    asked("another request", peek("b", 1, 3, &["other"])).await;
    asked("a stricter policy", peek("b", 2, 3, &["print"])).await;
    asked("a key forgotten since", peek("b", 1, 4, &["print"])).await;
    // Any of those that it may be stored as will do.
    let either = scripts
        .run("peek_claim", "k", &peek("b", 1, 3, &["new", "print"]))
        .await;
    assert_eq!(either.kind, "in_flight");

    scripts.redis.advance(Duration::from_secs(61));
    assert_eq!(
        peeked(&mut scripts, "b").await,
        ["ask"],
        "the lease is over"
    );

    let strict = Row {
        policy: 2,
        laxer_before: true,
        ..Row::in_flight(8)
    };
    mirrored(&mut scripts, &strict).await;
    let strict = scripts
        .run("peek_claim", "k", &peek("b", 2, 3, &["print"]))
        .await;
    assert_eq!(
        strict.row(),
        ["ask"],
        "an undo would bring back a laxer policy"
    );

    let done = Row {
        spent,
        ..Row::completed(9, "result")
    };
    mirrored(&mut scripts, &done).await;
    for token in ["a", "b", "spent-before"] {
        assert_eq!(peeked(&mut scripts, token).await[0], "replay", "{token}");
    }
    let other = scripts
        .run("peek_claim", "k", &peek("b", 1, 3, &["other"]))
        .await;
    assert_eq!(other.row(), ["ask"], "a mismatch");
    scripts.redis.advance(Duration::from_secs(3601));
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"], "it has expired");
}

#[tokio::test]
async fn a_response_that_redis_lost_or_never_had_is_asked_for() {
    let mut scripts = claim_scripts().await;
    // One with a time of its own is a key of its own, which can be evicted.
    let brief = Row {
        response_left: MINUTE,
        ..Row::completed(7, "result")
    };
    mirrored(&mut scripts, &brief).await;
    assert_eq!(
        peeked(&mut scripts, "b").await[..3],
        ["replay", "1", "result"]
    );
    assert!(scripts.redis.evict("{k}:r").await);
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
    scripts.redis.advance(Duration::from_secs(61));
    assert_eq!(
        peeked(&mut scripts, "b").await[..3],
        ["replay", "0", ""],
        "its time is over"
    );

    let not_at_hand = Row {
        has_response: 2,
        response: "",
        ..Row::completed(8, "other")
    };
    mirrored(&mut scripts, &not_at_hand).await;
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
    mirrored(&mut scripts, &Row::completed(9, "other")).await;
    let again = Row {
        version: 10,
        ..not_at_hand
    };
    mirrored(&mut scripts, &again).await;
    assert_eq!(
        peeked(&mut scripts, "b").await[..3],
        ["replay", "1", "other"],
        "the one it has"
    );
    let another = Row {
        version: 11,
        digest: "another",
        ..again
    };
    mirrored(&mut scripts, &another).await;
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"], "never another's");
}

#[tokio::test]
async fn mirror_claim_returns_all_that_its_header_documents_and_older_copies_change_nothing() {
    let mut scripts = claim_scripts().await;
    mirrored(&mut scripts, &Row::completed(8, "result")).await;
    let before = scripts.redis.redis.dump().await;
    for version in [1, 7, 8] {
        let row = Row::in_flight(version);
        assert_eq!(
            mirrored(&mut scripts, &row).await,
            "older",
            "version {version}"
        );
        assert_eq!(scripts.redis.redis.dump().await, before);
    }
    let late = scripts
        .run_late("mirror_claim", "k", &Row::in_flight(9).arguments(0))
        .await;
    assert_eq!(late.row(), ["late"]);
    let foreign = Row {
        ledger: 1,
        ..Row::in_flight(7)
    };
    assert_eq!(mirrored(&mut scripts, &foreign).await, "foreign");
    assert_eq!(scripts.redis.redis.dump().await, before);
    scripts.assert_header_was_seen("mirror_claim");

    // The same row, read after a key was forgotten, counts again.
    let forgotten = peek("b", 1, 4, &["print"]);
    assert_eq!(scripts.run("peek_claim", "k", &forgotten).await.kind, "ask");
    let row = Row {
        epoch: 4,
        ..Row::completed(8, "result")
    };
    assert_eq!(mirrored(&mut scripts, &row).await, "mirrored");
    assert_eq!(
        scripts.run("peek_claim", "k", &forgotten).await.kind,
        "replay"
    );

    // What never was in the ledger gives way.
    scripts.redis.lose_data().await;
    granted(&mut scripts, "k", Claim::by("z")).await;
    assert_eq!(mirrored(&mut scripts, &Row::in_flight(1)).await, "mirrored");
}

#[tokio::test]
async fn work_that_is_done_gives_way_to_nothing_before_the_ledger_has_heard_of_it() {
    let mut scripts = claim_scripts().await;
    granted(&mut scripts, "k", Claim::by("z")).await;
    let completed = scripts.run("complete", "k", &completion("z", "done")).await;
    assert_eq!(completed.kind, "completed");
    assert_eq!(mirrored(&mut scripts, &Row::in_flight(7)).await, "older");
    assert_eq!(peeked(&mut scripts, "b").await, ["unledgered"]);

    let forgotten = Row {
        state: 0,
        spent: &[("!forgotten", "FORCED", 2)],
        ..Row::in_flight(8)
    };
    assert_eq!(mirrored(&mut scripts, &forgotten).await, "mirrored");
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
}

#[tokio::test]
async fn a_copy_that_was_long_on_its_way_says_no_more_than_it_did_then() {
    let mut scripts = claim_scripts().await;
    scripts.redis.freeze();
    let slow = Row {
        said_ago: 61_000_000,
        ..Row::in_flight(7)
    };
    mirrored(&mut scripts, &slow).await;
    assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
    let slow = Row {
        said_ago: 59_000_000,
        ..Row::in_flight(8)
    };
    mirrored(&mut scripts, &slow).await;
    let looked = scripts
        .run("peek_claim", "k", &peek("b", 1, 3, &["print"]))
        .await;
    assert_eq!(looked.kind, "in_flight");
    assert_eq!(number(&looked, 4), 8, "unless there is a later version");
    assert!(number(&looked, 0) - looked.now <= 1_000_000, "{looked:?}");
}

#[tokio::test]
async fn those_whom_a_change_concerns_are_told_of_it() {
    let mut scripts = claim_scripts().await;
    let mut heard = Heard::by("s", &scripts).await;
    let row = Row {
        owner: "s.1",
        waits: "s",
        ..Row::in_flight(7)
    };
    mirrored(&mut scripts, &row).await;
    // A renewal beside the stream leaves the lease on it, and those who wait waiting.
    mirrored(&mut scripts, &Row::in_flight(8)).await;
    assert_eq!(heard.so_far().await, Vec::<String>::new());

    let spent: &[_] = &[("a", "TAKEN_OVER", 1), ("w", "RELEASED", 0)];
    let taken_over = Row {
        token: "b",
        spent,
        ..Row::in_flight(9)
    };
    mirrored(&mut scripts, &taken_over).await;
    let told = heard.so_far().await;
    assert!(
        told.contains(&"lost 1 {k} a TAKEN_OVER".to_owned()),
        "{told:?}"
    );
    assert!(told.contains(&"spent {k} w".to_owned()), "{told:?}");
    assert!(!told.iter().any(|one| one.starts_with("ended")), "{told:?}");

    mirrored(
        &mut scripts,
        &Row {
            token: "b",
            spent,
            ..Row::completed(10, "result")
        },
    )
    .await;
    assert_eq!(
        heard.so_far().await,
        ["ended {k}"],
        "nobody is told of what he did himself"
    );

    let owned = Row {
        owner: "s.2",
        ..Row::in_flight(11)
    };
    mirrored(&mut scripts, &owned).await;
    let forced: &[_] = &[("a", "FORCED", 1)];
    let forgotten = Row {
        state: 0,
        token: "",
        spent: forced,
        ..Row::in_flight(12)
    };
    mirrored(&mut scripts, &forgotten).await;
    assert_eq!(heard.so_far().await, ["lost 2 {k} a FORCED"]);

    mirrored(
        &mut scripts,
        &Row {
            owner: "s.3",
            ..Row::in_flight(13)
        },
    )
    .await;
    let released: &[_] = &[("a", "RELEASED", 1)];
    let given_up = Row {
        state: ABANDONED,
        token: "",
        spent: released,
        ..Row::in_flight(14)
    };
    mirrored(&mut scripts, &given_up).await;
    assert_eq!(heard.so_far().await, Vec::<String>::new());
}

#[tokio::test]
async fn a_renewal_that_is_copied_late_still_takes_the_lease_to_its_stream() {
    let mut scripts = claim_scripts().await;
    mirrored(&mut scripts, &Row::in_flight(8)).await;
    let late = Row {
        owner: "s.1",
        ..Row::in_flight(7)
    };
    assert_eq!(mirrored(&mut scripts, &late).await, "older");
    let looked = scripts
        .run("look_at_claim", "k", &arguments(["a", "s.1"]))
        .await;
    assert_eq!(looked.kind, "kept");
}

#[tokio::test]
async fn export_claim_returns_all_that_its_header_documents() {
    let mut scripts = claim_scripts().await;
    let exported = async |scripts: &mut Scripts| {
        let lost_before = arguments(["7"]);
        scripts.run("export_claim", "k", &lost_before).await
    };
    assert_eq!(exported(&mut scripts).await.row(), ["nothing"]);
    granted(&mut scripts, "k", Claim::by("a")).await;
    scripts
        .run("complete", "k", &completion("a", "result"))
        .await;
    let record = exported(&mut scripts).await;
    assert_eq!(record.kind, "record");
    assert!(record.fields[0].starts_with("[2, a, "), "{record:?}");
    assert!(record.fields[2].ends_with("201, 6, result]"), "{record:?}");
    let late = scripts
        .run_late("export_claim", "k", &arguments(["7"]))
        .await;
    assert_eq!(late.row(), ["late"]);
    scripts.assert_header_was_seen("export_claim");

    mirrored(&mut scripts, &Row::completed(7, "result")).await;
    assert_eq!(
        exported(&mut scripts).await.row(),
        ["nothing"],
        "the ledger knows"
    );
    let lost_before = arguments(["8"]);
    let lost = scripts.run("export_claim", "k", &lost_before).await;
    assert!(lost.fields[0].ends_with(", 7]"), "{lost:?}");
}

#[tokio::test]
async fn a_service_without_the_ledger_leaves_its_copies_alone() {
    let mut scripts = claim_scripts().await;
    mirrored(&mut scripts, &Row::in_flight(7)).await;
    let before = scripts.redis.redis.dump().await;
    let calls = [
        ("claim", Claim::by("b").arguments()),
        ("renew_claim", renewal("a")),
        ("complete", completion("a", "result")),
        ("abandon", abandonment("a", "NONE")),
        ("undo_claim", arguments(["a", "nonce"])),
        (
            "end_claim",
            arguments(["a", "s.1", &LARGEST_RETENTION.to_string()]),
        ),
        ("resolve_claim", resolution(41, "forget")),
    ];
    for (script, arguments) in calls {
        let error = scripts.error_of(script, "k", &arguments).await;
        assert!(error.contains("LEDGERED"), "{script}: {error}");
        assert_eq!(scripts.redis.redis.dump().await, before, "{script}");
    }
    mirrored(&mut scripts, &Row::completed(8, "result")).await;
    let replay = Claim::by("b").arguments();
    let error = scripts.error_of("claim", "k", &replay).await;
    assert!(error.contains("LEDGERED"), "{error}");
}

#[tokio::test]
async fn an_entry_of_another_or_an_unknown_ledger_is_replaced_and_never_served() {
    for (ledger, reply) in [(0, "mirrored"), (LEDGER - 2, "foreign")] {
        let mut scripts = claim_scripts().await;
        let theirs = Row {
            ledger,
            ..Row::completed(8, "theirs")
        };
        mirrored(&mut scripts, &theirs).await;
        assert_eq!(peeked(&mut scripts, "b").await, ["ask"]);
        let ours = Row::completed(8, "ours");
        assert_eq!(mirrored(&mut scripts, &ours).await, reply);
        assert_eq!(
            peeked(&mut scripts, "b").await[..3],
            ["replay", "1", "ours"]
        );
    }
}

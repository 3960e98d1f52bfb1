//! `--call` and `claims match`.

use super::*;
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::shell::assert_contains;
use axum::{Extension, Router, body::Body, routing::post};
use claimlock_client::middleware::{Claimed, IdempotencyLayer};
use claimlock_client::{Client, Policy, Settings};
use tower::ServiceExt as _;

/// The reference and the downstream key that a handler behind the middleware would send.
async fn sent_ids(settings: Settings, key: &str) -> [String; 2] {
    let handler = async |Extension(claim): Extension<Claimed>| {
        [
            ("a", claim.reference("pay").unwrap()),
            ("b", claim.downstream_key("pay")),
        ]
    };
    let client = Client::new(settings).unwrap();
    let layer = IdempotencyLayer::new(client, Policy::MarkUncertain, |_| Some("zoë".into()));
    let app = Router::new().route("/", post(handler).layer(layer));
    let request = http::Request::post("/").header("idempotency-key", key);
    let response = app
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap();
    ["a", "b"].map(|name| response.headers()[name].to_str().unwrap().to_owned())
}

#[tokio::test]
async fn ids_are_what_clients_send() {
    let file = CredentialsFile::new(&[credential("shop", &["live"], &["claim", "read"])]);
    for (server, tenant) in [(patient(), "default"), (file.settings(), "live")] {
        let f = Fixture::with(Backend::Redis, server).await;
        let (cli, token) = (Cli::of(&f.service), token_of("shop"));
        for (n, tenant) in ["", tenant].into_iter().enumerate() {
            let settings = Settings {
                endpoint: format!("http://{}", f.service.grpc),
                tenant: tenant.to_owned(),
                allow_empty_tenant: true,
                credential: Some(token.clone()),
                ..Default::default()
            };
            let [reference, downstream] = sent_ids(settings, &format!("k{n}")).await;
            let flags = format!("--key k{n} --user zoë --call pay --credential {token}");
            let listed = cli.list(&flags).await.json();
            assert_eq!(listed["reference"], reference);
            assert_eq!(listed["downstreamKeys"][n], downstream);
            let table = cli.run(0, &format!("ls {flags}")).await.stdout;
            assert_contains(&table, &[&reference, &downstream]);
        }
    }
}

#[behaviour(claims)]
async fn reconcile_input(f: &mut Fixture) {
    f.call(strict_claim("k", "a")).await.claimed();
    f.call(save("k", "a", b"ok", 1)).await;
    f.elapse(HOUR).await;
    let cli = Cli::of(&f.service);
    cli.run(79, "reconcile --call pay -- tee input").await;
    let input: Value = serde_json::from_str(&cli.0.read("input")).unwrap();
    let keys = &cli.get("k --call pay").await["downstreamKeys"];
    assert!(keys.is_array() && input["downstreamKeys"] == *keys);
    assert_eq!(input["checkpoint"], "b2s=");
}

#[behaviour(claims)]
async fn plan_completes_only_proven_payments(f: &mut Fixture) {
    let cli = Cli::of(&f.service);
    // A key, its rows in the export, and its result. Capitals stand for its IDs.
    let cases = [
        (
            "retried",
            "REFERENCE,failed REFERENCE,Paid",
            "paid-with-other-rows",
        ),
        ("unset", "UNSET,settled", "paid"),
        ("named", "NAMED,paid", "paid"),
        ("stale", "stale,paid", "paid"),
        ("twice", "UNSET,paid NAMED,paid", "paid-twice"),
        ("failed", "failed,unpaid", "no-paid-row"),
        ("absent", "ABSENT,paid 1.2E+17,paid", "missing"),
        ("scopes", "scopes,paid", "ambiguous"),
        ("tenants", "UNSET,paid", "ambiguous"),
        ("7", "7,paid", "ambiguous"),
        ("08", "08,unpaid 8,paid", "ambiguous"),
        ("quote", "quote,\"unpaid next,paid\"", "ambiguous"),
        (
            "0A1B2C3D-0000-4000-8000-00000000000F",
            "0a1b2c3d00004000800000000000000f,unpaid",
            "no-paid-row",
        ),
        ("007", "", "ambiguous"),
        ("12345678901234567", "12345678901234500,paid", "ambiguous"),
    ];
    f.call(claim("scopes", "b").scope("bob")).await.claimed();
    f.call(complete("scopes", "b", b"").scope("bob")).await;
    for key in ["tenants", "named"] {
        f.call(claim(key, "b").tenant("other")).await.claimed();
    }
    let mut export = "id,status".to_owned();
    for (key, rows, _) in cases {
        make_uncertain(f, key).await;
        let claim = cli.get(&format!("{key} --call pay")).await;
        let id = |path| claim.pointer(path).unwrap().as_str().unwrap();
        export += &format!(" {rows}")
            .replace("REFERENCE", &id("/reference").to_uppercase())
            .replace("UNSET", id("/downstreamKeys/0"))
            .replace("NAMED", id("/downstreamKeys/1"));
    }
    cli.write("export", export.replace(' ', "\n"));
    let line = "match export --column id --call pay --scope= --tenant default";
    for (flags, cause) in [
        ("", "--paid"),
        ("--paid status=ok", "settled"),
        ("--paid status=paid --paid id=failed", "--paid"),
    ] {
        cli.run(2, &format!("{line} {flags}"))
            .await
            .assert_error(2, &[cause]);
    }
    let plan = cli
        .run(
            0,
            &format!("{line} --paid status=paid --paid status=settled"),
        )
        .await;
    assert_eq!(column(&plan, "key"), ["named", "retried", "stale", "unset"]);
    let report = Vec::from_iter(plan.stderr.split_whitespace()).join(" ");
    assert_contains(&report, &["remaining steps", "1.2E+17"]);
    for (key, _, result) in cases {
        assert_contains(&report, &[&format!(" {key} - default {result} ")]);
    }

    cli.write("plan", plan.stdout);
    cli.resolve(2, "--from plan --forget --yes").await;
    cli.resolve(0, "stale --forget --yes").await;
    f.call(strict_claim("stale", "b").lease(BRIEF))
        .await
        .claimed();
    wait_until_uncertain(f, "stale").await;
    cli.resolve(82, "--from plan --complete --status 201 --yes")
        .await;
    for (key, _, result) in cases {
        let is_completed = ["paid", "paid-with-other-rows"].contains(&result) && key != "stale";
        assert_eq!(
            retry(f, key).await,
            if is_completed { "201 " } else { "uncertain" }
        );
    }
}

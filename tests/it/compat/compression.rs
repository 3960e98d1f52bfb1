//! Compressed responses, read by a server that does not compress.

use super::{Backend, LATEST, Stores, Variant, WITHOUT_QUORUM};
use crate::support::ledger::{IMPORTED, wait_for_row};
use crate::support::requests::{claim, complete, millis, response};
use crate::support::{claims::RETENTION, client_ext::ClientExt as _};
use crate::support::{eventually, postgres::Database};
use crate::support::{program::FILE, redis::claim_redis_key, responses::replay, shell::Shell};

pub(super) const FLAGS: &[&str] = &["--compress-responses", "--ledger-cache-ttl=1h"];

/// `binary` must replay them from Redis and the ledger, and import them.
pub(super) async fn check(variant: Variant, binary: &str) {
    let database = Database::empty().await;
    let has_ledger = variant.backend == Backend::Ledger;
    let mut stores = Stores::start(variant, has_ledger.then(|| database.url())).await;
    let mut reader = stores.serve(binary).await;
    let mut writer = stores.serve_with(FILE, FLAGS).await;
    let (to_reader, to_writer) = (reader.coordination().await, writer.coordination().await);
    let body = b"compressible ".repeat(5000);
    let read = async |server: &super::Program| {
        let mut request = claim("k", "b");
        request.wait = millis(30_000);
        let result = server.coordination().await.claim(request).await;
        assert_eq!(replay(result).response, Some(response(&body)));
    };
    to_writer.charge("small").await;
    to_reader.assert_replay("small").await;

    to_writer.call(claim("k", "a")).await.claimed();
    let key = claim_redis_key("k");
    let strlen = format!("STRLEN {key}");
    let size = async || stores.redis.query::<usize>(&strlen).await;
    let alone = size().await;
    tokio::join!(read(&reader), async {
        eventually("a waiter", async || (size().await > alone).then_some(())).await;
        to_writer
            .call(complete("k", "a", &body))
            .await
            .expect_completed(RETENTION);
    });
    assert!(size().await < 2000 && stores.redis.list("KEYS cl:c:*:r").await.is_empty());
    read(&reader).await;
    to_reader
        .call(complete("k", "a", &body))
        .await
        .expect_completed(RETENTION);
    let shell = Shell::new(reader.grpc);
    let info = shell.run("claims get k -o json", &[]).await.json();
    assert!(info.to_string().contains("65000"), "{info}");
    read(&writer).await;
    if has_ledger {
        // The ledger serves a response whose cache entry is corrupt.
        let entry: Vec<u8> = stores.redis.query(&format!("GET {key}")).await;
        let at = entry.windows(8).position(|w| w == b"deflated").unwrap() + 30;
        stores.redis.run(&format!("SETRANGE {key} {at} bad")).await;
        read(&writer).await;
        writer.wait_for_log("corrupt response").await;
    }

    writer.terminate().await;
    if !has_ledger {
        reader.terminate().await;
        stores.ledger_url = Some(database.url());
        reader = stores.serve(binary).await;
    }
    let sql = database.connect().await;
    wait_for_row(&sql, IMPORTED).await;
    let sealed = variant.encrypted;
    let row = format!("response_body_bytes = 65000 AND response_sealed = {sealed}");
    wait_for_row(&sql, &format!("SELECT FROM claimlock.claims WHERE {row}")).await;
    stores.redis.delete(&key).await;
    read(&reader).await;
    let lower_limit = ["--max-response-body=1KiB"];
    read(&stores.serve_with(FILE, &lower_limit).await).await;
}

#[tokio::test]
async fn readable_without_the_setting() {
    for variant in LATEST.variants(WITHOUT_QUORUM) {
        check(variant, FILE).await;
    }
}

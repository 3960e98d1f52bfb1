//! Compressed responses, read by a server that does not compress.

use super::{Backend, Stores, V3, Variant};
use crate::support::ledger::{IMPORTED, wait_for_row};
use crate::support::requests::{claim, complete, millis, response};
use crate::support::{claims::RETENTION, client_ext::ClientExt as _};
use crate::support::{eventually, failures::error_details, postgres::Database};
use crate::support::{program::FILE, redis::claim_redis_key, responses::replay, shell::Shell};

pub(super) const FLAGS: &[&str] = &["--compress-responses", "--ledger-cache-ttl=1h"];

/// A binary of format version 3 or later must replay them, and an older one must refuse without damaging them.
pub(super) async fn check(variant: Variant, binary: &str) {
    let (database, is_old) = (Database::empty().await, variant.release.format < 3);
    let has_ledger = variant.backend == Backend::Ledger;
    let mut stores = Stores::start(variant, has_ledger.then(|| database.url())).await;
    let mut reader = stores.serve(binary).await;
    let mut writer = stores.serve_with(FILE, FLAGS).await;
    let (to_reader, to_writer) = (reader.coordination().await, writer.coordination().await);
    let body = b"compressible ".repeat(5000);
    let read = async |server: &super::Program, is_refused| {
        let mut request = claim("k", "b");
        request.wait = millis(30_000);
        let result = server.coordination().await.claim(request).await;
        if is_refused {
            let error = error_details(&result.unwrap_err());
            assert_eq!(error.reason, "SEALING_KEY_GONE");
        } else {
            assert_eq!(replay(result).response, Some(response(&body)));
        }
    };
    to_writer.charge("small").await;
    to_reader.assert_replay("small").await;

    to_writer.call(claim("k", "a")).await.claimed();
    let key = claim_redis_key("k");
    let strlen = format!("STRLEN {key}");
    let size = async || stores.redis.query::<usize>(&strlen).await;
    let alone = size().await;
    tokio::join!(read(&reader, is_old), async {
        eventually("a waiter", async || (size().await > alone).then_some(())).await;
        to_writer
            .call(complete("k", "a", &body))
            .await
            .expect_completed(RETENTION);
    });
    assert!(size().await < 2000 && stores.redis.list("KEYS cl:c:*:r").await.is_empty());
    read(&reader, is_old).await;
    to_reader
        .call(complete("k", "a", &body))
        .await
        .expect_completed(RETENTION);
    let shell = Shell::new(reader.grpc);
    let info = shell.run("claims get k -o json", &[]).await.json();
    assert!(info.to_string().contains("65000"), "{info}");
    read(&writer, false).await;
    if has_ledger {
        // The ledger serves a response whose cache entry is corrupt.
        let entry: Vec<u8> = stores.redis.query(&format!("GET {key}")).await;
        let at = entry.windows(8).position(|w| w == b"deflated").unwrap() + 30;
        stores.redis.run(&format!("SETRANGE {key} {at} bad")).await;
        read(&writer, false).await;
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
    // An older server imports an envelope that it cannot open as it is.
    let sealed = variant.encrypted || (is_old && !has_ledger);
    let row = format!("response_body_bytes = 65000 AND response_sealed = {sealed}");
    wait_for_row(&sql, &format!("SELECT FROM claimlock.claims WHERE {row}")).await;
    stores.redis.delete(&key).await;
    read(&reader, is_old && sealed).await;
    let lower_limit = ["--max-response-body=1KiB"];
    read(&stores.serve_with(FILE, &lower_limit).await, false).await;
}

#[tokio::test]
async fn readable_without_the_setting() {
    for variant in V3.variants(&[Backend::Redis, Backend::Ledger]) {
        check(variant, FILE).await;
    }
}

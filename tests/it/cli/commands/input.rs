//! Input that exceeds its limit.

use super::*;

#[tokio::test]
async fn refused_under_a_memory_cap() {
    let (_f, sh) = setup().await;
    let huge = std::fs::File::create(sh.path("huge")).unwrap();
    huge.set_len(8 << 30).unwrap();
    let holder = "k --token 0123456789abcdef";
    for (line, limit) in [
        (&*format!("complete {holder} --body -"), "64 MiB"),
        (&format!("complete {holder} --body INPUT"), "64 MiB"),
        ("claim k --json-body INPUT", "64 MiB"),
        (&format!("renew claim {holder} --checkpoint -"), "64 KiB"),
        (
            "claims resolve --from - --forget --reason r --yes",
            "256 MiB",
        ),
        (
            "claims match INPUT --call c --column c --all-paid",
            "256 MiB",
        ),
        ("verify http://127.0.0.1:1 --data @INPUT", "64 MiB"),
        ("health --config INPUT", "64 MiB"),
        ("health --credential-file INPUT", "64 MiB"),
        ("health --ca-file INPUT", "64 MiB"),
        (
            "gateway --scope-shared --upstream https://127.0.0.1:1 --upstream-ca-file INPUT",
            "64 MiB",
        ),
        (
            "credential new --name a --tenant a --role claim --file INPUT",
            "64 MiB",
        ),
        ("config --redis-url-file INPUT", "64 MiB"),
        ("config --sealing-keys-file INPUT", "64 MiB"),
        (
            "serve --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 --credentials-file INPUT",
            "64 MiB",
        ),
    ] {
        // A device, like a pipe, has no size.
        for input in ["huge", "/dev/zero"] {
            let capped = format!(r#"ulimit -v 2000000; exec "$0" "$@" < {input}"#);
            let line = line.replace("INPUT", input);
            let mut command = sh.through("sh", &["-c", &capped], &line);
            // Each thread reserves address space.
            command.env("TOKIO_WORKER_THREADS", "2");
            let output = run(command).await;
            let is_refused = output.code != 0 && output.stderr.contains(limit);
            assert!(is_refused, "{line} < {input}: {output:?}");
        }
    }
    sh.write("fits", [0; 64 << 10]);
    sh.exits(0, &format!("claim {holder}")).await;
    sh.exits(0, &format!("renew claim {holder} --checkpoint fits"))
        .await;
}

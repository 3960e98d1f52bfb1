//! The checks of a single Redis.

use super::*;
use crate::support::certificates::redis_with_tls;
use crate::support::redis::as_admin;

async fn diagnose_new(sh: &Shell, options: RedisOptions) -> Report {
    let redis = RedisServer::with(options).await;
    diagnose(sh, &redis.admin_url()).await
}

#[tokio::test]
async fn healthy() {
    let (f, sh) = setup().await;
    let (before, url) = (f.redis.dump().await, f.redis.admin_url());
    let report = diagnose(&sh, &url).await;
    report.assert_faults(&[]);
    let names = "store,version,role,persistence,eviction,memory,clock,rights,writes,scripts,\
                 service,health,service version,uncertain claims,data loss,steps";
    assert_eq!(report.names().join(","), names);
    assert_eq!(f.redis.dump().await, before);

    let strict = format!("doctor --strict --redis-url {url}");
    let table = sh.stdout(0, &strict).await;
    let levels: Vec<_> = table.lines().map(|line| &line[..6]).collect();
    assert_eq!(levels, ["ok    "; 16], "{table}");
}

#[tokio::test]
async fn table_prints_advice_below_a_fault() {
    let ((_f, sh), redis) = tokio::join!(setup(), RedisServer::start());
    let line = format!("doctor --redis-url {}", redis.admin_url());
    let table = sh.stdout(83, &line).await;
    let mut lines = table.lines().skip_while(|line| !line.starts_with("FAIL"));
    assert!(lines.next().unwrap().starts_with("FAIL  persistence: "));
    let advice = lines.next().unwrap().strip_prefix("      -> ").unwrap();
    assert_contains(advice, &["CONFIG SET appendonly yes"]);
}

#[tokio::test]
async fn connection_errors() {
    let ((f, sh), port) = (setup().await, ClosedPort::reserve());
    let (closed, socket) = (port.address.to_string(), sh.path("none.sock"));
    #[rustfmt::skip]
    let cases = [
        (format!("redis://{closed}"), &*closed, "systemctl start redis-server"),
        (format!("unix://{}", socket.display()), "none.sock", "unixsocket"),
        (format!("redis://{UNRESOLVABLE}"), UNRESOLVABLE, "DNS"),
        (format!("redis://{}", f.service.http), "Redis", "--redis-url"),
    ];
    for (url, finding, advice) in cases {
        let report = diagnose(&sh, &url).await;
        report.has_only("fail store", finding, advice);
    }
}

#[tokio::test]
async fn unresponsive() {
    let ((_f, sh), redis) = tokio::join!(setup(), RedisServer::start());
    redis.stop_process();
    let start = Instant::now();
    let flags = format!("--store-timeout 100ms --redis-url {}", redis.admin_url());
    let report = doctor(&sh, &flags).await;
    report.has_only("fail store", "1s", "--store-timeout");
    assert!(start.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn passwords() {
    let ((_f, sh), redis) = tokio::join!(setup(), RedisServer::start());
    redis.run("CONFIG SET requirepass tr0ub4dor").await;
    #[rustfmt::skip]
    let cases = [
        ("", "fail store", "NOAUTH", "--redis-url-file"),
        ("?pass=guess-1", "fail store", "WRONGPASS", "ACL LIST"),
        ("?pass=***", "fail store", "claimlock config", "--redis-url-file"),
        ("?pass=tr0ub4dor", "ok store", "", ""),
    ];
    for (query, check, finding, advice) in cases {
        let report = diagnose(&sh, &format!("{}{query}", redis.address())).await;
        report.has(check, finding, advice);
        let stdout = report.output.stdout;
        assert!(!stdout.contains("guess-1") && !stdout.contains("tr0ub4dor"));
    }
}

#[tokio::test]
async fn tls() {
    let ((_f, sh), certificates) = (setup().await, certificates());
    let redis = redis_with_tls(&certificates).await;
    let url = redis.tls_url();
    let untrusted = diagnose(&sh, &url).await;
    untrusted.has("fail store", "TLS", "SSL_CERT_FILE");
    let plaintext = diagnose(&sh, &url.replace("rediss://", "redis://")).await;
    plaintext.has("fail store", "", "rediss://");
    let mut trusted = sh.command("doctor -o json --redis-url", &[&url]);
    trusted.env("SSL_CERT_FILE", certificates.path().join("ca.pem"));
    Report::new(run(trusted).await).has("ok store", "", "");
}

#[tokio::test]
async fn unsafe_configuration() {
    let (_f, sh) = setup().await;
    let (aof, fsync) = ("SET appendonly yes", "SET appendfsync everysec");
    let (policy, lru) = ("SET maxmemory-policy noeviction", "allkeys-lru");
    #[rustfmt::skip]
    let cases = [
        (false, &[][..], "fail persistence", "", aof),
        (false, &["--save", "3600 1"], "warn persistence", "3600 1", aof),
        (true, &["--appendfsync", "no"], "warn persistence", "appendfsync no", fsync),
        (true, &["--maxmemory-policy", lru], "warn eviction", lru, policy),
        (true, &["--maxmemory-policy", lru, "--maxmemory", "100mb"], "fail eviction", lru, policy),
    ];
    let cases = cases.map(async |(appendonly, args, check, finding, advice)| {
        let mut options = options(args);
        options.appendonly = appendonly;
        let report = diagnose_new(&sh, options).await;
        report.has_only(check, finding, &format!("CONFIG {advice}"));
        assert_eq!(report.output.code == 0, check.starts_with("warn"));
    });
    join_all(cases).await;
}

#[tokio::test]
async fn fsync_policy_and_strict_mode() {
    let (f, sh) = setup().await;
    let report = async |policy: &str| {
        let command = format!("CONFIG SET appendfsync {policy}");
        f.redis.run(&command).await;
        diagnose(&sh, &format!("{} --strict", f.redis.admin_url())).await
    };
    let (always, everysec) = (report("always").await, report("everysec").await);
    always.assert_faults(&[]);
    let [always, everysec] = [&always, &everysec].map(|r| r.text("persistence", "finding"));
    assert_ne!(always, everysec);
    assert_eq!(report("no").await.output.code, 83);
}

#[tokio::test]
async fn memory() {
    let ((_f, sh), redis) = tokio::join!(setup(), RedisServer::with(options(&[])));
    // Just under 40 MiB, so that usage exceeds 90% with any allocator and the scripts can still write.
    redis.run("CONFIG SET maxmemory 45mb").await;
    redis.run("SETRANGE filler 41900000 end").await;
    let report = diagnose(&sh, &redis.admin_url()).await;
    report.has_only("warn memory", "%", "CONFIG SET maxmemory");

    redis.run("CONFIG SET maxmemory 1mb").await;
    let report = diagnose(&sh, &redis.admin_url()).await;
    report.has("fail writes", "OOM", "CONFIG SET maxmemory");
    report.assert_faults(&["warn memory", "fail writes", "warn scripts"]);
}

#[tokio::test]
async fn replica_names_its_primary() {
    let mut tcp = options(&[]);
    tcp.tcp = true;
    let ((_f, sh), primary) = tokio::join!(setup(), RedisServer::with(tcp));
    let (host, port) = (primary.host(), primary.port().to_string());
    let report = diagnose_new(&sh, options(&["--replicaof", "127.0.0.1", &port])).await;
    report.has("fail role", &host, &format!("--redis-url redis://{host}"));
    report.has("fail writes", "READONLY", "primary");
    let url = as_admin(&format!("redis://{host}"));
    diagnose(&sh, &url).await.assert_faults(&[]);
}

#[tokio::test]
async fn rejected_writes() {
    let (_f, sh) = setup().await;
    let report = diagnose_new(&sh, options(&["--min-replicas-to-write", "1"])).await;
    report.has("fail writes", "NOREPLICAS", "min-replicas-to-write 0");

    let args = ["--enable-protected-configs", "yes", "--save", "3600 99999"];
    let redis = RedisServer::with(options(&args)).await;
    // Not even root can create a file there.
    redis.run("CONFIG SET dir /proc").await;
    redis.run("BGSAVE").await;
    eventually("the snapshot to fail", async || {
        let info: String = redis.query("INFO persistence").await;
        info.find("rdb_last_bgsave_status:err")
    })
    .await;
    let report = diagnose(&sh, &redis.admin_url()).await;
    report.has("fail persistence", "snapshot", "df -h");
    report.has("fail writes", "MISCONF", "df -h");
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_clock_skew_and_jumps() {
    let mut movable = options(&[]);
    movable.movable_clock = true;
    let ((_f, sh), redis) = tokio::join!(setup(), RedisServer::with(movable));
    for (offset, direction) in [(3600.0_f64, "ahead"), (-86_400.0, "behind")] {
        redis.set_clock_offset(offset);
        let report = diagnose(&sh, &redis.admin_url()).await;
        report.has_only("warn clock", &format!("{:.1}", offset.abs()), "NTP");
        report.has("warn clock", direction, "");
    }

    let flags = format!("--store-timeout 1s --redis-url {}", redis.admin_url());
    let jumps = async {
        for jump in 1..u32::MAX {
            redis.set_clock_offset(f64::from(jump) * 1000.0);
            tokio::time::sleep(Duration::from_millis(70)).await;
        }
    };
    tokio::select! {
        report = doctor(&sh, &flags) => report.has("fail clock", "forward", "makestep"),
        () = jumps => unreachable!(),
    }
}

#[tokio::test]
async fn settings() {
    let (f, sh) = setup().await;
    let (url, grpc) = (f.redis.admin_url(), f.service.grpc);
    let config = format!("redis-url = '{url}'\n[client]\nendpoint = 'http://{grpc}'");
    sh.write("c.toml", config);
    let mut command = sh.command("doctor -o json --config c.toml", &[]);
    command.env_remove("CLAIMLOCK_ENDPOINT");
    command.env("CLAIMLOCK_REDIS_ULR", "x");
    let report = Report::new(run(command).await);
    report.has_only("fail settings", "CLAIMLOCK_REDIS_ULR", "");
    report.has("ok store", "", "");
    sh.exits(2, "doctor --redis-url ftp://x").await;
}

//! The files of `claimlock init`. `tests/system/effects/test_production.py` deploys them.

use crate::support::certificates::{certificates, expired_certificates};
use crate::support::shell::{Shell, assert_contains, run};
use std::collections::BTreeMap;

const STORES: &str =
    "--redis-url rediss://u:tr0ub4dor@redis --steps-database-url postgres://shop:owner-pw@db/shop";

fn shell() -> Shell {
    Shell::new(([127, 0, 0, 1], 1).into())
}

async fn script(sh: &Shell, script: &str) -> String {
    let mut command = sh.program("sh");
    command.args(["-ec", script]);
    let output = run(command).await;
    assert_eq!(output.code, 0, "{}", output.stderr);
    output.stdout
}

async fn contents(sh: &Shell) -> BTreeMap<String, String> {
    let names = script(sh, "find d -type f").await;
    (names.lines().map(|name| (name.to_owned(), sh.read(name)))).collect()
}

#[tokio::test]
async fn secrets_stay_private() {
    let (sh, line) = (shell(), format!("init d --host a,b {STORES}"));
    let output = sh.exits(0, &line).await;
    assert_contains(&output.stdout, &["Back up", "expires at 20"]);
    let (files, printed) = (contents(&sh).await, output.stdout + &output.stderr);
    for (name, copies) in [
        ("ca/ca.key", 1),
        ("operator/token", 1),
        ("application/token", 1),
        ("server/sealing-keys", 1),
        ("server/tls.key", 1),
        ("server/redis-url", 1),
        // Also in database.sql.
        ("server/steps-password", 2),
        ("operator/steps-password", 2),
    ] {
        let secret = files[&format!("d/{name}")].trim();
        assert_eq!(
            files.values().filter(|it| it.contains(secret)).count(),
            copies,
            "{name}"
        );
        assert!(!printed.contains(secret), "{name}");
    }
    assert!(
        !files
            .values()
            .chain([&printed])
            .any(|it| it.contains("owner-pw"))
    );
    assert_eq!(
        script(&sh, "find d -perm /077 ! -path 'd/prometheus/*'").await,
        ""
    );

    sh.fails(2, &line, &["not empty"]).await;
    assert_eq!(contents(&sh).await, files);
}

#[tokio::test]
async fn bad_input_writes_nothing() {
    let (sh, own, expired) = (shell(), certificates(), expired_certificates());
    std::os::unix::fs::symlink(own.path(), sh.path("own")).unwrap();
    std::os::unix::fs::symlink(expired.path(), sh.path("old")).unwrap();
    let valid = "--host 127.0.0.1 --redis-url redis://r";
    let tls = "--tls-cert-file own/server.pem --tls-key-file own/server.key --ca-file own/ca.pem";
    for (flags, cause) in [
        ("--host a".to_owned(), "--redis-url: is required"),
        ("--redis-url redis://r".into(), "--host"),
        ("--host a --redis-url redis://u:***@r".into(), "placeholder"),
        (
            "--kubernetes Shop --redis-url redis://r".into(),
            "lowercase",
        ),
        (format!("{valid} --host https://a"), "without a scheme"),
        (format!("{valid} --host a;b"), "DNS name"),
        (format!("{valid} --host a,A"), "repeated"),
        (format!("{valid} --port 7421"), "must differ"),
(format!("{valid} {}", tls.replace("ca.pem", "client.key")), "contains a private key"),
("--host a --redis-url rediss://r --redis-cert-file own/client.pem --redis-key-file own/server.key".into(), "does not match"),
        (format!("{valid} --redis-password-file missing"), "missing"),
        (
            format!("{valid} --steps-database-url mysql://u:tr0ub4dor@h/d"),
            "postgres://",
        ),
        (
            format!("{valid} --steps-database-url postgres://u:tr0ub4dor@h"),
            "host and database",
        ),
        (
            format!("{valid} --ledger-url postgres://u@h/d?sslmode=always"),
            "sslmode",
        ),
        (
            format!("{valid} --ledger-url postgres://u@h/d?sslrootcert=missing"),
            "missing",
        ),
        (format!("{valid} {tls} --host other"), "would reject other"),
        (
            format!("{valid} {}", tls.replace("own/", "old/")),
            "expired",
        ),
        (
            format!("{valid} {}", tls.replace("own/ca", "old/ca")),
            "--ca-file",
        ),
        (
            format!(
                "{valid} {}",
                tls.replace("own/server.key", "old/server.key")
            ),
            "does not match",
        ),
    ] {
        let error = sh.exits(2, &format!("init d {flags}")).await.stderr;
        assert!(
            error.contains(cause) && !error.contains("tr0ub4dor"),
            "{flags}: {error}"
        );
        assert!(!sh.exists("d"), "{flags}");
    }
    let misplaced = sh
        .exits(2, &format!("init {valid} postgres://u:tr0ub4dor@h/d"))
        .await;
    assert!(!misplaced.stderr.contains("tr0ub4dor") && !sh.exists("postgres:"));
    sh.exits(0, &format!("init d {valid} {tls}")).await;
    assert_eq!(sh.read("d/server/tls.crt"), sh.read("own/server.pem"));
    sh.fails(2, "renew-certificate d", &["that claimlock init created"])
        .await;
}

#[tokio::test]
async fn machines_must_share_their_stores() {
    let redis = "redis://localhost redis://LOCALHOST.:1 redis://db.localhost redis://ip6-localhost \
        redis://localhost.localdomain rediss://127.8.9.1 redis://127.1 redis://0.0.0.0 redis://[::1] \
        redis://[::ffff:127.0.0.1] unix:/r redis+sentinel://s,localhost/m redis+cluster://n,[::1]";
    let ledger = "u@localhost/d u@db,127.0.0.2/d u@[::1]/d u@/d?host=/run/postgresql \
        u@db/d?hostaddr=127.0.0.1";
    let redis = redis.split(' ').map(|url| ("--redis-url", url.to_owned()));
    let with_redis = |url| format!("postgres://{url} --redis-url redis://r");
    let ledger = ledger
        .split(' ')
        .map(|url| ("--ledger-url", with_redis(url)));
    for (flag, url) in redis.chain(ledger) {
        let sh = shell();
        for machines in ["--host a,b", "--host a,127.0.0.1", "--kubernetes pay"] {
            let line = format!("init d {machines} {flag} {url}");
            sh.fails(2, &line, &[flag, "its own store"]).await;
        }
        sh.exits(0, &format!("init d --host a {flag} {url}")).await;
        let one_machine = format!("init e --host 127.0.0.1,127.0.0.2 {flag} {url}");
        sh.exits(0, &one_machine).await;
    }
    // A steps database may be behind each host's own pooler, and grants nothing.
    let shared = "--redis-url redis://localhost:127.0.0.1@localhost-1.example.com \
        --ledger-url postgres://localhost@10.0.0.1/d --steps-database-url postgres://u@localhost/d";
    shell()
        .exits(0, &format!("init d --host a,b {shared}"))
        .await;
}

#[tokio::test]
async fn script_update_keeps_hosts_edits_and_secrets() {
    let sh = shell();
    sh.exits(0, &format!("init d --host a,::1 {STORES}")).await;
    let mut expected = contents(&sh).await;
    script(&sh, "rm d/prometheus/reload.sh").await;
    for backup in ["d/install.sh.old", "d/install.sh.old.old"] {
        let edited = format!("#!/bin/sh\ninstances=\"a:7420 [::1]:7420\"\n# {backup}\n");
        sh.write("d/install.sh", &edited);
        assert_contains(&sh.exits(0, "update-scripts d").await.stdout, &[backup]);
        expected.insert(backup.to_owned(), edited);
    }
    sh.exits(0, "update-scripts d").await;
    assert_eq!(contents(&sh).await, expected);
    script(&sh, "test -x d/install.sh").await;

    sh.write("d/install.sh", "#!/bin/sh\ninstances=\"$(cat hosts)\"\n");
    sh.fails(2, "update-scripts d", &["cannot find the hosts"])
        .await;
}

#[tokio::test]
async fn certificate_names_both_services() {
    let sh = shell();
    let verify = async |name: &str| {
        let chain = "grep tls.crt d/kubernetes/secret.json | cut -d'\"' -f4 | base64 -d";
        let verify = format!("openssl verify -CAfile d/ca/ca.crt -verify_hostname {name}");
        script(&sh, &format!("{chain} | {verify} || true"))
            .await
            .contains("OK")
    };
    let verify_all = async |namespace: &str| {
        for service in ["claimlock", "claimlock-headless"] {
            for domain in ["", ".NS", ".NS.svc", ".NS.svc.cluster.local"] {
                let name = service.to_owned() + &domain.replace("NS", namespace);
                assert!(verify(&name).await, "{name}");
            }
        }
    };
    sh.exits(0, &format!("init d --kubernetes pay {STORES}"))
        .await;
    verify_all("pay").await;
    let variables = sh.read("d/application/claimlock.env");
    assert_contains(&variables, &["=https://claimlock-headless.pay.svc:7420"]);

    // Like that of an earlier release, the certificate now lacks names of the Secret's namespace.
    let secret = "d/kubernetes/secret.json";
    sh.write(secret, sh.read(secret).replace("\"pay\"", "\"shop\""));
    assert!(!verify("claimlock-headless.shop.svc").await);
    sh.exits(0, "renew-certificate d").await;
    verify_all("shop").await;

    sh.exits(0, &format!("init numeric --kubernetes 42 {STORES}"))
        .await;
    sh.exits(0, "renew-certificate numeric").await;

    // The user's own certificate needs only the name that the clients' files use.
    let own = format!("init own --host claimlock-headless.pay.svc {STORES}");
    sh.exits(0, &own).await;
    let tls = "--tls-cert-file own/server/tls.crt --tls-key-file own/server/tls.key --ca-file own/ca/ca.crt";
    let init = format!("init e --kubernetes pay {tls} {STORES}");
    assert_contains(&sh.exits(0, &init).await.stderr, &["claimlock.pay.svc"]);
}

#[tokio::test]
async fn renewal_changes_only_the_certificate() {
    for (flag, file, check) in [
        ("--host a,::1", "server/tls.crt", "-verify_ip ::1"),
        (
            "--kubernetes pay",
            "kubernetes/secret.json",
            "-verify_hostname claimlock.pay.svc",
        ),
    ] {
        let (sh, file) = (shell(), format!("d/{file}"));
        sh.exits(0, &format!("init d {flag} {STORES}")).await;
        let mut before = contents(&sh).await;
        sh.exits(0, "renew-certificate d --host added").await;
        let mut after = contents(&sh).await;
        let (old, mut new) = (before.remove(&file).unwrap(), after.remove(&file).unwrap());
        assert_eq!(before, after);
        if file.ends_with("json") {
            assert_eq!(
                old.lines().zip(new.lines()).filter(|(a, b)| a != b).count(),
                1
            );
            new = script(
                &sh,
                &format!("grep tls.crt {file} | cut -d'\"' -f4 | base64 -d"),
            )
            .await;
        }
        sh.write("new.crt", new);
        for check in [check, "-verify_hostname added"] {
            script(&sh, &format!("openssl verify -x509_strict -purpose sslserver -CAfile d/ca/ca.crt {check} new.crt")).await;
        }

        sh.exits(0, &format!("init other {flag} {STORES}")).await;
        sh.write("d/ca/ca.key", sh.read("other/ca/ca.key"));
        let before = contents(&sh).await;
        sh.fails(2, "renew-certificate d", &["does not belong"])
            .await;
        assert_eq!(contents(&sh).await, before);
    }
}

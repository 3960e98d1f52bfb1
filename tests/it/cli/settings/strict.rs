//! Unsafe configurations cause a warning, or an error with `--strict`.

use super::{Ran, World, path};

const REDIS: &str = "--redis-url=redis://127.0.0.1:1";
const LEDGER: &str = "--ledger-url=postgres://127.0.0.1:1/claims";

#[test]
fn an_unsafe_configuration_warns_and_is_refused_in_strict_mode() {
    let world = World::new();
    let tls = ["--tls-cert-file=tls.crt", "--tls-key-file=tls.key"];
    let none = &[][..];
    // A variable, the flags with which it is unsafe, and those with which it is safe.
    for (name, value, risky, safe) in [
        ("REDIS_URL", "", none, Some(&[REDIS][..])),
        ("REDIS_URL_FILE", "", none, Some(&[REDIS])),
        ("LEDGER_URL", "", none, Some(&[LEDGER])),
        ("LEDGER_URL_FILE", "", none, Some(&[LEDGER])),
        ("CONFIG", "", none, Some(&["--config=/dev/null"])),
        ("DATA_DIR", "", none, Some(&[REDIS])),
        ("EMBEDDED_FSYNC", "", none, Some(&[REDIS])),
        ("EMBEDDED_FSYNC", "always", &[REDIS], Some(none)),
        ("REDIS_REPLICA_ACKS", "", &[REDIS], Some(none)),
        ("REDIS_PASSWORD", "x", none, Some(&[REDIS])),
        ("LEDGER_PASSWORD", "x", none, Some(&[LEDGER])),
        (
            "CREDENTIAL_FILE",
            "x",
            none,
            Some(&["--credentials-file=x"]),
        ),
        ("CLIENT_CERT_FILE", "x", none, Some(&tls)),
        ("REDIS_URI", "x", none, None),
    ] {
        let variable = format!("CLAIMLOCK_{name}");
        let config = |flags: &[&str], more| {
            let ran = world.config(&[flags, more].concat(), &[(&variable, value)]);
            let stderr = ran.stderr.to_uppercase().replace('-', "_");
            (ran.code, stderr.contains(name))
        };
        assert_eq!(config(risky, none), (0, true), "{name}");
        assert_eq!(config(risky, &["--strict"]), (2, true), "{name}");
        if let Some(safe) = safe {
            assert_eq!(config(safe, &["--strict"]), (0, false), "{name}");
        }
    }
}

#[test]
fn serve_does_not_start_in_strict_mode_from_any_source() {
    let world = World::new();
    let file = world.write("claimlock.toml", "strict = true");
    for (flag, variable) in [
        (Some("--strict"), None),
        (None, Some(("CLAIMLOCK_STRICT", "True"))),
        (None, Some(("CLAIMLOCK_CONFIG", path(&file)))),
    ] {
        let mut serve = world.claimlock("serve");
        serve.args(["--grpc-addr=127.0.0.1:0", "--http-addr=127.0.0.1:0"]);
        serve.args(flag).envs(variable);
        serve.envs([("CLAIMLOCK_REDIS_URL", ""), ("CLAIMLOCK_LEDGER_URL", "")]);
        let names = ["--strict", "CLAIMLOCK_REDIS_URL", "CLAIMLOCK_LEDGER_URL"];
        Ran::from(&mut serve).refusal_names(&names);
    }
    let ran = world.config(&[], &[("CLAIMLOCK_STRICT", "")]);
    ran.refusal_names(&["strict", "empty"]);
}

#[test]
fn strict_mode_allows_harmless_warnings() {
    let service_link = [("CLAIMLOCK_SERVICE_HOST", "127.0.0.1")];
    let ran = World::new().config(&["--strict", "--memory=1m"], &service_link);
    assert_eq!((ran.code, ran.stderr.lines().count()), (0, 2));
}

#[test]
fn doctor_fails_the_settings_that_a_strict_server_refuses() {
    let world = World::new();
    let doctor = |flag| {
        let mut doctor = world.claimlock("doctor");
        doctor.args([flag, "--endpoint=http://127.0.0.1:1", "--call-timeout=10ms"]);
        doctor.envs([
            ("CLAIMLOCK_STRICT", "true"),
            ("CLAIMLOCK_LEDGER_URL", ""),
            ("CLAIMLOCK_CREDENTIAL", "used-by-doctor"),
        ]);
        Ran::from(&mut doctor)
    };
    let report = doctor("--output=table").stdout;
    let settings = report.lines().filter(|line| line.contains(" settings: "));
    let expected = ["FAIL  settings: CLAIMLOCK_LEDGER_URL"];
    assert_eq!(settings.collect::<Vec<_>>(), expected, "{report}");
    assert_eq!(doctor("--acl").code, 0);
}

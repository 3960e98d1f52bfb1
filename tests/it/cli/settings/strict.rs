//! Unsafe configurations cause a warning, or an error with `--strict`.

use super::*;

#[test]
fn unsafe_configuration() {
    let home = Home::new();
    let redis = "--redis-url=redis://localhost";
    let ledger = "--ledger-url=postgres://localhost/claims";
    let tls = "--tls-cert-file=tls.crt --tls-key-file=tls.key";
    // A variable, the flags with which it is unsafe, and those with which it is safe.
    for (name, value, risky, safe) in [
        ("REDIS_URL", "", "", Some(redis)),
        ("REDIS_URL_FILE", "", "", Some(redis)),
        ("LEDGER_URL", "", "", Some(ledger)),
        ("LEDGER_URL_FILE", "", "", Some(ledger)),
        ("CONFIG", "", "", Some("--config=/dev/null")),
        ("DATA_DIR", "", "", Some(redis)),
        ("EMBEDDED_FSYNC", "", "", Some(redis)),
        ("EMBEDDED_FSYNC", "always", redis, Some("")),
        ("REDIS_REPLICA_ACKS", "", redis, Some("")),
        ("REDIS_PASSWORD", "x", "", Some(redis)),
        ("LEDGER_PASSWORD", "x", "", Some(ledger)),
        ("CREDENTIAL_FILE", "x", "", Some("--credentials-file=x")),
        ("CLIENT_CERT_FILE", "x", "", Some(tls)),
        ("REDIS_URI", "x", "", None),
    ] {
        let config = |flags: &str| {
            let output = home.config_with(flags, &[(name, value)]);
            let stderr = output.stderr.to_uppercase().replace('-', "_");
            (output.code, stderr.contains(name))
        };
        assert_eq!(config(risky), (0, true), "{name}");
        assert_eq!(config(&format!("--strict {risky}")), (2, true), "{name}");
        if let Some(safe) = safe {
            assert_eq!(config(&format!("--strict {safe}")), (0, false), "{name}");
        }
    }
}

#[test]
fn serve_is_strict_from_any_source() {
    let home = Home::new();
    home.write("c.toml", "strict = true");
    for (flag, variable) in [
        (Some("--strict"), None),
        (None, Some(("CLAIMLOCK_STRICT", "True"))),
        (None, Some(("CLAIMLOCK_CONFIG", "c.toml"))),
    ] {
        let mut serve = home.command("serve --grpc-addr=127.0.0.1:0 --http-addr=127.0.0.1:0");
        serve.envs([("CLAIMLOCK_REDIS_URL", ""), ("CLAIMLOCK_LEDGER_URL", "")]);
        let output = run(serve.args(flag).envs(variable));
        output.assert_rejected(&["--strict", "CLAIMLOCK_REDIS_URL", "CLAIMLOCK_LEDGER_URL"]);
    }
}

#[test]
fn removed_variable_is_an_error_without_strict() {
    let output = Home::new().config_with("", &[("memory", "1h")]);
    output.assert_rejected(&["CLAIMLOCK_MEMORY", "CLAIMLOCK_TOKEN_RETENTION"]);
}

#[test]
fn harmless_warnings_are_allowed() {
    let service_link = [("service-host", "127.0.0.1")];
    let output = Home::new().config_with("--strict", &service_link);
    assert_eq!((output.code, output.stderr.lines().count()), (0, 1));
}

#[test]
fn doctor_fails_what_strict_mode_rejects() {
    let (home, port) = (Home::new(), ClosedPort::reserve());
    let doctor = |flag| {
        let endpoint = format!("--endpoint=http://{}", port.address);
        let mut doctor = home.command(&format!("doctor {flag} {endpoint} --call-timeout=10ms"));
        doctor.envs([("CLAIMLOCK_STRICT", "true"), ("CLAIMLOCK_LEDGER_URL", "")]);
        run(doctor.env("CLAIMLOCK_CREDENTIAL", "used-by-doctor"))
    };
    let report = doctor("--output=table").stdout;
    let settings = report.lines().filter(|line| line.contains(" settings: "));
    let expected = ["FAIL  settings: CLAIMLOCK_LEDGER_URL"];
    assert_eq!(Vec::from_iter(settings), expected, "{report}");
    assert_eq!(doctor("--acl").code, 0);
}

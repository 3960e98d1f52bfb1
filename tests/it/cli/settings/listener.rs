//! A listener that other machines can reach needs TLS and authentication, or an explicit opt-out.

use super::*;

#[test]
fn public_address_requires_tls_and_auth() {
    let home = Home::new();
    let tls = "--tls-cert-file=tls.crt --tls-key-file=tls.key";
    for address in ["0.0.0.0:7420", "[::]:7420", "192.0.2.1:0"] {
        let config = |flags: &str| home.config(&format!("--grpc-addr={address} {flags}"));
        let message = [address, "--tls-cert-file", "--tls-key-file", "--insecure"];
        config("").assert_rejected(&["claimlock init", "--insecure", "--no-credentials"]);
        config("--no-credentials").assert_rejected(&message);
        config("--insecure").assert_rejected(&[address, "--credentials-file", "--no-credentials"]);
        for flags in [
            "--insecure --no-credentials",
            "--insecure --credentials-file=c.toml",
            &format!("{tls} --no-credentials"),
            &format!("{tls} --no-credentials --insecure"),
        ] {
            assert_eq!(config(flags).code, 0, "{address} {flags}");
        }
    }
}

#[test]
fn loopback_requires_neither() {
    for host in ["127.0.0.1", "127.1.2.3", "[::1]", "[::ffff:127.0.0.1]"] {
        let output = Home::new().config(&format!("--grpc-addr={host}:0"));
        output.assert_setting("insecure", "false", "default");
    }
}

#[test]
fn tls_needs_certificate_and_key() {
    for flag in ["--tls-cert-file", "--tls-key-file", "--tls-client-ca-file"] {
        let output = Home::new().config(&format!("{flag} file"));
        output.assert_rejected(&[flag, "tls-cert-file", "tls-key-file"]);
    }
}

#[test]
fn config_validates_the_files() {
    let home = Home::new();
    let jwt = "[[jwt]]\nname='a'\nissuer='i'\naudience='a'\ntenants=['t']\nroles=['lock']\njwks-file='bad'";
    home.write("jwt.toml", jwt);
    let flags = [
        "--credentials-file=bad",
        "--credentials-file=jwt.toml",
        "--tls-cert-file=bad --tls-key-file=bad",
    ];
    for flags in flags {
        assert!(home.config(flags).comment("Not validated").contains("bad"));
        let strict = home.config(&format!("--strict {flags}"));
        assert!(strict.stderr.contains("not validated"), "{strict:?}");
    }
    for contents in [&b"[[credentail]]"[..], b"\xff\xfe\x00\xd8\x00", b"\x80"] {
        std::fs::write(home.path("bad"), contents).unwrap();
        for flags in flags {
            home.config(flags).assert_rejected(&["bad"]);
        }
    }
}

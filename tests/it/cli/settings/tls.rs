//! The certificates that callers are shown, and what is open without them.

use super::{World, is};

#[test]
fn plain_text_where_other_machines_hear_it_has_to_be_asked_for() {
    let world = World::new();
    for address in ["0.0.0.0:7420", "[::]:7420", "192.0.2.1:7420"] {
        let open = format!("--grpc-addr={address}");
        let open = [open.as_str(), "--no-credentials"];
        let refused = world.config(&open, &[]);
        refused.refusal_names(&[address, "--tls-cert-file", "--tls-key-file", "--insecure"]);
        let asked_for = world.config(&[&open[..], &["--insecure"]].concat(), &[]);
        assert_eq!(asked_for.setting("insecure"), is("true", "flag"));
        let certificates = ["--tls-cert-file=tls.crt", "--tls-key-file=tls.key"];
        let flags = [&certificates[..], &open].concat();
        let certified = world.config(&flags, &[]);
        assert_eq!(certified.setting("tls-cert-file"), is("tls.crt", "flag"));
        // As in the image, once it is given certificates.
        let both = world.config(&flags, &[("CLAIMLOCK_INSECURE", "true")]);
        assert_eq!(both.setting("tls-key-file"), is("tls.key", "flag"));
    }
    for address in [
        "127.0.0.1:0",
        "127.1.2.3:0",
        "[::1]:0",
        "[::ffff:127.0.0.1]:0",
    ] {
        let closed = world.config(&[&format!("--grpc-addr={address}")], &[]);
        assert_eq!(closed.setting("insecure"), is("false", "default"));
    }
}

#[test]
fn a_file_without_the_others_that_it_needs_is_refused() {
    let world = World::new();
    for given in ["--tls-cert-file", "--tls-key-file", "--tls-client-ca-file"] {
        let ran = world.config(&[given, "file"], &[]);
        ran.refusal_names(&[given, "tls-cert-file", "tls-key-file"]);
    }
}

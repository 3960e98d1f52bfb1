//! Files and values as editors, shells and people write them.

use super::{SECRET, SETTINGS, World, is, path, variable};
use crate::support::certificates::certificates;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::shell::Shell;
use std::fs;

/// Ways to save a text that ends with a line break.
const ENCODINGS: [fn(&str) -> Vec<u8>; 3] = [
    |text| format!("{text}\n").into(),
    |text| windows(text).into(),
    |text| Vec::from_iter(windows(text).encode_utf16().flat_map(u16::to_le_bytes)),
];

fn windows(text: &str) -> String {
    format!("\u{feff}{text}\n").replace('\n', "\r\n")
}

#[tokio::test]
async fn every_kind_of_file_is_read_in_every_encoding() {
    let redis = RedisServer::start().await;
    let url = url::Url::parse(&redis.url()).expect("a URL");
    for encode in ENCODINGS {
        let (world, files) = (World::new(), certificates());
        let file = |name: &str| files.path().join(name).display().to_string();
        let save = |name: &str, text: &str| {
            fs::write(file(name), encode(text)).expect("it is writable");
            file(name)
        };
        let resave = |name| save(name, &fs::read_to_string(file(name)).expect("it exists"));
        let mut new = world.claimlock("credential");
        new.args(["new", "--name=a", "--tenant=default", "--role=claim"]);
        let new = super::Ran::from(&mut new);
        let ca = resave("ca.pem");
        let config = [
            ("tls-cert-file", resave("server.pem")),
            ("tls-key-file", resave("server.key")),
            ("tls-client-ca-file", ca.clone()),
            ("credentials-file", save("credentials", &new.stderr)),
            (
                "sealing-keys-file",
                save("keys", &format!("k {}=\n", "A".repeat(43))),
            ),
        ];
        let config = config.map(|(key, path)| format!("{key} = {path:?}\n"));
        let config = save("claimlock.toml", &config.concat());
        let program = Program::serve(&redis.url(), &["--config", &config]).await;
        program.is_ready().await;

        let flags = [
            format!("--endpoint=https://{}", program.grpc),
            format!("--ca-file={ca}"),
            format!("--client-cert-file={}", resave("client.pem")),
            format!("--client-key-file={}", resave("client.key")),
            format!("--credential-file={}", save("token", &new.stdout)),
            claimlock_client::new_token(),
        ];
        let flags = flags.each_ref().map(String::as_str);
        let claimed = Shell::new(program.grpc).run("claim", &flags).await;
        assert_eq!(claimed.code, 0, "{claimed:?}");

        let url_file = save("url", &format!("{url}\n"));
        let ran = world.config(&["--redis-url-file", &url_file], &[]);
        assert!(ran.comment("redis-url").starts_with(url.scheme()));
    }
}

#[tokio::test]
async fn a_redis_password_works_with_or_without_what_an_editor_added() {
    let redis = RedisServer::start().await;
    let world = World::new();
    for (saved, password) in [
        (windows(&format!("{SECRET}\n")), SECRET.to_owned()),
        (format!(" {SECRET} \n\n"), format!(" {SECRET} ")),
        (format!("\u{feff}{SECRET}\n"), format!("\u{feff}{SECRET}")),
        (format!("{SECRET}\n\n"), format!("{SECRET}\n")),
    ] {
        for shard in redis.shards() {
            let mut set = redis::cmd("ACL");
            set.arg(&["SETUSER", "claimlock", "resetpass", &format!(">{password}")]);
            let set = set.exec_async(&mut shard.connect().await).await;
            set.expect("redis accepts the password");
        }
        let file = world.write("password", &saved);
        let flags = ["--redis-password-file", path(&file)];
        Program::serve(&redis.url(), &flags).await.is_ready().await;
    }
}

#[test]
fn variables_from_a_crlf_file_are_read_without_the_carriage_return() {
    let variables = SETTINGS.map(|(name, default, _)| (variable(name), format!("{default} \r")));
    let mut config = World::new().claimlock("config");
    // This default requires a client CA when it is set explicitly.
    config
        .current_dir("/")
        .envs(variables)
        .env_remove("CLAIMLOCK_TLS_CLIENT_AUTH");
    let ran = super::Ran::from(&mut config);
    for (name, default, _) in SETTINGS {
        assert_eq!(ran.setting(name).0, default);
    }
}

#[test]
fn an_existing_path_keeps_its_trailing_whitespace() {
    let world = World::new();
    let data_dir = || world.config(&[], &[("CLAIMLOCK_DATA_DIR", "data\r")]);
    assert_eq!(data_dir().setting("data-dir"), is("data", "environment"));
    fs::create_dir(world.home.path().join("data\r")).expect("a new directory");
    assert_eq!(data_dir().setting("data-dir"), is("data\r", "environment"));
}

#[test]
fn booleans_have_the_usual_spellings() {
    let world = World::new();
    for (words, code) in [
        (["True", "YES", "on", "1"], 0),
        (["False", "no", "OFF", "0"], 2),
    ] {
        for word in words {
            let flags = ["--grpc-addr=0.0.0.0:0", "--no-credentials"];
            let ran = world.config(&flags, &[("CLAIMLOCK_INSECURE", word)]);
            assert_eq!(ran.code, code, "{word}: {}", ran.stderr);
            assert!(code == 0 || ran.stderr.contains("requires TLS"), "{word}");
        }
    }
}

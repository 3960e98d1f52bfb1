//! `claimlock credential new`, and a service that is given what it makes.

use crate::support::program::{FILE, Program, claimlock};
use crate::support::redis::RedisServer;
use std::process::Output;
use tempfile::TempDir;

async fn run(home: &TempDir, arguments: &[&str], token: Option<&str>) -> Output {
    let mut command = claimlock(home);
    command.args(arguments).current_dir(home.path());
    command.envs(token.map(|token| ("CLAIMLOCK_CREDENTIAL", token)));
    command.output().await.expect("the program starts")
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("it prints UTF-8")
}

const NEW: [&str; 8] = [
    "credential",
    "new",
    "--tenant",
    "billing",
    "--role",
    "lock",
    "--name",
    "billing-1",
];

#[tokio::test]
async fn a_token_is_printed_once_and_opens_the_service_that_has_its_table() {
    let home = TempDir::new().expect("a temporary folder");
    let made = run(&home, &[&NEW[..], &["--file", "c.toml"]].concat(), None).await;
    assert!(made.status.success() && made.stderr.is_empty(), "{made:?}");
    let token = text(&made.stdout).trim_end();
    let is_new = |token: &str| token.starts_with("clk_") && token.len() == 47;
    assert!(is_new(token), "{token}");

    let again = run(&home, &[&NEW[..], &["--file", "c.toml"]].concat(), None).await;
    assert_eq!(again.status.code(), Some(2));
    let why = text(&again.stderr);
    assert!(why.contains("c.toml") && why.contains("name"), "{why}");
    assert!(again.stdout.is_empty(), "{again:?}");

    // Without a file the table is for somebody to add, and the token alone can be piped on.
    let other = run(&home, &NEW, None).await;
    let (other, table) = (text(&other.stdout).trim_end(), text(&other.stderr));
    assert!(is_new(other) && other != token, "{other}");
    assert!(
        table.contains("[[credential]]\nname = \"billing-1\"\n"),
        "{table}"
    );
    assert!(!table.contains(other), "{table}");

    let operator = "credential new --name ops --tenant * --role admin --file c.toml";
    let operator = run(&home, &operator.split(' ').collect::<Vec<_>>(), None).await;

    let path = home.path().join("c.toml");
    let file = std::fs::read_to_string(&path).expect("it is there");
    assert!(!file.contains(token), "{file}");
    let redis = RedisServer::start().await;
    let path = path.to_str().expect("UTF-8");
    let service = Program::serve(&redis.url(), &["--credentials-file", path]).await;
    service.is_ready().await;
    let endpoint = format!("http://{}", service.grpc);
    let acquire = ["acquire", "report", "--endpoint", &endpoint];
    let ambiguous = run(&home, &acquire, Some(text(&operator.stdout).trim_end())).await;
    assert!(
        text(&ambiguous.stderr).contains("--tenant"),
        "{ambiguous:?}"
    );
    for (token, code) in [(Some(token), 0), (Some(other), 77), (None, 77)] {
        let ran = run(&home, &acquire, token).await;
        assert_eq!(ran.status.code(), Some(code), "{ran:?}");
        assert_eq!(
            text(&ran.stderr).contains("--credential-file"),
            code != 0,
            "{ran:?}"
        );
    }
}

#[tokio::test]
async fn a_service_does_not_start_on_a_file_that_is_wrong() {
    let home = TempDir::new().expect("a temporary folder");
    let table =
        "[[credential]]\nname = 'a'\nsha256 = 'clk_tr0ub4dor'\ntenants = ['a']\nroles = ['lock']\n";
    std::fs::write(home.path().join("c.toml"), table).expect("it can be written");
    let redis = RedisServer::start().await;
    let url = redis.url();
    let serve = |file| {
        [
            "serve",
            "--grpc-addr=127.0.0.1:0",
            "--http-addr=127.0.0.1:0",
            "--redis-url",
            &url,
            "--credentials-file",
            file,
        ]
        .map(ToOwned::to_owned)
    };
    for (file, said) in [
        ("c.toml", ["line 3", "sha256"]),
        ("none.toml", ["credentials-file", "os error 2"]),
    ] {
        let arguments = serve(file);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let ran = run(&home, &arguments, None).await;
        let why = text(&ran.stderr);
        assert_eq!(ran.status.code(), Some(2), "{FILE}: {why}");
        assert!(said.iter().all(|part| why.contains(part)), "{why}");
        assert!(why.contains(file) && !why.contains("tr0ub4dor"), "{why}");
    }
}

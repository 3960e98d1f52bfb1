//! How the Rust client's constructors treat the `CLAIMLOCK_*` variables.

use claimlock_client::testing::TestServer;
use claimlock_client::{Attempt, Client, Policy, Request, Settings};
use claimlock_conformance::options::sibling_binary;
use std::error::Error;
use std::process::Command;
use std::time::Duration;

const REMOTE: &str = "http://127.0.0.1:1,http://claimlock.invalid";

/// The variables without their prefix, the program, and a part of its output.
type Case<'a> = (&'a [(&'a str, &'a str)], &'a str, &'a str);

#[rustfmt::skip]
const CASES: &[Case] = &[
    (&[], "default", "to keep its values, set `allow_empty_tenant: true`"),
    (&[], "from_env", "which is not configured"),
    (&[], "empty tenant", "derived a key for \"\""),
    (&[("TENANT", "")], "from_env", "derived a key for \"\""),
    (&[("TENANT", "shop")], "from_env", "derived a key for \"shop\""),
    (&[("TENANT", "shop")], "default", "to keep its keys and locks, set `allow_empty_tenant: true`"),
    (&[("TENANT", "shop")], "empty tenant", "derived a key for \"\""),
    (&[("TENANT", "shop")], "named tenant", "derived a key for \"other\""),
    (&[("TENANT", "shop")], "test kit", "derived a key for \"\""),
    (&[("TENANT", ""), ("CALL_TIMEOUT", "9500ms")], "from_env", "derived a key"),
    (&[("CALL_TIMEOUT", "0")], "from_env", "invalid CLAIMLOCK_CALL_TIMEOUT"),
    (&[("CLIENT_KEY_FILE", "key.pem")], "from_env", "also set CLAIMLOCK_CLIENT_CERT_FILE"),
    (&[("CREDENTIAL", "s3cret"), ("CA_FILE", "s3cret")], "unreachable", "ignores CLAIMLOCK_CREDENTIAL, CLAIMLOCK_CA_FILE,"),
    (&[], "remote token", "a token is set, but http://claimlock.invalid"),
    (&[], "remote CA", "a TLS file is set, but http://claimlock.invalid"),
    (&[], "insecure", "constructed"),
    (&[("INSECURE", "true")], "remote token", "constructed"),
    (&[("INSECURE", "false")], "remote token", "not encrypted"),
];

async fn run(program: &str, endpoint: String) -> Result<String, Box<dyn Error>> {
    let mut settings = Settings {
        endpoint,
        ..Settings::default()
    };
    match program {
        "empty tenant" => settings.allow_empty_tenant = true,
        "named tenant" => settings.tenant = "other".into(),
        "unreachable" => settings.call_timeout = Duration::from_millis(100),
        "remote token" => settings.credential = Some("s3cret".into()),
        "remote CA" => settings.ca_pem = Some(Vec::new()),
        "insecure" => {
            (settings.credential, settings.insecure) = (Some("s3cret".into()), Some(true))
        }
        _ => {}
    }
    let kit;
    let client = match program {
        "from_env" => Client::from_env()?,
        "test kit" => {
            kit = start_server();
            kit.client()?
        }
        _ => Client::new(settings)?,
    };
    if is_remote(program) {
        return Ok("constructed".into());
    }
    let request = Request::new(claimlock_client::new_token()).on_lease_over(Policy::TakeOver);
    let Attempt::Claimed(claim) = client.begin(&request).await? else {
        panic!("the key is new");
    };
    claim.try_downstream_key("payment")?;
    let description = format!("{client:?}");
    Ok(format!(
        "derived a key for {}",
        description.split_once("tenant: ").unwrap().1
    ))
}

/// These programs never connect.
fn is_remote(program: &str) -> bool {
    program.starts_with("remote") || program == "insecure"
}

fn start_server() -> TestServer {
    TestServer::start_binary(sibling_binary("claimlock").unwrap()).unwrap()
}

/// Runs itself for each case, because a process cannot safely change its own environment.
#[tokio::test]
async fn variables_are_read_or_reported() {
    let variable = |name| std::env::var_os(name).map(|it| it.into_string().unwrap());
    if let Some(case) = variable("ENVIRONMENT_CASE") {
        let (_, program, expected) = CASES[case.parse::<usize>().unwrap()];
        let result = run(program, variable("CLAIMLOCK_ENDPOINT").unwrap()).await;
        let output = result.unwrap_or_else(|error| error.to_string());
        assert!(
            output.contains(expected) && !output.contains("s3cret"),
            "{output}"
        );
        return;
    }
    let server = start_server();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (case, (variables, program, _)) in CASES.iter().enumerate() {
        let endpoint = match *program {
            "unreachable" => format!("http://{}", silent.local_addr().unwrap()),
            _ if is_remote(program) => REMOTE.to_owned(),
            _ => server.endpoint().to_owned(),
        };
        let output = Command::new(std::env::current_exe().unwrap())
            .env("ENVIRONMENT_CASE", case.to_string())
            .env("CLAIMLOCK_ENDPOINT", endpoint)
            .envs(
                variables
                    .iter()
                    .map(|(name, value)| (format!("CLAIMLOCK_{name}"), value)),
            )
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{variables:?} {program}: {report}");
    }
}

//! Clients in different languages share keys and locks on one server.

use claimlock_conformance::calls::driver::Driver;
use claimlock_conformance::http::Orders;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client's name and the command that starts its driver or order service.
pub type Program = (&'static str, Vec<String>);

/// A request and an equivalent retry.
struct Case {
    name: &'static str,
    target: &'static str,
    headers: &'static str,
    bodies: [String; 2],
}

fn cases() -> Vec<Case> {
    const JSON: &str = "Content-Type: application/json\r\nX-User: anna\r\n";
    let case = |name, target, headers, first: &str, retry: &str| Case {
        name,
        target,
        headers,
        bodies: [first.to_owned(), retry.to_owned()],
    };
    let same = |name, target, headers, body: &str| case(name, target, headers, body, body);
    let form = "--b\r\nContent-Disposition: form-data; name=\"note\"\r\n\r\nthé\r\n\
        --b\r\nContent-Disposition: form-data; name=\"scan\"; filename=\"a b.pdf\"\r\n\
        Content-Type: application/pdf\r\n\r\n%PDF\r\n--b--\r\n";
    let large = json!({"item": "tea", "amount": 3, "note": "x".repeat(300_000)}).to_string();
    #[rustfmt::skip]
    let cases = vec![
        case("json", "/orders", JSON, r#"{"item":"thé","amount":3}"#, r#"{ "amount": 3, "item": "th\u00e9" }"#),
        same("query", "/orders?b=%2F+x&a=", JSON, "{}"),
        same("large", "/orders", JSON, &large),
        same("empty", "/orders", "X-User: 42\r\nX-Do: empty\r\n", ""),
        same("binary", "/orders", "Content-Type: text/plain\r\nX-Do: binary\r\n", "tea"),
        same("gzip", "/orders", "Content-Type: text/plain\r\nAccept-Encoding: gzip\r\nX-Do: gzip\r\n", "tea"),
        same("form", "/orders", "Content-Type: multipart/form-data; boundary=b\r\n", form),
    ];
    cases
}

/// Each middleware replays what each other one stored, and takes over with the same downstream key.
pub async fn share_http_keys(server: SocketAddr, programs: Vec<Program>) {
    let logs = tempfile::tempdir().unwrap();
    let mut services = Vec::new();
    for (name, command) in programs {
        let log = logs.path().join(name);
        let service = Orders::start(&command, server, TIMEOUT, &log).await;
        services.push((name, service.unwrap()));
    }
    for case in cases() {
        for (first, service) in &services {
            let key = format!("{}-{first}", case.name);
            let send = |to, body| post(to, case.target, &key, case.headers, body);
            let original = send(service.addr, &case.bodies[0]).await;
            assert!(matches!(original.status, 201 | 204), "{key}: {original:?}");
            assert_eq!(original.header("idempotency-replayed"), None, "{key}");
            for (other, service) in &services {
                let replay = send(service.addr, &case.bodies[1]).await;
                let context = format!("{key} through {other}");
                let replayed = replay.header("idempotency-replayed");
                assert_eq!(replayed, Some("true"), "{context}: {replay:?}");
                assert_eq!(replay.stored(), original.stored(), "{context}");
            }
        }
    }
    let mut downstream_keys = BTreeSet::new();
    for (attempt, (name, service)) in (1..).zip(&services) {
        let headers = "X-User: anna\r\nX-Do: status=503\r\n";
        let failed = post(service.addr, "/orders", "failing", headers, "").await;
        let expected = u32::to_string(&attempt);
        assert_eq!(failed.header("x-attempt"), Some(&*expected), "{name}");
        downstream_keys.insert(failed.header("x-downstream").unwrap().to_owned());
    }
    assert_eq!(downstream_keys.len(), 1, "{downstream_keys:?}");
}

/// Each client takes over a claim with the same downstream key, adopts a lock, and waits its turn for
/// another.
pub async fn share_claims_and_locks(server: SocketAddr, programs: Vec<Program>) {
    let logs = tempfile::tempdir().unwrap();
    let variables = BTreeMap::from([
        ("CLAIMLOCK_ENDPOINT".to_owned(), format!("http://{server}")),
        ("CLAIMLOCK_TENANT".to_owned(), String::new()),
    ]);
    let start = |(name, command): Program| {
        let driver = Driver::start(&command, &variables, &logs.path().join(name));
        (name, driver.unwrap())
    };
    let mut clients: Vec<_> = programs.into_iter().map(start).collect();

    let mut downstream_keys = BTreeSet::new();
    for (attempt, (name, driver)) in (1..).zip(&mut clients) {
        let request = json!({"as": "c", "scope": "anna", "key": "k", "json": r#"{"amount":3}"#});
        let claimed = call(driver, "begin", request).await;
        assert_eq!(claimed["attempt"], attempt, "{name}: {claimed}");
        let derived = call(driver, "downstreamKey", json!({"of": "c", "name": "é"})).await;
        downstream_keys.insert(derived["key"].as_str().unwrap().to_owned());
        call(driver, "abandon", json!({"of": "c", "effect": "UNKNOWN"})).await;
    }
    assert_eq!(downstream_keys.len(), 1, "{downstream_keys:?}");

    let fixed = json!({"as": "f", "resource": "é", "leaseMs": 120_000, "renew": false});
    let fence = |grant: &Value| -> i64 { grant["fencingToken"].as_str().unwrap().parse().unwrap() };
    let mut granted = call(&mut clients[0].1, "tryLock", fixed).await;
    let mut handed = call(&mut clients[0].1, "handOver", json!({"of": "f"})).await;
    for (name, driver) in clients.iter_mut().rev() {
        let adopted = call(
            driver,
            "adopt",
            json!({"as": "g", "ticket": handed["ticket"]}),
        )
        .await;
        assert!(fence(&adopted) > fence(&granted), "{name}: {adopted}");
        granted = adopted;
        handed = call(driver, "handOver", json!({"of": "g"})).await;
    }

    let (count, mut last_fencing_token) = (clients.len(), 0);
    let lock = |turn: usize| json!({"as": turn.to_string(), "resource": "r", "waitMs": 60_000});
    let mut waiting = clients[0].1.send("lock", lock(0)).await.unwrap();
    for turn in 0..2 * count {
        let [(name, holder), (_, next)] = clients
            .get_disjoint_mut([turn % count, (turn + 1) % count])
            .unwrap();
        let granted = result(holder, waiting).await;
        let fencing_token = fence(&granted);
        assert!(fencing_token > last_fencing_token, "{name}: {granted}");
        last_fencing_token = fencing_token;

        waiting = next.send("lock", lock(turn + 1)).await.unwrap();
        let refused = call(next, "tryLock", json!({"as": "try", "resource": "r"})).await;
        assert_eq!(refused["outcome"], "held", "while {name} holds it");
        assert!(next.try_response(waiting).unwrap().is_none(), "{name}");
        let released = call(holder, "release", json!({"of": turn.to_string()})).await;
        assert_eq!(released["outcome"], "released", "{name}");
    }
}

async fn call(driver: &mut Driver, command: &str, arguments: Value) -> Value {
    let id = driver.send(command, arguments).await.unwrap();
    result(driver, id).await
}

async fn result(driver: &mut Driver, id: u64) -> Value {
    let response = driver.response(id, TIMEOUT).await;
    let response = response.unwrap_or_else(|error| panic!("{error}\n{}", driver.log()));
    response.result.unwrap()
}

#[derive(Debug)]
pub struct Response {
    status: u16,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// What a replay must repeat. Servers differ in the spacing of a content type's parameters.
    fn stored(&self) -> (u16, [Option<String>; 5], &[u8]) {
        #[rustfmt::skip]
        let names = ["content-type", "content-encoding", "location", "x-order", "x-downstream"];
        let headers = names.map(|name| Some(self.header(name)?.replace("; ", ";")));
        (self.status, headers, &self.body)
    }
}

/// Uses HTTP/1.0, so that the response is not chunked and ends with the connection.
pub async fn post(to: SocketAddr, target: &str, key: &str, headers: &str, body: &str) -> Response {
    let length = body.len();
    let user = headers
        .lines()
        .find_map(|line| line.strip_prefix("X-User: "));
    let user = user.unwrap_or("anonymous");
    let request = format!(
        "POST {target} HTTP/1.0\r\nHost: {to}\r\nIdempotency-Key: {key}\r\n\
        X-Authenticated-User: {user}\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    );
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await;
    read.unwrap().unwrap();

    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let head_length = head.parse(&bytes).unwrap().unwrap();
    let text = |header: &httparse::Header<'_>| {
        let value = String::from_utf8_lossy(header.value);
        (header.name.to_lowercase(), value.into_owned())
    };
    Response {
        status: head.code.unwrap(),
        headers: head.headers.iter().map(text).collect(),
        body: bytes[head_length..].to_vec(),
    }
}

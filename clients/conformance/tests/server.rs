//! The server that the suites start.

use claimlock_client::testing::TestServer;
use claimlock_client::{Attempt, Client, Policy, Request};
use claimlock_conformance::options::sibling_binary;
use claimlock_conformance::server::Server;
use tokio::net::{TcpSocket, TcpStream};

async fn start() -> Server {
    let program = sibling_binary("claimlock").unwrap();
    Server::start(&program, &[])
        .await
        .expect("the server starts")
}

fn client(server: &Server) -> Client {
    Client::connect_lazily(format!("http://{}", server.grpc())).expect("an endpoint")
}

fn request() -> Request {
    Request::new("key").on_lease_over(Policy::TakeOver)
}

#[tokio::test]
async fn killed_server_keeps_ports_reserved() {
    let mut server = start().await;
    server.kill().await.expect("it is running");
    for port in [server.grpc(), server.http()] {
        // Without SO_REUSEADDR, binding conflicts whenever automatic port assignment would.
        let socket = TcpSocket::new_v4().expect("a socket");
        assert!(socket.bind(port).is_err(), "{port} is not reserved");
        assert!(TcpStream::connect(port).await.is_err(), "{port} is open");
    }
}

#[tokio::test]
async fn restart_keeps_ports_and_data() {
    let mut server = start().await;
    let ports = (server.grpc(), server.http());
    let claimed = client(&server).begin(&request()).await;
    let claimed = claimed.unwrap();
    server.kill().await.unwrap();
    assert!(server.kill().await.is_err(), "it is still running");
    server.start_again().await.expect("it starts");
    assert_eq!((server.grpc(), server.http()), ports);
    let retry = client(&server).begin(&request()).await;
    let retry = retry.unwrap();
    assert!(
        matches!(retry, claimlock_client::Attempt::InFlight(_)),
        "{retry:?} after {claimed:?}"
    );
    server.stop().await.expect("it stops");
}

#[tokio::test]
async fn test_server_runs_until_dropped() {
    assert!(TestServer::start_binary("/missing/claimlock").is_err());
    let server = TestServer::start_binary(sibling_binary("claimlock").unwrap()).unwrap();
    let client = server.client().unwrap();
    let attempt = client.begin(&request()).await.unwrap();
    assert!(matches!(attempt, Attempt::Claimed(_)));

    let mut connection =
        std::net::TcpStream::connect(&server.endpoint()["http://".len()..]).unwrap();
    drop(server);
    connection.set_nonblocking(true).unwrap();
    let end = std::io::copy(&mut connection, &mut std::io::sink());
    assert_ne!(
        end.map_err(|error| error.kind()),
        Err(std::io::ErrorKind::WouldBlock)
    );
}

//! The service that the suites start.

use claimlock_client::{Client, Request};
use claimlock_conformance::options::beside_this_program;
use claimlock_conformance::server::Service;
use tokio::net::{TcpSocket, TcpStream};

async fn start() -> Service {
    let program = beside_this_program("claimlock").expect("this program is somewhere");
    Service::start(&program, &[])
        .await
        .expect("the service starts")
}

fn client(service: &Service) -> Client {
    Client::connect_lazily(format!("http://{}", service.grpc())).expect("an endpoint")
}

#[tokio::test]
async fn the_ports_of_a_killed_server_stay_reserved_and_refuse_connections() {
    let mut service = start().await;
    service.kill().await.expect("it is running");
    for port in [service.grpc(), service.http()] {
        // Without SO_REUSEADDR, binding conflicts whenever automatic port assignment would.
        let socket = TcpSocket::new_v4().expect("a socket");
        assert!(socket.bind(port).is_err(), "{port} is not reserved");
        assert!(TcpStream::connect(port).await.is_err(), "{port} is open");
    }
}

#[tokio::test]
async fn a_service_that_is_killed_and_started_again_has_its_ports_and_what_it_knew() {
    let mut service = start().await;
    let ports = (service.grpc(), service.http());
    let claimed = client(&service).begin(&Request::new("key")).await;
    let claimed = claimed.expect("the service answers");
    service.kill().await.expect("it runs");
    assert!(service.kill().await.is_err(), "it runs still");
    service.start_again().await.expect("it starts");
    assert_eq!((service.grpc(), service.http()), ports);
    let again = client(&service).begin(&Request::new("key")).await;
    let again = again.expect("the service answers");
    assert!(
        matches!(again, claimlock_client::Attempt::InFlight(_)),
        "{again:?} after {claimed:?}"
    );
    service.stop().await.expect("it stops");
}

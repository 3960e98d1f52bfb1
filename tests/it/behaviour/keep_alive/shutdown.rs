//! SIGTERM with every kind of client connected: leases and queue positions survive.

use super::*;
use crate::support::program::Program;
use crate::support::raw::preface;
use nix::sys::signal::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// Waits on `first` until it drains, then on `second`. Returns the fencing token.
async fn wait_across_drain(name: String, first: Coordination, second: Coordination) -> i64 {
    let request = waiting_lock("busy", &name);
    assert_draining(request.clone().send(first).await);
    let grant = request.send(second.clone()).await.unwrap().acquired();
    release("busy", &name).send(second).await.unwrap();
    grant.fencing_token
}

async fn terminate(clients: usize, grace: Duration) {
    let f = Fixture::start(Backend::Redis).await;
    let flag = format!("--drain-grace={}s", grace.as_secs());
    let mut program = Program::serve(&f.redis.url(), &[&flag]).await;
    program.wait_until_ready().await;
    let connections = join_all((0..5).map(|_| program.coordination())).await;
    hold_lock(&f, "busy").await;
    let (mut streams, mut waiters) = (Vec::new(), Vec::new());
    for n in 0..clients {
        let client = connections[n % connections.len()].clone();
        let mut stream = Stream::open(&client).await;
        let lease = hold_lock(&f, &n.to_string()).await;
        stream.renew_until_close(&lease).await;
        streams.push(stream);
        waiters.push(tokio::spawn(wait_across_drain(
            n.to_string(),
            client,
            f.client(),
        )));
        wait_for_queue(&f, "busy", n + 1).await;
    }
    let lease = hold_lock(&f, "unread").await;
    let unread = never_read(program.coordination().await, &lease).await;
    let mut silent = TcpStream::connect(program.grpc).await.unwrap();
    silent.write_all(&preface()).await.unwrap();
    silent.peek(&mut [0]).await.unwrap();

    program.signal(Signal::SIGTERM);
    let drained = join_all(streams.into_iter().map(Stream::drained));
    let exit = timeout(grace + Duration::from_secs(5), program.wait());
    let (responses, exit) = tokio::join!(drained, exit);
    assert!(exit.unwrap().success(), "{}", program.log());
    assert_eq!(responses.concat(), []);
    drop(unread);

    for resource in (0..clients).map(|n| n.to_string()).chain(["unread".into()]) {
        f.call(acquire(&resource, "b")).await.held();
    }
    wait_for_waiters(f.service.http, clients).await;
    f.call(release("busy", "a")).await.released();
    let tokens = timeout(BOUND, join_all(waiters)).await.unwrap();
    let tokens: Vec<_> = tokens.into_iter().map(Result::unwrap).collect();
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_sigterm() {
    terminate(8, Duration::from_secs(1)).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_sigterm() {
    terminate(100, Duration::from_secs(5)).await;
}

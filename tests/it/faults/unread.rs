//! Requests whose deadline passes while they are unread, for example during a throttle's pause.

mod transports;

use crate::support::builders::*;
use crate::support::calls::watch_lock;
use crate::support::certificates::{certificates, tls_settings};
use crate::support::leases::{LONG, hold_claim, hold_lock, long_claim, long_lock, plateau};
use crate::support::leases::{waiting_claim, waiting_lock};
use crate::support::listings::{list_locks, locks_page};
use crate::support::metrics::{Scrape, handled};
use crate::support::outcome::Request as _;
use crate::support::pipeline::Pipelined as _;
use crate::support::program::Program;
use crate::support::proxy::{Proxy, Upstream};
use crate::support::requests::{abandon, complete, release, renew_claim, renew_lock};
use crate::support::service::patient;
use crate::support::{BOUND, Backend, Fixture, eventually};
use claimlock_client::proto::AbandonEffect;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nix::sys::signal::Signal;
use prost::Message as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Request};
use transports::{Caller, TRANSPORTS, Transport};

/// Expires early in the throttle's pause, which lasts a second.
const SHORT: Duration = ms(100);
/// Expires in the pause too, but is long enough to execute a request on a busy machine.
const MEDIUM: Duration = ms(700);
const CALLS_IN_PAUSE: usize = 11;

/// Cancels enough calls at once for the longest pause of this address's new connections.
async fn throttle(grpc: SocketAddr, http: SocketAddr, ca: Option<&Path>) {
    const CALLS: u32 = 400;
    let proxy = Proxy::start(Upstream::Tcp(grpc));
    let caller = Caller::new(Transport::Grpc, proxy.addr(), ca);
    let watch = async |wait| {
        let message = watch_lock("free", 0, wait).encode_to_vec();
        caller.send("WatchLock", message, LONG).await
    };
    assert_eq!(watch(Duration::ZERO).await, Code::Ok);
    let series = handled("CoordinationService", "WatchLock", "Canceled");
    let cancelled = async || Scrape::at(http).await.value(&series);
    let expected = cancelled().await + f64::from(CALLS);
    let mut waiting = FuturesUnordered::from_iter((0..CALLS).map(|_| watch(BOUND)));
    let all_are_read = async {
        for _ in 0..3 {
            watch(Duration::ZERO).await;
        }
    };
    tokio::select! {
        biased;
        code = waiting.next() => panic!("a wait ended with {code:?}"),
        () = all_are_read => drop(proxy),
    }
    eventually("the cancellations", async || {
        (cancelled().await >= expected).then_some(())
    })
    .await;
}

/// Sends requests that expire in the pause. `name` prefixes their keys and resources.
async fn call_during_pause(f: &Fixture, caller: &Caller, name: &str) {
    let [late, waiter, live, done, undone, kept] = &names(name);
    let expired = Code::DeadlineExceeded;
    let abandon = abandon(undone, "a", AbandonEffect::None);
    let cases: [_; CALLS_IN_PAUSE] = [
        (long_lock(late, "a").into_call(), SHORT, expired),
        (long_claim(late, "a").into_call(), SHORT, expired),
        (waiting_lock(waiter, "a").into_call(), SHORT, expired),
        (waiting_claim(waiter, "a").into_call(), SHORT, expired),
        // The control: the same requests within their deadline.
        (long_lock(live, "a").into_call(), BOUND, Code::Ok),
        (long_claim(live, "a").into_call(), BOUND, Code::Ok),
        // These are better executed late than lost.
        (release(done, "a").into_call(), MEDIUM, Code::Ok),
        (complete(done, "a", b"paid").into_call(), MEDIUM, Code::Ok),
        (abandon.into_call(), MEDIUM, Code::Ok),
        (renew_lock(kept, "a").into_call(), MEDIUM, Code::Ok),
        (renew_claim(kept, "a").into_call(), MEDIUM, Code::Ok),
    ];
    join_all(cases.map(async |(call, timeout, expected)| {
        let code = caller.call(call.clone(), timeout).await;
        assert_eq!(code, expected, "{call:?}");
    }))
    .await;
    for name in [late, waiter] {
        assert_eq!(f.get_lock(name).await, None);
        assert_eq!(f.get_claim(name).await, None);
    }
    assert_eq!(f.holders(live).await, ["holder a"]);
    f.call(long_lock(done, "b")).await.acquired();
    f.call(long_claim(done, "b")).await.replay();
}

fn names(prefix: &str) -> [String; 6] {
    ["late", "waiter", "live", "done", "undone", "kept"].map(|name| format!("{prefix}-{name}"))
}

/// A stall would make the requests outlast `MEDIUM`, or arrive after the pause.
#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_expired_requests_are_not_granted() {
    let (f, certificates) = (Fixture::start(Backend::Redis).await, certificates());
    let ca_file = certificates.path().join("ca.pem");
    for ca in [None, Some(ca_file.as_path())] {
        let mut settings = patient();
        settings.tls = ca.and(tls_settings(certificates.path(), None).tls);
        let server = f.serve(settings).await;
        let callers = TRANSPORTS.map(|transport| {
            let name = format!("{transport:?}-tls-{}", ca.is_some());
            (Caller::new(transport, server.grpc, ca), name)
        });
        for (caller, name) in &callers {
            // On a busy machine, the TLS handshakes could outlast the pause.
            caller.connect(CALLS_IN_PAUSE).await;
            for held in &names(name)[3..] {
                hold_lock(&f, held).await;
                hold_claim(&f, held).await;
            }
        }

        throttle(server.grpc, server.http, ca).await;
        let during = callers.iter();
        join_all(during.map(|(caller, name)| call_during_pause(&f, caller, name))).await;

        // Neither the pause nor idle time is charged to a later request on the same connection.
        sleep(MEDIUM).await;
        for (caller, name) in &callers {
            let call = long_lock(name, "a").into_call();
            assert_eq!(caller.call(call, MEDIUM).await, Code::Ok, "{name}");
        }
    }
}

/// Gives the server half of the time, as a CPU quota does.
async fn limit_cpu(program: &Program) -> ! {
    loop {
        for signal in [Signal::SIGSTOP, Signal::SIGCONT] {
            program.signal(signal);
            sleep(SHORT / 2).await;
        }
    }
}

/// Fifty stubs send 13,000 calls for 1,000 locks, and cancel each at its deadline. They do so in
/// waves, because an unoptimised server that receives all at once is too slow to grant any.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_failed_calls_leave_few_locks_held() {
    const WAVES: usize = 10;
    const STUBS_PER_WAVE: u32 = 5;
    const CALLS_PER_STUB: u32 = 260;
    const LOCKS_PER_WAVE: u32 = 100;
    let f = Fixture::start(Backend::Redis).await;
    let program = Program::ready(&f.redis.url(), &[]).await;
    for wave in 0..WAVES {
        let stubs = join_all((0..STUBS_PER_WAVE).map(|_| program.coordination())).await;
        let call = async |number: u32| {
            let stub = number / CALLS_PER_STUB;
            sleep(ms(40) * stub).await;
            let name = format!("{wave}-{}", number % LOCKS_PER_WAVE);
            let mut request = Request::new(long_lock(&name, &number.to_string()));
            request.set_timeout(SHORT);
            let result = stubs[stub as usize].clone().acquire_lock(request).await;
            result.expect_err("Redis is paused");
        };
        // In the other waves, only the stubs' own cancellations can start the throttle.
        if wave.is_multiple_of(2) {
            throttle(program.grpc, program.http, None).await;
        }
        f.redis.stop_process();
        let calls = (0..STUBS_PER_WAVE * CALLS_PER_STUB).map(call);
        tokio::select! {
            _ = limit_cpu(&program) => {}
            _ = FuturesUnordered::from_iter(calls).count() => program.signal(Signal::SIGCONT),
        }
        // The server cannot know what arrived while it was stopped.
        sleep(SHORT).await;
        f.redis.resume_process();

        // The control: a request behind each stub's expired ones is served.
        join_all(stubs.iter().map(async |stub| {
            let probe = async || renew_lock("probe", "a").send(stub.clone()).await.ok();
            eventually("the backlog to be read", probe).await;
        }))
        .await;
    }
    let held = plateau(0, async || list_locks(&f, locks_page(500, "")).await.len()).await;
    eprintln!("{held} locks are held by failed calls");
    assert!(held <= 10);
}

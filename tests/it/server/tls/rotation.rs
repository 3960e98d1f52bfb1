//! Certificates that change under a service.

use crate::support::answers::claimed;
use crate::support::certificates::{
    caller, certificates, connection, expired_certificates, speaking_tls,
};
use crate::support::metrics::Scrape;
use crate::support::pipeline::Pipeline;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, proto_duration};
use crate::support::service::{Coordination, Service};
use crate::support::stream::{Expect as _, Stream, keep, lock_ref};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::domain::tls::ClientCertificates;
use claimlock::rpc::proto::AcquireLockRequest;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;
use tokio::task::JoinHandle;

const CALLERS: usize = 4;

/// The files that a service has, put there one after the other as people do.
struct Mounted(TempDir);

impl Mounted {
    fn new() -> Self {
        Self(TempDir::new().expect("a temporary folder"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn certificate_of(&self, folder: &Path) {
        for name in ["server.pem", "server.key"] {
            fs::copy(folder.join(name), self.path(name)).expect("a file");
        }
    }

    /// Those that a file of authorities names.
    fn authorities(&self, name: &str, folders: &[&Path]) -> PathBuf {
        let pem = folders.iter().map(|folder| fs::read(folder.join("ca.pem")));
        let pem: Result<Vec<_>, _> = pem.collect();
        fs::write(self.path(name), pem.expect("files").concat()).expect("a new file");
        self.path(name)
    }
}

/// Callers that claim one key after another, each over one connection or over a new one each time.
struct Load {
    calls: Arc<[AtomicUsize; 2 * CALLERS]>,
    over: Arc<AtomicBool>,
    callers: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(address: SocketAddr, trusts: &Path, shows: &Arc<Mutex<PathBuf>>) -> Self {
        let (calls, over) = (
            Arc::new(Default::default()),
            Arc::new(AtomicBool::new(false)),
        );
        let caller = |number: usize| {
            let (trusts, shows) = (trusts.to_owned(), shows.clone());
            let (calls, over): (Arc<[AtomicUsize; _]>, _) = (Arc::clone(&calls), over.clone());
            tokio::spawn(async move {
                let connect = || {
                    let shows = shows.lock().expect("no panic").clone();
                    connection(address, caller(&trusts, Some(&shows)))
                };
                let mut client = connect();
                while !over.load(Ordering::Relaxed) {
                    let made = calls[number].load(Ordering::Relaxed);
                    claimed(client.claim(claim(&format!("{number}-{made}"), "a")).await);
                    calls[number].store(made + 1, Ordering::Relaxed);
                    if number >= CALLERS {
                        client = connect();
                    }
                }
            })
        };
        Self {
            callers: (0..2 * CALLERS).map(caller).collect(),
            calls,
            over,
        }
    }

    /// Waits until each caller has made two more calls, of which one began after this did.
    async fn goes_on(&self) {
        let made = || {
            self.calls
                .each_ref()
                .map(|calls| calls.load(Ordering::Relaxed))
        };
        let before = made();
        eventually("each caller to go on", async || {
            let mut callers = before.iter().zip(made());
            callers.all(|(before, now)| now >= before + 2).then_some(())
        })
        .await;
    }

    /// Ends it; panics where a call had failed.
    async fn finish(self) {
        self.over.store(true, Ordering::Relaxed);
        for caller in self.callers {
            caller.await.expect("no call fails");
        }
    }
}

/// Waits until such a caller is let in, or is not.
async fn lets_in(address: SocketAddr, trusts: &Path, shows: &Path, wanted: bool) {
    eventually(
        "new connections to be taken by other certificates",
        async || {
            static NEXT: AtomicUsize = AtomicUsize::new(0);
            let key = format!("probe-{}", NEXT.fetch_add(1, Ordering::Relaxed));
            let mut client = connection(address, caller(trusts, Some(shows)));
            (client.claim(claim(&key, "a")).await.is_ok() == wanted).then_some(())
        },
    )
    .await;
}

#[tokio::test]
async fn stress_certificate_key_and_authority_are_rotated_under_load_without_a_failed_call() {
    let (old, new) = (certificates(), certificates());
    let (old, new) = (old.path(), new.path());
    let mounted = Mounted::new();
    mounted.certificate_of(old);
    let clients = ClientCertificates {
        authorities: mounted.authorities("clients.pem", &[old]),
        required: true,
    };
    let redis = RedisServer::start().await;
    let settings = Settings {
        store_timeout: BOUND,
        ..speaking_tls(mounted.0.path(), Some(clients))
    };
    let service = Service::with(&redis, settings).await;
    let address = service.grpc;

    let both = mounted.authorities("trusted.pem", &[old, new]);
    let shows = Arc::new(Mutex::new(old.to_owned()));
    let load = Load::start(address, &both, &shows);
    let mut holder: Coordination = connection(address, caller(&both, Some(old)));
    let lock = AcquireLockRequest {
        lease: proto_duration(10 * BOUND),
        ..acquire("lock", "a")
    };
    let held = holder.acquire_lock(lock).await;
    held.expect("a lock that nobody has");
    let mut kept = Stream::open(&holder).await;
    let pipeline = Pipeline::open(&holder).await;
    let streams_go_on = async |kept: &mut Stream, key: &str| {
        kept.ask(keep(&lock_ref("lock", "a"))).await.renewed();
        claimed(pipeline.ask(claim(key, "a")).await);
    };
    streams_go_on(&mut kept, "before").await;
    load.goes_on().await;

    // Clients of both authorities are let in for as long as there are such.
    mounted.authorities("clients.pem", &[old, new]);
    mounted.certificate_of(new);
    lets_in(address, &new.join("ca.pem"), new, true).await;
    new.clone_into(&mut shows.lock().expect("no panic"));
    load.goes_on().await;
    streams_go_on(&mut kept, "between").await;

    mounted.authorities("clients.pem", &[new]);
    lets_in(address, &both, old, false).await;
    load.goes_on().await;
    streams_go_on(&mut kept, "after").await;
    load.finish().await;
    pipeline.finish().await.expect("the stream ends well");
}

#[tokio::test]
async fn certificates_that_are_of_no_use_leave_the_old_ones_in_force() {
    const EXPIRES: &str = "claimlock_tls_certificate_expiry_timestamp_seconds";
    let (old, new, expired) = (certificates(), certificates(), expired_certificates());
    let mounted = Mounted::new();
    mounted.certificate_of(old.path());
    let [certificate, key] = ["server.pem", "server.key"].map(|name| mounted.path(name));
    let flags = [
        "--tls-cert-file",
        certificate.to_str().expect("UTF-8"),
        "--tls-key-file",
        key.to_str().expect("UTF-8"),
    ];
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &flags).await;
    program.is_ready().await;
    let until = Scrape::at(program.http).await.value(EXPIRES);
    let startup = program.log().len();
    let logs = async |level: &str, field: &str| {
        let matches = |line: &str| line.contains(level) && line.contains(field);
        eventually(&format!("{level} with {field}"), async || {
            program.log()[startup..].lines().any(matches).then_some(())
        })
        .await;
    };

    fs::copy(new.path().join("server.pem"), &certificate).expect("a file");
    logs("ERROR", "error=").await;
    mounted.certificate_of(expired.path());
    logs("ERROR", "expires=").await;
    lets_in(program.grpc, &old.path().join("ca.pem"), old.path(), true).await;
    assert_eq!(Scrape::at(program.http).await.value(EXPIRES), until);
    mounted.certificate_of(new.path());
    logs("INFO", "expires=").await;
    lets_in(program.grpc, &new.path().join("ca.pem"), old.path(), true).await;
}

#[tokio::test]
async fn an_authority_of_clients_that_is_withdrawn_counts_no_longer_though_the_services_own_certificate_has_expired()
 {
    let (old, new, expired) = (certificates(), certificates(), expired_certificates());
    let (old, new) = (old.path(), new.path());
    let mounted = Mounted::new();
    mounted.certificate_of(old);
    let clients = ClientCertificates {
        authorities: mounted.authorities("clients.pem", &[old]),
        required: true,
    };
    let redis = RedisServer::start().await;
    let settings = speaking_tls(mounted.0.path(), Some(clients));
    let service = Service::with(&redis, settings).await;
    let trusts = old.join("ca.pem");
    lets_in(service.grpc, &trusts, old, true).await;
    mounted.certificate_of(expired.path());
    mounted.authorities("clients.pem", &[new]);
    lets_in(service.grpc, &trusts, old, false).await;
    lets_in(service.grpc, &trusts, new, true).await;
}

#[tokio::test]
async fn an_expired_certificate_can_be_renewed_under_the_service_that_started_with_it() {
    let (expired, new) = (expired_certificates(), certificates());
    let mounted = Mounted::new();
    mounted.certificate_of(expired.path());
    let redis = RedisServer::start().await;
    let settings = speaking_tls(mounted.0.path(), None);
    let service = Service::with(&redis, settings).await;
    lets_in(
        service.grpc,
        &expired.path().join("ca.pem"),
        new.path(),
        false,
    )
    .await;
    mounted.certificate_of(new.path());
    lets_in(service.grpc, &new.path().join("ca.pem"), new.path(), true).await;
}

//! Certificates that change while the server runs.

use crate::support::certificates::{
    caller, certificates, connection, expired_certificates, tls_settings,
};
use crate::support::metrics::Scrape;
use crate::support::pipeline::Pipeline;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, proto_duration};
use crate::support::responses::claimed;
use crate::support::service::{Coordination, Service};
use crate::support::stream::{Expect as _, Stream, keep, lock_ref};
use crate::support::{BOUND, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::AcquireLockRequest;
use claimlock_common::tls::ClientCertificates;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;
use tokio::task::JoinHandle;

const CALLERS: usize = 4;

/// The server's files, which are replaced one at a time.
struct Mounted(TempDir);

impl Mounted {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn install(&self, dir: &Path) {
        for name in ["server.pem", "server.key"] {
            fs::copy(dir.join(name), self.path(name)).unwrap();
        }
    }

    /// Writes a bundle of these directories' CAs.
    fn authorities(&self, name: &str, dirs: &[&Path]) -> PathBuf {
        let pem = dirs.iter().map(|dir| fs::read(dir.join("ca.pem")));
        let pem: Result<Vec<_>, _> = pem.collect();
        fs::write(self.path(name), pem.unwrap().concat()).unwrap();
        self.path(name)
    }
}

/// Callers that claim keys in a loop. Half of them reconnect for each call.
struct Load {
    calls: Arc<[AtomicUsize; 2 * CALLERS]>,
    stopped: Arc<AtomicBool>,
    callers: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(address: SocketAddr, ca: &Path, identity: &Arc<Mutex<PathBuf>>) -> Self {
        let (calls, stopped) = (
            Arc::new(Default::default()),
            Arc::new(AtomicBool::new(false)),
        );
        let caller = |number: usize| {
            let (ca, identity) = (ca.to_owned(), identity.clone());
            let (calls, stopped): (Arc<[AtomicUsize; _]>, _) =
                (Arc::clone(&calls), stopped.clone());
            tokio::spawn(async move {
                let connect = || {
                    let identity = identity.lock().unwrap().clone();
                    connection(address, caller(&ca, Some(&identity)))
                };
                let mut client = connect();
                while !stopped.load(Ordering::Relaxed) {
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
            stopped,
        }
    }

    /// Waits until each caller has finished a call that started after now.
    async fn progress(&self) {
        let made = || {
            self.calls
                .each_ref()
                .map(|calls| calls.load(Ordering::Relaxed))
        };
        let before = made();
        eventually("each caller to progress", async || {
            let mut callers = before.iter().zip(made());
            callers.all(|(before, now)| now >= before + 2).then_some(())
        })
        .await;
    }

    /// Panics if any call failed.
    async fn finish(self) {
        self.stopped.store(true, Ordering::Relaxed);
        for caller in self.callers {
            caller.await.unwrap();
        }
    }
}

/// Waits until new connections with this identity are accepted, or refused.
async fn wait_for_acceptance(address: SocketAddr, ca: &Path, identity: &Path, is_accepted: bool) {
    eventually("the new certificates to apply", async || {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let key = format!("probe-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let mut client = connection(address, caller(ca, Some(identity)));
        (client.claim(claim(&key, "a")).await.is_ok() == is_accepted).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_rotation_under_load() {
    let (old, new) = (certificates(), certificates());
    let (old, new) = (old.path(), new.path());
    let mounted = Mounted::new();
    mounted.install(old);
    let clients = ClientCertificates {
        authorities: mounted.authorities("clients.pem", &[old]),
        required: true,
    };
    let redis = RedisServer::start().await;
    let settings = Config {
        store_timeout: BOUND,
        ..tls_settings(mounted.0.path(), Some(clients))
    };
    let service = Service::with(&redis, settings).await;
    let address = service.grpc;

    let both = mounted.authorities("trusted.pem", &[old, new]);
    let identity = Arc::new(Mutex::new(old.to_owned()));
    let load = Load::start(address, &both, &identity);
    let mut holder: Coordination = connection(address, caller(&both, Some(old)));
    let lock = AcquireLockRequest {
        lease: proto_duration(10 * BOUND),
        ..acquire("lock", "a")
    };
    let held = holder.acquire_lock(lock).await;
    held.unwrap();
    let mut keep_alive = Stream::open(&holder).await;
    let pipeline = Pipeline::open(&holder).await;
    let use_streams = async |keep_alive: &mut Stream, key: &str| {
        keep_alive
            .call(keep(&lock_ref("lock", "a")))
            .await
            .renewed();
        pipeline.call(claim(key, "a")).await.claimed();
    };
    use_streams(&mut keep_alive, "before").await;
    load.progress().await;

    // Both CAs are trusted during the rotation.
    mounted.authorities("clients.pem", &[old, new]);
    mounted.install(new);
    wait_for_acceptance(address, &new.join("ca.pem"), new, true).await;
    new.clone_into(&mut identity.lock().unwrap());
    load.progress().await;
    use_streams(&mut keep_alive, "between").await;

    mounted.authorities("clients.pem", &[new]);
    wait_for_acceptance(address, &both, old, false).await;
    load.progress().await;
    use_streams(&mut keep_alive, "after").await;
    load.finish().await;
    pipeline.finish().await.unwrap();
}

#[tokio::test]
async fn invalid_update_is_ignored() {
    const EXPIRES: &str = "claimlock_tls_certificate_expiry_timestamp_seconds";
    let (old, new, expired) = (certificates(), certificates(), expired_certificates());
    let mounted = Mounted::new();
    mounted.install(old.path());
    let [certificate, key] = ["server.pem", "server.key"].map(|name| mounted.path(name));
    let flags = [
        "--tls-cert-file",
        certificate.to_str().unwrap(),
        "--tls-key-file",
        key.to_str().unwrap(),
    ];
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &flags).await;
    program.wait_until_ready().await;
    let until = Scrape::at(program.http).await.value(EXPIRES);
    let startup = program.log().len();
    let logs = async |level: &str, field: &str| {
        let matches = |line: &str| line.contains(level) && line.contains(field);
        eventually(&format!("{level} with {field}"), async || {
            program.log()[startup..].lines().any(matches).then_some(())
        })
        .await;
    };

    fs::copy(new.path().join("server.pem"), &certificate).unwrap();
    logs("ERROR", "error=").await;
    mounted.install(expired.path());
    logs("ERROR", "expires=").await;
    wait_for_acceptance(program.grpc, &old.path().join("ca.pem"), old.path(), true).await;
    assert_eq!(Scrape::at(program.http).await.value(EXPIRES), until);
    mounted.install(new.path());
    logs("INFO", "expires=").await;
    wait_for_acceptance(program.grpc, &new.path().join("ca.pem"), old.path(), true).await;
}

#[tokio::test]
async fn ca_is_revoked_despite_expired_certificate() {
    let (old, new, expired) = (certificates(), certificates(), expired_certificates());
    let (old, new) = (old.path(), new.path());
    let mounted = Mounted::new();
    mounted.install(old);
    let clients = ClientCertificates {
        authorities: mounted.authorities("clients.pem", &[old]),
        required: true,
    };
    let redis = RedisServer::start().await;
    let settings = tls_settings(mounted.0.path(), Some(clients));
    let service = Service::with(&redis, settings).await;
    let ca = old.join("ca.pem");
    wait_for_acceptance(service.grpc, &ca, old, true).await;
    mounted.install(expired.path());
    mounted.authorities("clients.pem", &[new]);
    wait_for_acceptance(service.grpc, &ca, old, false).await;
    wait_for_acceptance(service.grpc, &ca, new, true).await;
}

#[tokio::test]
async fn expired_certificate_is_renewed() {
    let (expired, new) = (expired_certificates(), certificates());
    let mounted = Mounted::new();
    mounted.install(expired.path());
    let redis = RedisServer::start().await;
    let settings = tls_settings(mounted.0.path(), None);
    let service = Service::with(&redis, settings).await;
    wait_for_acceptance(
        service.grpc,
        &expired.path().join("ca.pem"),
        new.path(),
        false,
    )
    .await;
    mounted.install(new.path());
    wait_for_acceptance(service.grpc, &new.path().join("ca.pem"), new.path(), true).await;
}

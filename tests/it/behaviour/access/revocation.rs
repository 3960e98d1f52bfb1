//! Revoking a credential ends its open streams and waits, but not its leases.

use super::*;
use crate::support::Outcome;
use crate::support::calls::get_lock;
use crate::support::leases::*;

const ROLES: [&str; 3] = ["claim", "lock", "read"];

/// Enforces the guaranteed 5 s. It counts ticks, which a loaded machine delays as much as the server.
async fn within_five_seconds<T>(future: impl Future<Output = T>) -> T {
    let ticks = async {
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        biased;
        output = future => output,
        () = ticks => panic!("still open 5 s after the revocation"),
    }
}

#[behaviour(claims, locks)]
async fn bearer_token(backend: Backend) {
    let tables = ["old", "new"].map(|name| credential(name, &[TENANT], &ROLES));
    let file = CredentialsFile::new(&tables);
    let (f, clients) = start(backend, &file).await;
    let [old, new] = ["old", "new"].map(|name| clients.with_token(token_of(name)));
    let (old_pipe, new_pipe) = (
        open_pipeline(&old).await.unwrap(),
        open_pipeline(&new).await.unwrap(),
    );
    let grant = old_pipe.call(long_lock("mine", "a")).await.acquired();
    new_pipe.call(long_lock("busy", "b")).await.acquired();
    new_pipe.call(long_claim("busy", "b")).await.claimed();
    let (mut old_stream, mut new_stream) = (open(&old).await.unwrap(), open(&new).await.unwrap());
    let lease = in_tenant(TENANT, lock_ref("mine", "a"));
    old_stream.renew_until_close(&lease).await;

    let spawn = |rpc: Rpc, clients: &Clients| {
        let clients = clients.clone();
        tokio::spawn(async move { rpc.send(&clients).await })
    };
    let piped = old_pipe.send(waiting_lock("busy", "piped"));
    let lock_wait = spawn(Rpc::new("lock", waiting_lock("busy", "unary")), &old);
    let claim_wait = spawn(Rpc::new("claim", waiting_claim("busy", "unary")), &old);
    let request = with_bearer(new.token.as_deref(), waiting_lock("busy", "stays"));
    let mut client = f.client();
    let stays = tokio::spawn(async move { client.acquire_lock(request).await });
    let mut client = ServerReflectionClient::new(f.service.channel().await);
    let request = with_bearer(old.token.as_deref(), tokio_stream::pending());
    let mut reflection = client.server_reflection_info(request).await.unwrap();
    eventually("three waiters", async || {
        let request = with_bearer(new.token.as_deref(), get_lock("busy"));
        let lock = f.admin().get_lock(request).await.unwrap().into_inner().lock;
        (lock?.queue_length == 3).then_some(())
    })
    .await;

    file.write(&tables[1]);
    within_five_seconds(async {
        assert_unauthenticated(old_stream.try_next().await);
        assert_unauthenticated(piped.result().await);
        assert_unauthenticated(old_pipe.closed().await);
        assert_unauthenticated(lock_wait.await.unwrap());
        assert_unauthenticated(claim_wait.await.unwrap());
        assert_unauthenticated(reflection.get_mut().message().await);
    })
    .await;
    assert_unauthenticated(old.call(acquire("mine", "a")).await);

    // The lease survives despite `end_on_close`.
    new_pipe.call(acquire("mine", "b")).await.held();
    let retry = new_pipe.call(long_lock("mine", "a")).await.acquired();
    assert!(retry.already_held);
    assert_eq!(retry.fencing_token, grant.fencing_token);
    new_stream.renew(&lease).await;
    assert!(!stays.is_finished());
    new_pipe.call(release("busy", "b")).await.released();
    Outcome::from(stays.await.unwrap().unwrap().into_inner()).acquired();
}

#[tokio::test]
async fn certificate_rule_shadowed_or_removed() {
    let (stores, certificates) = (Stores::start(Backend::Redis).await, certificates());
    let general = certificate_rule("general", TENANT, &["claim", "lock"]);
    let stricter = certificate_rule("stricter", TENANT, &["claim"]);
    let file = CredentialsFile::new(std::slice::from_ref(&general));
    let (_server, clients) = serve_mtls(&stores, &file, certificates.path()).await;
    clients.call(acquire("r", "a")).await.unwrap();
    let lease = in_tenant(TENANT, lock_ref("r", "a"));
    let mut stream = open(&clients).await.unwrap();
    stream.renew(&lease).await;

    file.write(&format!("{stricter}{general}"));
    assert_unauthenticated(within_five_seconds(stream.try_next()).await);
    let mut stream = open(&clients).await.unwrap();
    assert_eq!(
        stream.call(keep(&lease)).await.error().reason,
        "ROLE_REQUIRED"
    );

    file.write("# no credentials");
    assert_unauthenticated(within_five_seconds(stream.try_next()).await);
    assert_unauthenticated(clients.call(acquire("r", "a")).await);
}

#[tokio::test]
async fn invalid_file_is_ignored_and_logged_once() {
    let logs = Logs::capture();
    let [first, second] = ["first", "second"].map(|name| credential(name, &[TENANT], &ROLES));
    let file = CredentialsFile::new(std::slice::from_ref(&first));
    let (_f, clients) = start(Backend::Redis, &file).await;
    let call = async |name| {
        clients
            .with_token(token_of(name))
            .call(claim("k", "a"))
            .await
    };
    let errors = || {
        let mut lines = logs.of("claimlock::access::gate");
        lines.retain(|line| line["level"] == "ERROR");
        lines
    };

    // The token was pasted instead of its digest.
    let secret = token_of("second");
    file.write(&format!(
        "{first}\n[[credential]]\nname = 'second'\nsha256 = '{secret}'\ntenants = ['shop']\nroles = ['lock']\n"
    ));
    let error = eventually("an error", async || errors().pop()).await["error"].to_string();
    for part in ["credentials.toml", "line 9", "sha256"] {
        assert!(error.contains(part), "{error}");
    }
    call("first").await.unwrap();
    file.write(&format!("{first}\n{second}"));
    eventually("a reload", async || call("second").await.ok()).await;
    assert_eq!(errors().len(), 1, "{:?}", errors());
    for line in logs.all() {
        assert!(!line.to_string().contains(&secret), "{line}");
    }
}

#[tokio::test]
async fn expiry() {
    let stores = Stores::start(Backend::Redis).await;
    #[expect(
        clippy::disallowed_methods,
        reason = "credentials expire by the wall clock"
    )]
    let expires = std::time::SystemTime::now() + Duration::from_secs(4);
    let expires = humantime::format_rfc3339_seconds(expires).to_string();
    let file = CredentialsFile::new(&[expiring("a", &[TENANT], &ROLES, Some(&expires))]);
    let server = stores.serve(settings(&file)).await;
    let clients = Clients::of(&server).await.with_token(token_of("a"));
    assert_unauthenticated(open(&clients).await.unwrap().try_next().await);
}

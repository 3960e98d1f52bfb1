//! What a span says about a wait, and about the holders in its way on another instance.

use super::*;
use crate::support::Outcome;
use crate::support::leases::*;
use crate::support::requests::{abandon, release};
use crate::support::service::Coordination;
use claimlock_client::proto::AbandonEffect;

const HOLDER: &str = "claimlock.holder.trace_id";

/// Two exporting instances. Only the second has `--trace-identifiers`.
struct Pair {
    f: Fixture,
    collector: Collector,
    servers: [Program; 2],
    clients: [Coordination; 2],
}

fn trace_id(trace: u8) -> String {
    format!("{trace:032x}")
}

fn in_trace<T>(trace: u8, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let parent = format!("00-{}-{SPAN}-01", trace_id(trace)).parse();
    request
        .metadata_mut()
        .insert("traceparent", parent.unwrap());
    request
}

impl Pair {
    async fn start(backend: Backend) -> Self {
        let (f, collector) = (
            Fixture::start(backend).await,
            Collector::start("grpc").await,
        );
        let start = async |identifiers| {
            let mut variables = vec![("CLAIMLOCK_TRACE_IDENTIFIERS", identifiers)];
            variables.extend(
                f.ledger_url
                    .as_deref()
                    .map(|url| ("CLAIMLOCK_LEDGER_URL", url)),
            );
            serve(&f.redis, &collector, &variables).await
        };
        let servers = [start("false").await, start("true").await];
        let clients = [
            servers[0].coordination().await,
            servers[1].coordination().await,
        ];
        Self {
            f,
            collector,
            servers,
            clients,
        }
    }

    fn on(&self, instance: usize) -> Coordination {
        self.clients[instance].clone()
    }

    async fn span(&self, trace: u8, name: &str) -> ExportedSpan {
        let is_wanted =
            |it: &ExportedSpan| it.trace_id() == trace_id(trace) && it.span.name.ends_with(name);
        let find = async || self.collector.spans().into_iter().find(is_wanted);
        eventually(&format!("{name} in trace {trace}"), find).await
    }

    /// Asserts the call's outcome, and that it links to the calls of these traces, the first being its holder.
    async fn assert_links(
        &self,
        trace: u8,
        method: &str,
        outcome: &str,
        holders: &[u8],
    ) -> ExportedSpan {
        let (call, mut grants) = (self.span(trace, method).await, Vec::new());
        for holder in holders {
            let grant = self.span(*holder, method).await.span;
            grants.push((grant.trace_id, grant.span_id));
        }
        let links = call
            .span
            .links
            .iter()
            .cloned()
            .map(|it| (it.trace_id, it.span_id));
        assert_eq!(Vec::from_iter(links), grants, "trace {trace}");
        assert_eq!(call.attribute(OUTCOME), Some(outcome), "trace {trace}");
        assert_eq!(
            call.attributes.get(HOLDER).cloned(),
            holders.first().map(|it| trace_id(*it))
        );
        call
    }

    /// Asserts the reason and the status of the loss below the grant of this trace.
    async fn assert_loss(&self, trace: u8, method: &str, reason: &str, is_error: bool) {
        let (grant, lost) = (
            self.span(trace, method).await,
            self.span(trace, "lease lost").await,
        );
        assert_eq!(lost.span.parent_span_id, grant.span.span_id);
        assert_eq!(lost.attribute("claimlock.loss_reason"), Some(reason));
        assert_eq!(lost.status().0 == 2, is_error, "trace {trace}");
    }

    /// The traces that have a loss, once per span.
    async fn losses(mut self) -> Vec<String> {
        for server in &mut self.servers {
            server.terminate().await;
        }
        let lost = self
            .collector
            .spans()
            .into_iter()
            .filter(|it| it.span.name == "lease lost");
        let mut traces = Vec::from_iter(lost.map(|it| it.trace_id()));
        traces.sort();
        traces
    }
}

fn number(span: &ExportedSpan, name: &str) -> Option<i64> {
    Some(
        span.attribute(&format!("claimlock.{name}"))?
            .parse()
            .unwrap(),
    )
}

#[tokio::test]
async fn waiter_names_the_holder_that_blocked_it_longest() {
    let p = Pair::start(Backend::Redis).await;
    let granted = p.on(0).acquire_lock(in_trace(1, long_lock("r", "a"))).await;
    let token = Outcome::from(granted.unwrap().into_inner())
        .acquired()
        .fencing_token;
    p.on(1)
        .acquire_lock(in_trace(2, long_lock("r", "x")))
        .await
        .unwrap();
    let shown = Shell::new(p.f.service.grpc).stdout(0, "locks get r").await;
    assert!(
        shown.contains(&format!("{token}  {}", trace_id(1))),
        "{shown}"
    );
    let mut waiters = Vec::new();
    for (trace, instance, name) in [(3, 0, "b"), (4, 1, "c"), (5, 0, "d")] {
        let mut client = p.on(instance);
        let request = in_trace(trace, waiting_lock("r", name));
        waiters.push(tokio::spawn(
            async move { client.acquire_lock(request).await },
        ));
        wait_for_queue(&p.f, "r", waiters.len()).await;
    }
    // The last waiter is not first in the queue while b holds the lock, so it makes no attempt.
    for (waiter, (name, hold)) in waiters.into_iter().zip([("a", 0), ("b", 600), ("c", 200)]) {
        tokio::time::sleep(ms(hold)).await;
        p.f.call(release("r", name)).await.released();
        waiter.await.unwrap().unwrap();
    }

    let first = p.assert_links(1, "AcquireLock", "acquired", &[]).await;
    assert_eq!(
        [number(&first, "fencing_token"), number(&first, "waited_ms")],
        [Some(token), None]
    );
    let refused = p.assert_links(2, "AcquireLock", "held", &[1]).await;
    assert_eq!(refused.attribute("claimlock.holder.name"), Some("holder a"));
    let second = p.assert_links(3, "AcquireLock", "acquired", &[1]).await;
    assert_eq!(second.attribute("claimlock.holder.name"), None);
    assert_eq!(number(&second, "waiters_ahead"), Some(0));
    let last = p.span(5, "AcquireLock").await;
    assert_eq!(last.attribute(HOLDER), Some(&*trace_id(3)));
    assert_eq!(
        (last.span.links.len(), number(&last, "waiters_ahead")),
        (3, Some(2))
    );
    let duration = (last.span.end_time_unix_nano - last.span.start_time_unix_nano) / 1_000_000;
    assert!((800..=duration).contains(&number(&last, "waited_ms").unwrap().cast_unsigned()));
    assert_eq!(p.losses().await, [""; 0]);
}

#[tokio::test]
async fn ended_locks() {
    let mut p = Pair::start(Backend::Redis).await;
    let locks = [
        (1, "fixed"),
        (2, "left"),
        (3, "delayed"),
        (4, "forced"),
        (5, "released"),
        (6, "crashed"),
    ];
    for (trace, name) in locks {
        let lock = acquire(name, "a").lease(secs(60));
        let lock = match name {
            "forced" | "released" => lock.lease(HOUR),
            "delayed" => lock.lock_delay(secs(60)),
            // A library's renewed lease, whose holder stops before the first renewal.
            "crashed" => lock.lease(secs(55)).default_lock_delay(secs(5)),
            _ => lock,
        };
        p.on(0).acquire_lock(in_trace(trace, lock)).await.unwrap();
    }
    let mut stream = Stream::open(&p.f.client()).await;
    stream.renew(&lock_ref("left", "a")).await;
    p.f.elapse(secs(61)).await;
    p.on(0)
        .release_lock(release("released", "a"))
        .await
        .unwrap();
    Clients::at(p.servers[1].grpc)
        .await
        .call(force_release("forced"))
        .await
        .unwrap();
    for (trace, name) in locks {
        p.on(1)
            .acquire_lock(in_trace(trace + 10, acquire(name, "b")))
            .await
            .unwrap();
    }
    for (trace, outcome, holders) in [
        (11, "acquired", &[1][..]),
        (12, "acquired", &[2]),
        (13, "held", &[3]),
        (15, "acquired", &[]),
    ] {
        p.assert_links(trace, "AcquireLock", outcome, holders).await;
    }
    // The holder's own call finds the loss, in another trace. A second one adds no span.
    for _ in 0..2 {
        p.on(0)
            .renew_lock(in_trace(20, renew_for("delayed", "a", HOUR)))
            .await
            .unwrap();
    }
    let late = p.span(20, "RenewLock").await;
    assert_eq!(late.attribute("claimlock.loss_reason"), Some("lease_over"));
    for (trace, reason, is_error) in [
        (2, "taken_over", false),
        (3, "lease_over", true),
        (4, "forced", true),
        (6, "taken_over", false),
    ] {
        p.assert_loss(trace, "AcquireLock", reason, is_error).await;
    }
    // The fixed lease expired as intended.
    assert_eq!(p.losses().await, [2, 3, 4, 6].map(trace_id));
}

#[tokio::test]
async fn claims() {
    for backend in [Backend::Redis, Backend::Ledger] {
        let mut p = Pair::start(backend).await;
        p.on(0)
            .claim(in_trace(1, long_claim("k", "a")))
            .await
            .unwrap();
        p.on(1).claim(in_trace(2, claim("k", "x"))).await.unwrap();
        p.on(1)
            .claim(in_trace(3, claim("k", "x").operation("other")))
            .await
            .unwrap();
        let mut waiters = Vec::new();
        for (trace, name) in [(4, "b"), (5, "c")] {
            let (mut client, request) = (p.on(1), in_trace(trace, waiting_claim("k", name)));
            waiters.push(tokio::spawn(async move { client.claim(request).await }));
            wait_for_waiters(p.servers[1].http, waiters.len()).await;
        }
        p.on(0)
            .abandon(abandon("k", "a", AbandonEffect::None))
            .await
            .unwrap();
        waiters.remove(0).await.unwrap().unwrap();
        tokio::time::sleep(secs(2)).await;
        p.on(0).complete(complete("k", "b", b"done")).await.unwrap();
        waiters.remove(0).await.unwrap().unwrap();

        for (trace, request) in [(6, claim("lax", "a")), (7, strict_claim("strict", "a"))] {
            p.on(0)
                .claim(in_trace(trace, request.lease(secs(60))))
                .await
                .unwrap();
        }
        p.f.elapse(secs(61)).await;
        for (trace, request) in [(8, claim("lax", "b")), (9, strict_claim("strict", "b"))] {
            p.on(1).claim(in_trace(trace, request)).await.unwrap();
        }

        for (trace, outcome, holders, ahead) in [
            (2, "in_flight", &[1][..], None),
            (3, "mismatch", &[1], None),
            (4, "claimed", &[1], Some(0)),
            (5, "replay", &[4, 1], Some(1)),
            (8, "claimed", &[6], None),
            (9, "uncertain", &[7], None),
        ] {
            let call = p.assert_links(trace, "Claim", outcome, holders).await;
            assert_eq!(number(&call, "waiters_ahead"), ahead, "{backend:?} {trace}");
            assert_eq!(number(&call, "waited_ms").is_some(), ahead.is_some());
            assert_eq!(
                number(&call, "fencing_token").is_some(),
                outcome == "claimed"
            );
            assert!(call.attributes["claimlock.holder.name"].starts_with("holder "));
        }
        p.assert_loss(6, "Claim", "taken_over", true).await;
        p.assert_loss(7, "Claim", "lease_over", true).await;
        assert_eq!(p.losses().await, [6, 7].map(trace_id));
    }
}

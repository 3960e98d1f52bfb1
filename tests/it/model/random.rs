//! Random sequences of calls, on the service and on the oracle written from the tables: every answer must be one that
//! the tables allow, expiry included.

use crate::model::Settings as ModelSettings;
use crate::model::check::{self, Subject, World};
use crate::model::coverage::Coverage;
use crate::model::ops::{self, Op};
use crate::support::pipeline::Pipeline;
use crate::support::postgres;
use crate::support::redis::RedisServer;
use crate::support::service::{Admin, Coordination, Service};
use claimlock::config::Settings;
use claimlock::rpc::proto;
use futures_util::StreamExt;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, TestRunner};
use redis::aio::MultiplexedConnection;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Response, Status};
use tonic_types::StatusExt as _;

/// Most of a sequence is waiting for something to end.
const AT_ONCE: usize = 32;
/// Each takes seconds.
const SHRINKING_STEPS: usize = 60;
const MEMORY: Duration = Duration::from_millis(1_700);
const MAX_RETENTION: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_about_a_claim_is_one_that_the_tables_allow() {
    agrees_with_the_oracle("claims", ops::claims(20..=60)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_about_a_lock_is_one_that_the_tables_allow() {
    agrees_with_the_oracle("locks", ops::locks(20..=60)).await;
}

async fn agrees_with_the_oracle(what: &str, sequences: impl Strategy<Value = Vec<Op>>) {
    let redis = Arc::new(RedisServer::start().await);
    let settings = Settings {
        memory: MEMORY,
        max_retention: MAX_RETENTION,
        store_timeout: Duration::from_secs(20),
        ..Settings::default()
    };
    let ledger = match &settings.ledger.url {
        Some(url) => Some(postgres::connect(url.expose()).await.expect("it answers")),
        None => None,
    };
    let service = Service::with(&redis, settings).await;
    let ledger = Arc::new(ledger);
    let mut subjects = Vec::new();
    // Every other sequence goes over a stream that all of them share.
    for stream in [
        None,
        Some(Pipeline::open(&service.coordination().await).await),
    ] {
        subjects.push(RealService {
            coordination: service.coordination().await,
            stream,
            admin: service.admin().await,
            redis: redis.connect().await,
            server: redis.clone(),
            ledger: ledger.clone(),
        });
    }
    let subject = |case: usize| &subjects[case % subjects.len()];

    let mut runner = TestRunner::default();
    let trees: Vec<_> = (0..Config::default().cases)
        .map(|_| sequences.new_tree(&mut runner).expect("a sequence"))
        .collect();
    let results: Vec<_> = futures_util::stream::iter(trees.into_iter().enumerate())
        .map(|(case, tree)| {
            let (subject, world) = (subject(case), world(&format!("{what}-{case}")));
            async move {
                let result = check::run(subject, &world, &tree.current()).await;
                (tree, result)
            }
        })
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;

    let mut coverage = Coverage::default();
    for (case, (mut tree, result)) in results.into_iter().enumerate() {
        match result {
            Ok(covered) => coverage.add(&covered),
            Err(disagreement) => {
                let again = format!("{what}-again-{case}");
                let smallest = shrink(subject(case), &mut tree, &again).await;
                panic!("{}", smallest.unwrap_or(disagreement));
            }
        }
    }
    assert!(
        coverage.sequences_cut_short() < usize::try_from(Config::default().cases).expect("few") / 2,
        "the machine was too slow to tell: {coverage}"
    );
    assert!(redis.keys_without_expiry().await.is_empty());
}

/// The last disagreement on the way to a smaller sequence, if it shows again at all.
async fn shrink(
    subject: &RealService,
    tree: &mut impl ValueTree<Value = Vec<Op>>,
    prefix: &str,
) -> Option<Box<check::Disagreement>> {
    let mut smallest = None;
    for step in 0..SHRINKING_STEPS {
        let world = world(&format!("{prefix}-{step}"));
        let goes_on = match check::run(subject, &world, &tree.current()).await {
            Err(disagreement) => {
                smallest = Some(disagreement);
                tree.simplify()
            }
            Ok(_) => tree.complicate(),
        };
        if !goes_on {
            break;
        }
    }
    smallest
}

fn world(prefix: &str) -> World {
    let micros = |duration: Duration| i64::try_from(duration.as_micros()).expect("seconds");
    World {
        tenant: "property".to_owned(),
        prefix: prefix.to_owned(),
        settings: ModelSettings {
            memory_us: micros(MEMORY),
            max_retention_us: micros(MAX_RETENTION),
        },
        // A copy of what a ledger says is older by its way to Redis, and so told as having less time left.
        tolerance_us: 0,
    }
}

struct RealService {
    coordination: Coordination,
    /// Where its calls go, but for those of operators, if not by themselves.
    stream: Option<Pipeline>,
    admin: Admin,
    redis: MultiplexedConnection,
    server: Arc<RedisServer>,
    ledger: Arc<Option<tokio_postgres::Client>>,
}

/// On a stream the message alone says which field is wrong: each part of it begins with the name.
fn with_fields(status: Status) -> Status {
    let mut details = status.get_error_details();
    if status.code() == Code::InvalidArgument {
        for part in status.message().split("; ") {
            let field = part.split(' ').next().unwrap_or_default();
            details.add_bad_request_violation(field, part);
        }
    }
    Status::with_error_details(status.code(), status.message(), details)
}

macro_rules! calls {
    ($($client:ident.$call:ident($request:ident) -> $response:ident $(or $stream:ident)?;)*) => {
        $(async fn $call(&self, request: proto::$request) -> Result<proto::$response, Status> {
            $(if let Some(stream) = &self.$stream {
                let answer = stream.ask(request).await;
                return answer.map(Response::into_inner).map_err(with_fields);
            })?
            self.$client.clone().$call(request).await.map(Response::into_inner)
        })*
    };
}

impl Subject for RealService {
    async fn now_us(&self) -> i64 {
        let mut redis = self.redis.clone();
        let time = redis::cmd("TIME").query_async(&mut redis).await;
        let (seconds, micros): (i64, i64) = time.expect("redis tells the time");
        seconds * 1_000_000 + micros
    }

    async fn lose_key(&self, tenant: &str, key: &str) -> bool {
        // No key of this test has a character that is encoded.
        let pattern = format!("cl:c:{{{tenant}/*{key}}}*");
        for key in self.server.list(&format!("KEYS {pattern}")).await {
            self.server.delete(&key).await;
        }
        if let Some(ledger) = &*self.ledger {
            let delete = "DELETE FROM claimlock.claims WHERE tenant = $1 AND key = $2";
            let deleted = ledger.execute(delete, &[&tenant, &key]).await;
            deleted.expect("the ledger deletes rows");
        }
        true
    }

    calls! {
        coordination.claim(ClaimRequest) -> ClaimResponse or stream;
        coordination.renew_claim(RenewClaimRequest) -> RenewClaimResponse or stream;
        coordination.complete(CompleteRequest) -> CompleteResponse or stream;
        coordination.abandon(AbandonRequest) -> AbandonResponse or stream;
        coordination.acquire_lock(AcquireLockRequest) -> AcquireLockResponse or stream;
        coordination.renew_lock(RenewLockRequest) -> RenewLockResponse or stream;
        coordination.release_lock(ReleaseLockRequest) -> ReleaseLockResponse or stream;
        admin.get_claim(GetClaimRequest) -> GetClaimResponse;
        admin.resolve_claim(ResolveClaimRequest) -> ResolveClaimResponse;
        admin.get_lock(GetLockRequest) -> GetLockResponse;
        admin.force_release_lock(ForceReleaseLockRequest) -> ForceReleaseLockResponse;
    }
}

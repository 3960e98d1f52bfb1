//! What a tenant may have of one service: what is refused over it, what never is, and that others do not notice.

use crate::support::answers::{
    Answer, abandoned, acquired, claim_renewed, claimed, completed, held, in_flight, lock_renewed,
    released,
};
use crate::support::credentials::{CredentialsFile, bearing, credential, token_of};
use crate::support::eventually;
use crate::support::failures::{invalid, told};
use crate::support::metrics::Scrape;
use crate::support::pipeline::{OnStream, Pipeline};
use crate::support::receipts::with_made_up_receipt;
use crate::support::redis::RedisServer;
use crate::support::requests::{
    abandon, acquire, claim, complete, millis, proto_duration, release, renew_claim, renew_lock,
};
use crate::support::service::{Admin, Coordination, Service, patient};
use crate::support::stream::{Expect as _, Stream, claim_ref, detach, keep};
use claimlock::config::Settings;
use claimlock::domain::name::Tenant;
use claimlock::domain::quota::{Quota, Quotas};
use claimlock::rpc::proto::{
    AbandonEffect, AcquireLockRequest, ClaimRequest, GetClaimRequest, GetLockRequest,
    ListClaimsRequest, ListLocksRequest, RenewClaimRequest,
};
use futures_util::future::join_all;
use std::collections::HashMap;
use std::time::Duration;
use tonic::{Code, Status};

const HOUR: Duration = Duration::from_secs(3600);

/// A service on which those who name no tenant have a quota, and all others none.
struct World {
    redis: RedisServer,
    service: Service,
    client: Coordination,
    stream: Pipeline,
}

/// How a call goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Alone,
    OnStream,
}

const WAYS: [Way; 2] = [Way::Alone, Way::OnStream];

impl World {
    async fn start(quota: Quota) -> Self {
        let tenant = Tenant::parse("default".to_owned()).expect("a tenant");
        let settings = Settings {
            quotas: Quotas {
                tenants: HashMap::from([(tenant, quota)]),
                ..Quotas::default()
            },
            ..patient()
        };
        let redis = RedisServer::start().await;
        let service = Service::with(&redis, settings).await;
        let client = service.coordination().await;
        Self {
            stream: Pipeline::open(&client).await,
            redis,
            service,
            client,
        }
    }

    async fn ask<C: OnStream>(&self, way: Way, call: C) -> Answer<C::Answer> {
        match way {
            Way::Alone => call.alone(self.client.clone()).await,
            Way::OnStream => self.stream.ask(call).await,
        }
    }

    async fn refused(&self, quota: &str) -> f64 {
        let series = format!("claimlock_quota_refused_total{{quota=\"{quota}\"}}");
        Scrape::of(&self.service).await.value(&series)
    }

    /// Claims new keys until one is refused, which the answer is.
    async fn claims_all_it_may(&self, way: Way) -> (ClaimRequest, Status) {
        for number in 0.. {
            let request = claim(&format!("{way:?}-{number}"), "a");
            if let Err(status) = self.ask(way, request.clone()).await {
                return (request, status);
            }
        }
        unreachable!("numbers do not end")
    }
}

/// When a call that was refused over this quota may come again.
#[track_caller]
fn over(quota: &str, status: &Status) -> Duration {
    let told = told(status);
    assert_eq!(
        (told.code, told.reason.as_str()),
        (Code::ResourceExhausted, "QUOTA_EXCEEDED")
    );
    assert!(status.message().contains(quota), "{status:?}");
    told.retry_after.expect("a RetryInfo")
}

#[tokio::test]
async fn over_its_rate_a_tenant_is_told_when_to_come_back_and_nothing_happened() {
    let world = World::start(Quota {
        calls_per_second: Some(1),
        calls_burst: Some(3),
        ..Quota::default()
    })
    .await;
    for way in WAYS {
        let (request, status) = world.claims_all_it_may(way).await;
        let after = over("calls-per-second", &status);
        assert!(after <= Duration::from_secs(2), "{after:?}");
        let of_another = ClaimRequest {
            tenant: "another".to_owned(),
            ..request.clone()
        };
        for number in 0..20 {
            let key = format!("{way:?}-{number}");
            let request = ClaimRequest {
                key,
                ..of_another.clone()
            };
            claimed(world.ask(way, request).await);
        }
        tokio::time::sleep(after).await;
        let claimed = claimed(world.ask(way, request).await);
        assert_eq!((claimed.attempt, claimed.already_held), (1, false));
    }
    assert!(world.refused("calls-per-second").await >= 2.0);
}

#[tokio::test]
async fn whoever_has_got_something_can_finish_it_however_far_over_its_quotas_its_tenant_is() {
    for way in WAYS {
        let world = World::start(Quota {
            calls_per_second: Some(1),
            calls_burst: Some(12),
            calls_in_flight: Some(1),
            waiters: Some(1),
            keep_alive_leases: Some(1),
            ..Quota::default()
        })
        .await;
        let name = |what: &str| format!("{what}-{way:?}");
        let (done, given_up, lock) = (name("done"), name("given-up"), name("lock"));
        claimed(world.ask(way, claim(&done, "a")).await);
        claimed(world.ask(way, claim(&given_up, "a")).await);
        acquired(world.ask(way, acquire(&lock, "a")).await);
        world.claims_all_it_may(way).await;

        let mut leases = Stream::open(&world.client).await;
        for _ in 0..30 {
            claim_renewed(world.ask(way, renew_claim(&done, "a")).await);
            lock_renewed(world.ask(way, renew_lock(&lock, "a")).await);
            for key in [&done, &given_up] {
                leases.ask(keep(&claim_ref(key, "a"))).await.renewed();
            }
        }
        completed(world.ask(way, complete(&done, "a", b"x")).await);
        abandoned(
            world
                .ask(way, abandon(&given_up, "a", AbandonEffect::None))
                .await,
        );
        released(world.ask(way, release(&lock, "a")).await);
    }
}

#[tokio::test]
async fn what_a_tenant_stores_by_receipts_alone_counts_against_what_it_begins_next() {
    for way in WAYS {
        let world = World::start(Quota {
            calls_per_second: Some(1),
            calls_burst: Some(3),
            ..Quota::default()
        })
        .await;
        let held = claimed(world.ask(way, claim("held", "a")).await);
        for number in 0..30 {
            let completion = complete(&format!("unheard-of-{number}"), "a", b"x");
            let completion = with_made_up_receipt(completion, held.fencing_token);
            completed(world.ask(way, completion).await);
        }
        let refused = world.ask(way, claim("next", "a")).await;
        over(
            "calls-per-second",
            &refused.expect_err("it has begun enough"),
        );
        completed(world.ask(way, complete("held", "a", b"x")).await);
    }
}

#[tokio::test]
async fn a_renewal_gets_the_lease_that_a_claim_could_no_longer_be_made_with() {
    let world = World::start(Quota {
        max_lease: Duration::from_secs(30),
        max_response_body: Some(3),
        ..Quota::default()
    })
    .await;
    for way in WAYS {
        let key = format!("{way:?}");
        let for_long = ClaimRequest {
            lease: millis(30_001),
            ..claim(&key, "a")
        };
        let refused = world.ask(way, for_long.clone()).await;
        let refused = told(&refused.expect_err("it is too long"));
        assert_eq!(refused.code, Code::InvalidArgument);
        let of_another = ClaimRequest {
            tenant: "another".to_owned(),
            ..for_long
        };
        claimed(world.ask(way, of_another).await);
        let lock = AcquireLockRequest {
            lease: millis(30_001),
            ..acquire(&key, "a")
        };
        let refused = world.ask(way, lock).await;
        assert_eq!(
            refused.expect_err("it is too long").code(),
            Code::InvalidArgument
        );

        claimed(world.ask(way, claim(&key, "a")).await);
        let renewal = RenewClaimRequest {
            lease: proto_duration(HOUR),
            ..renew_claim(&key, "a")
        };
        let renewed = claim_renewed(world.ask(way, renewal).await);
        assert!(renewed.lease_left.expect("a lease").seconds > 3000);
    }
    let mut client = world.client.clone();
    let too_large = client.complete(complete("Alone", "a", b"four")).await;
    assert_eq!(
        told(&too_large.expect_err("it is too large")),
        invalid("TOO_LARGE", &["response.body"])
    );
    completed(client.complete(complete("Alone", "a", b"xyz")).await);
}

#[tokio::test]
async fn a_wait_is_cut_to_what_its_tenant_may_and_answered_with_how_things_stand() {
    let world = World::start(Quota {
        max_wait: Duration::from_millis(50),
        ..Quota::default()
    })
    .await;
    claimed(world.ask(Way::Alone, claim("key", "a")).await);
    acquired(world.ask(Way::Alone, acquire("lock", "a")).await);
    for way in WAYS {
        let claiming = ClaimRequest {
            wait: millis(20_000),
            ..claim("key", "b")
        };
        in_flight(world.ask(way, claiming).await);
        let acquiring = AcquireLockRequest {
            wait: proto_duration(HOUR),
            ..acquire("lock", "b")
        };
        held(world.ask(way, acquiring).await);
    }
}

#[tokio::test]
async fn whoever_lists_all_of_several_tenants_without_end_is_told_to_wait_and_others_are_not() {
    let file = CredentialsFile::new(&[
        credential("teams", &["team-*"], &["read"]),
        credential("shops", &["shop-*"], &["read"]),
    ]);
    let settings = Settings {
        quotas: Quotas {
            for_all: Quota {
                calls_per_second: Some(1),
                calls_burst: Some(3),
                ..Quota::default()
            },
            ..Quotas::default()
        },
        ..file.settings()
    };
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, settings).await;
    let mut admin = service.admin().await;
    let mut list = async |name: &str| {
        let request = ListLocksRequest {
            all_tenants: true,
            ..ListLocksRequest::default()
        };
        let token = token_of(name);
        admin.list_locks(bearing(Some(&token), request)).await
    };
    let refused = eventually("a listing to be refused", async || {
        list("teams").await.err()
    })
    .await;
    over("calls-per-second", &refused);
    list("shops").await.expect("it has asked for nothing yet");
}

#[tokio::test]
async fn no_more_calls_are_at_work_than_may_be_and_there_is_room_when_one_ends() {
    let world = World::start(Quota {
        calls_in_flight: Some(2),
        ..Quota::default()
    })
    .await;
    claimed(world.ask(Way::Alone, claim("held", "a")).await);
    for way in WAYS {
        // Whatever is asked now stays at work until it goes on.
        world.redis.stop_process();
        let names = ["a", "b", "c", "d"].map(|name| format!("{name}-{way:?}"));
        let mut working: Vec<_> = names
            .iter()
            .map(|name| Box::pin(world.ask(way, claim(name, "a"))))
            .collect();
        let mut refused = 0;
        while refused < 2 {
            let (answer, _, left) = futures_util::future::select_all(working).await;
            over("calls-in-flight", &answer.expect_err("no one else answers"));
            refused += 1;
            working = left;
        }
        let mut admin = world.service.admin().await;
        for status in looks(&mut admin).await {
            over("calls-in-flight", &status.expect_err("it is no less work"));
        }
        let mut finishing = Box::pin(world.ask(way, renew_claim("held", "a")));
        let asked = tokio::time::timeout(Duration::from_millis(100), &mut finishing).await;
        asked.expect_err("the store does not answer");
        world.redis.resume_process();
        claim_renewed(finishing.await);
        for answer in join_all(working).await {
            claimed(answer);
        }
        for looked in looks(&mut admin).await {
            looked.expect("there is room");
        }
    }
}

/// What comes of each way to look at what a tenant has.
async fn looks(admin: &mut Admin) -> [Result<(), Status>; 4] {
    let (tenant, key, resource) = ("default".to_owned(), "held".to_owned(), "lock".to_owned());
    let claim = GetClaimRequest {
        tenant: tenant.clone(),
        key,
        ..GetClaimRequest::default()
    };
    let lock = GetLockRequest {
        tenant: tenant.clone(),
        resource,
    };
    let claims = ListClaimsRequest {
        tenant: tenant.clone(),
        ..ListClaimsRequest::default()
    };
    let locks = ListLocksRequest {
        tenant,
        ..ListLocksRequest::default()
    };
    [
        admin.get_claim(claim).await.map(drop),
        admin.get_lock(lock).await.map(drop),
        admin.list_claims(claims).await.map(drop),
        admin.list_locks(locks).await.map(drop),
    ]
}

fn waits(name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        wait: proto_duration(HOUR),
        ..acquire("lock", name)
    }
}

#[tokio::test]
async fn of_waits_that_are_cancelled_or_broken_off_none_counts_any_more() {
    const MOST: usize = 20;
    let world = World::start(Quota {
        waiters: Some(20),
        ..Quota::default()
    })
    .await;
    let lease = AcquireLockRequest {
        lease: proto_duration(HOUR),
        ..acquire("lock", "holder")
    };
    acquired(world.ask(Way::Alone, lease).await);
    for round in 0..3 {
        let name = |way: &str, number: usize| format!("{way}-{round}-{number}");
        // As many as there may be, by all ways in which one can end before its time, and more than that.
        let stream = Pipeline::open(&world.service.coordination().await).await;
        let cancelled: Vec<_> = (0..MOST)
            .map(|number| stream.send(waits(&name("cancelled", number))))
            .collect();
        for (number, sent) in cancelled.iter().enumerate() {
            if number % 2 == 0 {
                stream.cancel(sent.request_id);
            }
        }
        let dropped: Vec<_> = (0..MOST)
            .map(|number| {
                let (mut client, request) = (world.client.clone(), waits(&name("dropped", number)));
                tokio::spawn(async move { client.acquire_lock(request).await })
            })
            .collect();
        eventually("one to be refused", async || {
            (world.refused("waiters").await > f64::from(round)).then_some(())
        })
        .await;
        dropped.iter().for_each(tokio::task::JoinHandle::abort);
        stream.hang_up();
        eventually("nobody to wait", async || {
            let waiters = Scrape::of(&world.service).await.value("claimlock_waiters");
            (waiters == 0.0).then_some(())
        })
        .await;

        let mut waiting: Vec<_> = (0..MOST)
            .map(|number| world.stream.send(waits(&name("last", number))))
            .collect();
        let one_more = world.stream.ask(waits("one more")).await;
        over("waiters", &one_more.expect_err("there is no room"));
        assert!(waiting.iter_mut().all(|sent| sent.waits()));
        for sent in waiting {
            world.stream.cancel(sent.request_id);
            let cancelled = sent.comes().await.expect_err("it is cancelled");
            assert_eq!(cancelled.code(), Code::Cancelled);
        }
    }
}

#[tokio::test]
async fn while_streams_keep_as_many_leases_as_they_may_nothing_new_is_granted() {
    let world = World::start(Quota {
        keep_alive_leases: Some(2),
        ..Quota::default()
    })
    .await;
    let mut leases = Stream::open(&world.client).await;
    for key in ["a", "b", "c"] {
        claimed(world.ask(Way::Alone, claim(key, "a")).await);
    }
    // What has been granted is kept, also beyond the quota.
    for key in ["a", "b", "c"] {
        leases.ask(keep(&claim_ref(key, "a"))).await.renewed();
    }
    for way in WAYS {
        let refused = world.ask(way, claim("d", "a")).await;
        over("keep-alive-leases", &refused.expect_err("there are three"));
        let refused = world.ask(way, acquire("d", "a")).await;
        over("keep-alive-leases", &refused.expect_err("there are three"));
    }
    for key in ["a", "b"] {
        leases.ask(detach(&claim_ref(key, "a"))).await.renewed();
    }
    claimed(world.ask(Way::Alone, claim("d", "a")).await);
    leases.ask(keep(&claim_ref("d", "a"))).await.renewed();
    let refused = world.ask(Way::Alone, claim("e", "a")).await;
    over("keep-alive-leases", &refused.expect_err("there are two"));
    drop(leases);
    eventually("the stream's leases to count no more", async || {
        world.ask(Way::Alone, claim("e", "a")).await.ok()
    })
    .await;
}

#[tokio::test]
async fn a_connection_has_no_more_streams_than_it_may() {
    let world = World::start(Quota {
        streams_per_connection: Some(2),
        ..Quota::default()
    })
    .await;
    // The world's own is the first.
    let leases = Stream::open(&world.client).await;
    let mut client = world.client.clone();
    let refused = client.keep_alive(tokio_stream::pending()).await;
    over(
        "streams-per-connection",
        &refused.expect_err("there are two"),
    );
    let refused = client.pipeline(tokio_stream::pending()).await;
    over(
        "streams-per-connection",
        &refused.expect_err("there are two"),
    );
    Stream::open(&world.service.coordination().await).await;
    drop(leases);
    eventually("room for another", async || {
        client.pipeline(tokio_stream::pending()).await.ok()
    })
    .await;
}

//! Responses to renewals and detaches.

use super::*;
use crate::support::outcome::assert_about;

#[behaviour(claims, locks)]
async fn lease_left(f: &mut Fixture) {
    let lock = f.call(acquire("r", "a")).await.acquired().fencing_token;
    let key = f.call(claim("k", "a")).await.claimed().fencing_token;
    let mut stream = open(&f.service).await;
    for (lease, fencing_token) in [(lock_ref("r", "a"), lock), (claim_ref("k", "a"), key)] {
        for (request, seconds) in [
            (keep(&lease), 30),
            (with_lease(Duration::from_secs(60), keep(&lease)), 60),
            // A renewal never shortens a lease.
            (keep(&lease), 60),
            // A detach does not renew, whether or not the lease is still attached.
            (with_lease(LONG, detach(&lease)), 60),
            (with_lease(LONG, detach(&lease)), 60),
        ] {
            let renewed = stream.call(request).await.renewed();
            assert_about(to_millis(renewed.lease_left), Duration::from_secs(seconds));
            assert_eq!(renewed.fencing_token, fencing_token);
        }
    }
}

#[behaviour(locks)]
async fn lock_survives_reconnects(f: &mut Fixture) {
    let fencing_token = f.call(long_lock("r", "a")).await.acquired().fencing_token;
    for disconnect in [true, false, true, false] {
        let (mut stream, proxy) = open_via_proxy(&f.service).await;
        let renewed = stream.renew(&lock_ref("r", "a")).await;
        assert_eq!(renewed.fencing_token, fencing_token);
        if disconnect {
            proxy.set(Mode::Cut).await;
            stream.try_next().await.unwrap_err();
        }
        drop(stream);
        on_streams(&f.service, 0, 0).await;
        f.elapse(LONG / 2).await;
        f.call(acquire("r", "b")).await.held();
    }
}

#[behaviour(claims, locks, redis_claims)]
async fn lost_after_data_loss(f: &mut Fixture) {
    let leases = [hold_lock(f, "r").await, hold_claim(f, "k").await];
    let mut stream = open(&f.service).await;
    for lease in &leases {
        stream.renew(lease).await;
    }
    f.sync_members().await;
    f.lose_data().await;
    for lease in &leases {
        assert_eq!(stream.call(keep(lease)).await.lost(), LossReason::NotFound);
    }
}

#[behaviour(locks)]
async fn lost_after_release(f: &mut Fixture) {
    let lease = hold_lock(f, "r").await;
    f.call(release("r", "a")).await.released();
    let mut stream = open(&f.service).await;
    for request in [keep(&lease), keep(&lease), detach(&lease)] {
        assert_eq!(stream.call(request).await.lost(), LossReason::Released);
    }
}

#[behaviour(claims, locks, redis_claims)]
async fn unavailable_during_outage(f: &mut Fixture) {
    let server = f.serve(store_timeout(Duration::from_millis(300))).await;
    let mut stream = open(&server).await;
    let mut leases = Vec::new();
    for lease in [hold_lock(f, "r").await, hold_claim(f, "k").await] {
        leases.push((renew_with_retry(&mut stream, keep(&lease)).await, lease));
    }
    pause_redis(f);
    for (_, lease) in leases.iter().cycle().take(4) {
        let error = stream.call(keep_until_close(lease)).await.unavailable();
        assert!(to_millis(error.retry_after) > 0);
    }
    resume_redis(f);
    for (before, lease) in leases {
        let after = renew_with_retry(&mut stream, keep(&lease)).await;
        assert_eq!(after.fencing_token, before.fencing_token);
    }
}

//! Lease lengths, retried acquisitions and the scope of a token.

use super::{DELAY, HOLD, LEASE, assert_left, dump};
use crate::support::builders::*;
use crate::support::requests::{acquire, millis, release, renew_lock, to_millis};
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock_client::proto::*;

#[behaviour(locks)]
async fn never_shortened(f: &mut Fixture) {
    let retry = |lease| acquire("r", "a").lease(lease);
    let grant = f.call(retry(LEASE)).await.acquired();
    let (left, fence) = (to_millis(grant.lease_left), grant.fencing_token);
    match f.backend {
        Backend::Quorum => assert!((90_000..=99_000).contains(&left), "{left}"),
        _ => assert_eq!(left, 100_000),
    }
    assert_eq!(grant.waited, millis(0));

    let shorter = f.call(renew_for("r", "a", ms(1))).await;
    shorter.expect_renewed(fence, LEASE);
    let longer = f.call(retry(LEASE * 2)).await.acquired();
    assert_left(longer.lease_left, LEASE * 2);
    let longer = f.call(renew_for("r", "a", LEASE * 3)).await;
    longer.expect_renewed(fence, LEASE * 3);
    let default = f.call(renew_lock("r", "a")).await;
    default.expect_renewed(fence, LEASE * 3);
    assert_left(f.call(retry(LEASE)).await.acquired().lease_left, LEASE * 3);
}

#[behaviour(locks)]
async fn renewal_defaults_to_first_lease(f: &mut Fixture) {
    let grant = f.call(acquire("r", "a").lease(LEASE)).await.acquired();
    f.elapse(LEASE / 2).await;
    let renewal = f.call(renew_lock("r", "a")).await;
    renewal.expect_renewed(grant.fencing_token, LEASE);
}

#[behaviour(locks)]
async fn retry_ignores_new_options(f: &mut Fixture) {
    let grant = f.call(acquire("r", "a").lease(LEASE)).await.acquired();
    let mut retry = acquire("r", "a").hold_at_least(HOLD).lock_delay(DELAY);
    retry.holder = "someone else".to_owned();
    for _ in 0..2 {
        let retried = f.call(retry.clone().lease(ms(1))).await.acquired();
        assert!(retried.already_held);
        assert_eq!(retried.fencing_token, grant.fencing_token);
        assert_left(retried.lease_left, LEASE);
    }
    assert_eq!(f.holders("r").await, ["holder a"]);
    f.elapse(LEASE).await;
    assert_eq!(f.get_lock("r").await, None);
}

#[behaviour(locks)]
async fn late_holder_writes_nothing(f: &mut Fixture) {
    f.call(acquire("r", "late").lease(LEASE)).await.acquired();
    f.elapse(LEASE).await;
    f.call(acquire("r", "next")).await.acquired();
    let before = dump(f).await;
    f.call(acquire("r", "late")).await;
    f.call(renew_lock("r", "late")).await;
    f.call(release("r", "late")).await;
    assert_eq!(dump(f).await, before);
}

#[behaviour(locks)]
async fn token_is_scoped_to_one_lock(f: &mut Fixture) {
    let mut other_tenant = acquire("r", "b");
    other_tenant.tenant = "other".to_owned();
    for request in [acquire("r", "a"), acquire("s", "a"), other_tenant] {
        f.call(request).await.acquired();
    }
    f.call(release("s", "a")).await.released();
    assert_eq!(f.holders("r").await, ["holder a"]);
    let renewal = f.call(renew_lock("s", "a")).await;
    assert_eq!(renewal, Outcome::Lost(LossReason::Released));
}

#[behaviour(locks)]
async fn generated_token(f: &mut Fixture) {
    let mut request = acquire("r", "a");
    request.lock_token.clear();
    let grant = f.call(request.clone()).await.acquired();
    f.call(request).await.held();
    let mut renewal = renew_lock("r", "a");
    renewal.lock_token = grant.lock_token;
    let renewed = f.call(renewal).await.renewed();
    assert_eq!(renewed.fencing_token, grant.fencing_token);
}

#[behaviour(locks)]
async fn holder_name_is_stored_verbatim(f: &mut Fixture) {
    for (r, holder) in [("nul", "a\0b"), ("long", &"€".repeat(85)), ("digit", "7")] {
        let mut request = acquire(r, "a");
        request.holder = holder.to_owned();
        f.call(request).await.acquired();
        f.call(renew_lock(r, "a")).await.renewed();
        assert_eq!(f.holders(r).await, [holder]);
    }
}

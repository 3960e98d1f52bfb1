//! TransferLock while members are missing or disagree. `delays` has the cases with lost and late calls.

use super::operations::{long, set_reachable};
use super::{MAX_LEASE, kill, start};
use crate::support::Outcome;
use crate::support::builders::*;
use crate::support::cases::cases;
use crate::support::failures::invalid;
use crate::support::requests::{release, renew_lock, roll_back, transfer};
use claimlock_client::proto::LossReason;
use futures_util::future::join_all;

const ADOPTED: Outcome = Outcome::Lost(LossReason::Adopted);

cases! { one_adopter_wins_on_two_members:
    in_step(false),
    one_lacks_the_grant(true),
}

async fn one_adopter_wins_on_two_members(misses_grant: bool) {
    let mut f = start().await;
    set_reachable(&f, 2, !misses_grant).await;
    let ticket = f.call(long("r", "a")).await.acquired().fencing_token;
    f.sync_members().await;
    set_reachable(&f, 2, true).await;
    kill(&mut f, 0).await;
    f.call(transfer("r", "a", "undelivered")).await.acquired();
    f.call(roll_back("r", "a", "undelivered")).await;
    let delayed = f.call(transfer("r", "a", "undelivered")).await;
    assert_eq!(delayed, Outcome::Lost(LossReason::Released));
    let renewal = f.call(renew_lock("r", "a")).await;
    renewal.expect_renewed(ticket, secs(200));

    let adoptions = ["b", "c"].map(|name| f.call(transfer("r", "a", name)));
    let mut outcomes = join_all(adoptions).await;
    outcomes.retain(|outcome| *outcome != ADOPTED);
    let [winner] = outcomes.try_into().unwrap();
    let fence = winner.acquired().fencing_token;
    assert_eq!(f.call(release("r", "a")).await, ADOPTED);
    assert_eq!(f.force_release("r", ticket).await, 0);
    assert_eq!(f.force_release("r", fence).await, 1);
    assert!(f.call(long("r", "d")).await.acquired().fencing_token > fence);
}

#[tokio::test]
async fn missed_transfer_is_repaired() {
    let mut f = start().await;
    f.call(long("r", "a")).await.acquired();
    f.sync_members().await;
    set_reachable(&f, 2, false).await;
    let adopted = f.call(transfer("r", "a", "b")).await.acquired();
    set_reachable(&f, 2, true).await;
    assert_eq!(f.call(transfer("r", "a", "c")).await, ADOPTED);
    assert_eq!(f.holders("r").await, ["holder b"]);
    kill(&mut f, 0).await;
    let renewal = f.call(renew_lock("r", "b")).await;
    renewal.expect_renewed(adopted.fencing_token, secs(200));
    assert_eq!(f.call(renew_lock("r", "a")).await, ADOPTED);
    f.call(release("r", "b")).await.released();
    f.call(long("r", "d")).await.acquired();
}

#[tokio::test]
async fn invalid_transfer_changes_nothing() {
    let f = start().await;
    f.call(long("r", "a").lock_delay(secs(1))).await.acquired();
    let too_long = f.error(transfer("r", "a", "b").lease(MAX_LEASE)).await;
    assert_eq!(too_long, invalid("INVALID_FIELD", &["lease"]));
    let in_use = f.error(transfer("r", "b", "a")).await;
    assert_eq!(in_use, invalid("INVALID_FIELD", &["lock_token"]));
    let longest = transfer("r", "a", "b").lease(secs(599));
    f.call(longest).await.acquired();
}

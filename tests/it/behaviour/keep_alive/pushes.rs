//! Loss notifications. Unless a test says otherwise, the loss is caused through another instance.

use super::*;
use crate::support::claims::SECOND;
use crate::support::redis::SERVICE;
use crate::support::requests::transfer;
use LossReason::{Adopted, Forced, Released, TakenOver};
use resolve_claim_request::Resolution;

#[behaviour(locks)]
async fn lock_forced_or_taken_over(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let mut stream = open(&server).await;
    let lease = hold_lock(f, "forced").await;
    // The notification names the tenant even if the request left it to the default.
    stream.renew(&in_tenant("", lease.clone())).await;
    let before = Scrape::of(&server).await;
    assert_eq!(f.force_release("forced", 0).await, 1);
    assert_eq!(promptly(stream.next_lost()).await, (lease, Forced));
    let after = Scrape::of(&server).await;
    let growth = after.growth_since(&before);
    assert_eq!(growth["claimlock_lease_lost_total{reason=\"forced\"}"], 1.0);
    assert_eq!(growth["claimlock_leases{kind=\"lock\"}"], -1.0);

    let lease = hold_lock(f, "adopted").await;
    stream.renew(&lease).await;
    f.call(transfer("adopted", "a", "b")).await.acquired();
    assert_eq!(promptly(stream.next_lost()).await, (lease, Adopted));

    let lease = hold_lock(f, "expired").await;
    stream.renew(&lease).await;
    f.elapse(LONG + SECOND).await;
    f.call(waiting_lock("expired", "b")).await.acquired();
    assert_eq!(promptly(stream.next_lost()).await, (lease, TakenOver));
}

#[behaviour(claims)]
async fn claim_resolved_or_taken_over(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let (mut stream, mut stale) = (open(&server).await, open(&server).await);
    let lease = hold_claim(f, "k").await;
    stream.renew(&lease).await;
    // A rejected renewal on another stream must not divert the notification.
    stale.call(keep(&claim_ref("k", "stale"))).await.lost();
    f.advance(LONG + SECOND);
    f.call(claim("k", "b")).await.claimed();
    assert_eq!(promptly(stream.next_lost()).await, (lease, TakenOver));

    for (key, resolution) in [
        ("completed", Resolution::Complete(response(b"done"))),
        ("forgotten", Resolution::Forget(Forget {})),
    ] {
        let lease = hold_claim(f, key).await;
        let fencing_token = stream.renew(&lease).await.fencing_token;
        f.advance(LONG + SECOND);
        assert!(f.resolve(key, fencing_token, resolution).await.resolved);
        assert_eq!(promptly(stream.next_lost()).await, (lease, Forced));
    }
}

#[behaviour(claims, locks)]
async fn none_for_the_holders_own_calls(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let mut stream = open(&server).await;
    let (lock, detached) = (hold_lock(f, "r").await, hold_lock(f, "detached").await);
    for lease in [&lock, &detached, &hold_claim(f, "k").await] {
        stream.renew(lease).await;
    }
    stream.call(detach(&detached)).await.renewed();
    f.call(release("r", "a")).await.released();
    f.call(complete("k", "a", b"done")).await;
    f.call(waiting_lock("r", "b")).await.acquired();
    f.force_release("detached", 0).await;
    assert_eq!(stream.call(keep(&lock)).await.lost(), Released);
    let (notifications, end) = stream.finish().await;
    assert_eq!((notifications, end.is_ok()), (vec![], true));
}

/// Starts right after the instances, on purpose: a notification was once lost in this sequence.
#[behaviour(claims, locks)]
async fn only_the_last_stream_is_notified(backend: Backend) {
    let stores = crate::support::Stores::start(backend).await;
    let server = stores.serve(patient()).await;
    let f = Fixture::on(stores, patient()).await;
    let lease = hold_lock(&f, "r").await;
    let mut first = open(&server).await;
    let mut second = Stream::open(&f.client()).await;
    let mut third = open(&server).await;
    for stream in [&mut first, &mut second, &mut third] {
        stream.renew(&lease).await;
    }
    second.renew(&lease).await;
    f.force_release("r", 0).await;
    assert_eq!(second.next_lost().await, (lease.clone(), Forced));
    for mut stream in [first, third] {
        assert_eq!(stream.call(keep(&lease)).await.lost(), Forced);
        assert_eq!(stream.finish().await.0, []);
    }
    f.finish().await;
}

async fn run_everywhere(f: &Fixture, command: &str) {
    for redis in f.members.iter().chain([&f.redis]) {
        redis.run(command).await;
    }
}

#[behaviour(claims, locks)]
async fn delivered_after_resubscribing(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let (mut stream, mut other) = (open(&server).await, open(&f.service).await);
    let forced = hold_lock(f, "forced").await;
    let moved = hold_lock(f, "moved").await;
    let kept = hold_lock(f, "kept").await;
    f.call(claim("k", "a")).await.claimed();
    let taken = claim_ref("k", "a");
    for lease in [&forced, &moved, &kept, &taken] {
        stream.renew(lease).await;
    }
    other.renew(&moved).await;
    f.elapse(LONG / 2).await;

    run_everywhere(f, &format!("ACL SETUSER {SERVICE} -subscribe")).await;
    run_everywhere(f, "CLIENT KILL TYPE pubsub").await;
    f.force_release("forced", 0).await;
    f.call(claim("k", "b")).await.claimed();
    assert_eq!(f.redis.list("PUBSUB CHANNELS cl:w:*").await, [""; 0]);
    run_everywhere(f, &format!("ACL SETUSER {SERVICE} +subscribe")).await;

    let mut losses = [stream.next_lost().await, stream.next_lost().await];
    losses.sort_by_key(|(_, reason)| *reason);
    assert_eq!(losses, [(taken, TakenOver), (forced, Forced)]);
    // Leaves time for a wrong notification of `kept` or `moved`.
    sleep(Duration::from_millis(300)).await;
    stream.renew(&kept).await;
    f.force_release("moved", 0).await;
    assert_eq!(other.next_lost().await, (moved, Forced));
    f.force_release("kept", 0).await;
    assert_eq!(stream.next_lost().await, (kept, Forced));
}

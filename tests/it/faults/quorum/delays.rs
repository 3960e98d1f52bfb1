//! Paused instances and delayed calls, including the counterexamples of `tests/spin/search.sh`.
//! Deadlines run on the instances' clocks, so these tests take real time.

use super::link::Link;
use crate::support::builders::*;
use crate::support::calls::force_release;
use crate::support::cases::cases;
use crate::support::outcome::Request as _;
use crate::support::program::Program;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, release, renew_lock, transfer};
use crate::support::service::{Admin, Coordination, channel};
use crate::support::stores::skip_quarantine;
use crate::support::{Backend, Outcome, Stores, eventually};
use claimlock_client::proto::LossReason;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Code;

const MAX_LEASE: Duration = secs(5);
const HALF_LEASE: Duration = ms(2500);
const RECORD: &str = "cl:l:{default/r}:g";

/// Starts an instance for token a, whose timeout exceeds the maximum lease, and one for token b.
async fn serve(stores: &Stores, members: impl Iterator<Item = SocketAddr>) -> [Program; 2] {
    let urls = Vec::from_iter(members.map(|address| format!("redis://{address}"))).join(",");
    let start = async |timeout: Duration| {
        let flags = format!(
            "--lock-quorum-url {urls} --lock-quorum-max-lease {MAX_LEASE:?} --store-timeout {timeout:?} --token-retention 1s"
        );
        let flags = Vec::from_iter(flags.split(' '));
        let program = Program::serve(&stores.redis.url(), &flags).await;
        eventually("three votes", async || {
            (program.log().matches("member is voting").count() >= 3).then_some(())
        })
        .await;
        program
    };
    let admit = join_all(stores.members.iter().map(skip_quarantine));
    let (a, b, _) = tokio::join!(start(secs(60)), start(MAX_LEASE), admit);
    [a, b]
}

async fn wait_for_reply(member: &RedisServer, command: &str, expected: u8) {
    eventually(command, async || {
        (member.query::<Option<u8>>(command).await == Some(expected)).then_some(())
    })
    .await;
}

fn assert_not_lower(result: tonic::Result<Outcome>, later: i64) {
    match result {
        Ok(Outcome::Acquired(grant)) => {
            assert!(grant.fencing_token > later, "{grant:?} after {later}")
        }
        Ok(outcome) => assert!(matches!(outcome, Outcome::Lost(_) | Outcome::Held(_))),
        Err(status) => assert_eq!(status.code(), Code::Unavailable),
    }
}

cases! { pause_gives_no_lower_fence:
    without_wait(ms(0)),
    with_wait(secs(40)),
}

async fn pause_gives_no_lower_fence(wait: Duration) {
    let mut stores = Stores::start(Backend::Quorum).await;
    let proxy = |member: &RedisServer| Proxy::start(Upstream::Unix(member.socket_path()));
    let proxies = Vec::from_iter(stores.members.iter().map(proxy));
    let [paused, other] = serve(&stores, proxies.iter().map(Proxy::addr)).await;
    let client = paused.coordination().await;
    join_all(proxies.iter().map(|proxy| proxy.set(Mode::HoldReplies))).await;
    let request = acquire("r", "a").lease(MAX_LEASE).wait(wait);
    let first = tokio::spawn(request.clone().send(client.clone()));
    for member in &stores.members {
        wait_for_reply(member, &format!("EXISTS {RECORD}"), 1).await;
    }
    paused.signal(Signal::SIGSTOP);
    join_all(proxies.iter().map(|proxy| proxy.set(Mode::Pass))).await;

    // Each step of the clocks expires the record.
    stores.advance(3 * MAX_LEASE);
    let rival = acquire("r", "b").lease(MAX_LEASE);
    let rival = rival.send(other.coordination().await).await;
    let later = rival.unwrap().acquired().fencing_token;
    sleep(MAX_LEASE).await;
    stores.advance(3 * MAX_LEASE);
    paused.signal(Signal::SIGCONT);
    assert_not_lower(first.await.unwrap(), later);
    assert!(request.send(client).await.unwrap().acquired().fencing_token > later);
}

/// In each test, member 0 keeps a's grant, member 2 forgets b's, and member 1 cannot report it.
struct Scenario {
    links: Vec<Link>,
    a: Coordination,
    b: Coordination,
    instances: [Program; 2],
    stores: Stores,
}

impl Scenario {
    async fn start() -> Self {
        let stores = Stores::start(Backend::Quorum).await;
        let links = join_all(stores.members.iter().map(Link::to)).await;
        let instances = serve(&stores, links.iter().map(|link| link.address)).await;
        links[0].lose("release a");
        links[0].lose("commit b");
        Self {
            links,
            a: instances[0].coordination().await,
            b: instances[1].coordination().await,
            instances,
            stores,
        }
    }

    fn acquire(&self, name: &str) -> JoinHandle<tonic::Result<Outcome>> {
        let client = if name == "a" { &self.a } else { &self.b };
        tokio::spawn(acquire("r", name).lease(MAX_LEASE).send(client.clone()))
    }

    async fn grant_a(&self) {
        self.acquire("a").await.unwrap().unwrap().acquired();
        join_all(self.links.iter().map(|link| link.wait_for("commit a"))).await;
    }

    async fn renew_a(&self) -> tonic::Result<Outcome> {
        renew_lock("r", "a").send(self.a.clone()).await
    }

    fn transfer_to_b(&self) -> JoinHandle<tonic::Result<Outcome>> {
        tokio::spawn(transfer("r", "a", "b").send(self.a.clone()))
    }

    async fn release_a(&self) -> tonic::Result<Outcome> {
        release("r", "a").send(self.b.clone()).await
    }

    /// Returns the number of holders that it released.
    async fn force(&self) -> i32 {
        let mut admin = Admin::new(channel(self.instances[0].grpc).await);
        let response = admin.force_release_lock(force_release("r")).await;
        response.unwrap().into_inner().released_holders
    }

    /// The member misses a's grant, and the copy that a renewal sends is delayed.
    async fn grant_a_and_delay_copy(&self, member: usize) {
        let link = &self.links[member];
        link.lose("reserve a");
        link.lose("commit a");
        self.grant_a().await;
        link.delay("commit a");
        self.renew_a().await.unwrap().renewed();
        link.wait_for("commit a").await;
    }

    async fn replace_a_with_b(&self) {
        self.release_a().await.unwrap();
        self.acquire("b").await.unwrap().unwrap().acquired();
        self.links[1].lose("renew a");
    }

    async fn lose_data(&self) {
        self.stores.members[2].run("FLUSHALL").await;
        wait_for_reply(&self.stores.members[2], "HGET cl:q voting", 0).await;
    }

    async fn admission(&self) {
        wait_for_reply(&self.stores.members[2], "HGET cl:q voting", 1).await;
    }

    /// Expires the record as early as the protocol allows after a short grant.
    async fn expiry(&self) {
        sleep(MAX_LEASE).await;
        assert!(self.stores.members[2].delete(RECORD).await);
    }

    async fn assert_renewal_fails(&self) {
        match self.renew_a().await {
            Ok(outcome) => assert!(matches!(outcome, Outcome::Lost(_)), "{outcome:?}"),
            Err(status) => assert_eq!(status.code(), Code::Unavailable),
        }
    }

    /// Renews until after the event, which keeps a's lease alive on each member that has it.
    async fn assert_renewals_fail(&self, event: impl Future) {
        let mut event = std::pin::pin!(event);
        while tokio::time::timeout(ms(300), &mut event).await.is_err() {
            self.assert_renewal_fails().await;
        }
        self.assert_renewal_fails().await;
    }
}

cases! { late_call_revives_no_grant:
    commit_after_expiry(false, false),
    commit_after_restart(false, true),
    copy_after_expiry(true, false),
    copy_after_restart(true, true),
}

async fn late_call_revives_no_grant(is_copy: bool, restarts: bool) {
    let s = Scenario::start().await;
    if is_copy {
        s.grant_a_and_delay_copy(2).await;
    } else {
        s.links[2].delay("commit a");
        s.grant_a().await;
    }
    s.replace_a_with_b().await;
    if restarts {
        s.lose_data().await;
    } else {
        s.assert_renewals_fail(s.expiry()).await;
    }
    s.links[2].resume("commit a").await;
    s.assert_renewals_fail(s.admission()).await;
}

cases! { late_call_prolongs_no_repair:
    commit("commit a"),
    confirmation("confirm a"),
}

async fn late_call_prolongs_no_repair(call: &'static str) {
    let s = Scenario::start().await;
    s.links[0].delay(call);
    if call == "confirm a" {
        s.links[1].lose("commit a");
    }
    s.grant_a().await;
    s.replace_a_with_b().await;
    let arrival = async {
        sleep(HALF_LEASE).await;
        s.links[0].resume(call).await;
    };
    tokio::join!(arrival, s.assert_renewals_fail(s.expiry()));
}

#[tokio::test]
async fn slow_renewal_repairs_nothing() {
    let s = Scenario::start().await;
    s.grant_a().await;
    s.replace_a_with_b().await;
    s.links[2].delay("renew a");
    let renewal = async {
        sleep(HALF_LEASE).await;
        s.assert_renewal_fails().await;
    };
    let arrival = async {
        s.expiry().await;
        s.links[2].resume("renew a").await;
    };
    tokio::join!(renewal, arrival);
}

#[tokio::test]
async fn overtaken_attempt_grants_nothing() {
    let s = Scenario::start().await;
    s.grant_a_and_delay_copy(1).await;
    s.links[1].lose("release a");
    s.release_a().await.unwrap_err();
    s.links[1].delay("commit b");
    let rival = s.acquire("b");
    s.links[2].wait_for("commit b").await;
    s.links[1].resume("commit a").await;
    s.lose_data().await;
    s.renew_a().await.unwrap().renewed();

    s.links[2].lose("release a");
    s.links[1].resume("release a").await;
    s.release_a().await.unwrap_err();
    s.links[1].resume("commit b").await;
    // Members 0 and 2 now have a's grant, and could renew it after the quarantine.
    rival.await.unwrap().unwrap().held();
}

cases! { failed_transfer_leaves_ticket_valid:
    commit_on_minority(false),
    caller_disconnects(true),
}

async fn failed_transfer_leaves_ticket_valid(is_cancelled: bool) {
    let mut s = Scenario::start().await;
    s.stores.freeze();
    s.grant_a().await;
    let ticket = s.renew_a().await.unwrap().renewed().fencing_token;
    let is_transferred = &format!("HEXISTS {RECORD} !from");
    s.links[2].lose("transfer a");
    if is_cancelled {
        s.links[1].delay("transfer a");
        let adoption = s.transfer_to_b();
        wait_for_reply(&s.stores.members[0], is_transferred, 1).await;
        adoption.abort();
        adoption.await.unwrap_err();
        // This follows the cancellation on the same connection.
        acquire("other", "c")
            .lease(MAX_LEASE)
            .send(s.a.clone())
            .await
            .unwrap();
        s.links[1].resume("transfer a").await;
    } else {
        s.links[1].lose("transfer a");
        let failure = s.transfer_to_b().await.unwrap().unwrap_err();
        assert_eq!(failure.code(), Code::Unavailable);
    }

    // From here on, every majority needs the members that may have committed.
    s.links[2].lose("renew a");
    for member in &s.stores.members {
        wait_for_reply(member, is_transferred, 0).await;
    }
    assert_eq!(s.renew_a().await.unwrap().renewed().fencing_token, ticket);
    s.links[1].resume("transfer a").await;
    let adopted = s.transfer_to_b().await.unwrap().unwrap().acquired();
    assert!(adopted.fencing_token > ticket && !adopted.already_held);
}

#[tokio::test]
async fn overtaken_transfer_grants_nothing() {
    let s = Scenario::start().await;
    s.grant_a().await;
    // Only the renewal may overtake the transfer. On a slow member, the grant's own commit could.
    for member in &s.stores.members {
        wait_for_reply(member, &format!("HEXISTS {RECORD} !active"), 1).await;
        member.run(&format!("HDEL {RECORD} !active")).await;
    }
    s.links[0].delay("transfer a");
    s.links[1].lose("transfer a");
    let adoption = s.transfer_to_b();
    wait_for_reply(&s.stores.members[2], &format!("HEXISTS {RECORD} !from"), 1).await;
    s.links[2].lose("transfer a");
    s.lose_data().await;
    s.renew_a().await.unwrap().renewed();
    s.links[0].resume("transfer a").await;
    // Members 1 and 2 now have a's grant, and could give it to a second adopter after the quarantine.
    let failure = adoption.await.unwrap().unwrap_err();
    assert_eq!(failure.code(), Code::Unavailable);
}

#[tokio::test]
async fn admission_gives_no_lower_fence() {
    let s = Scenario::start().await;
    // As after a clock that was far ahead.
    let raise_mark = format!("HSET cl:q mark {}", 1_i64 << 52);
    s.stores.members[2].run(&raise_mark).await;
    s.links[1].lose("reserve b");
    s.links[1].delay("commit b");
    let rival = s.acquire("b");
    wait_for_reply(&s.stores.members[2], &format!("HEXISTS {RECORD} !grant"), 1).await;
    s.lose_data().await;
    sleep(secs(2)).await;

    // Member 1 proposes a's fence, and a release then frees it for b's commit.
    s.links[0].delay("reserve a");
    s.links[2].lose("release a");
    let slow = s.acquire("a");
    wait_for_reply(&s.stores.members[1], &format!("EXISTS {RECORD}"), 1).await;
    s.release_a().await.unwrap_err();
    s.links[1].resume("commit b").await;
    let later = rival.await.unwrap().unwrap().acquired().fencing_token;
    s.admission().await;
    s.links[0].resume("reserve a").await;
    assert_not_lower(slow.await.unwrap(), later);
}

#[tokio::test]
async fn slow_request_keeps_its_retrys_fence() {
    let s = Scenario::start().await;
    for call in ["reserve a", "commit a", "renew a"] {
        s.links[1].lose(call);
    }
    s.links[0].delay("reserve a");
    let slow = s.acquire("a");
    wait_for_reply(&s.stores.members[2], &format!("EXISTS {RECORD}"), 1).await;
    // The link does not delay the reservation of a request that may wait.
    let retry = acquire("r", "a").lease(MAX_LEASE).wait(MAX_LEASE);
    let delivered = retry.send(s.b.clone()).await.unwrap().acquired();
    s.links[0].resume("reserve a").await;
    slow.await.unwrap().unwrap().acquired();
    let renewed = s.renew_a().await.unwrap().renewed();
    assert_eq!(renewed.fencing_token, delivered.fencing_token);
}

cases! { slow_request_sees_grant_on_minority:
    cancelled_keeps_fence(true),
    awaited_raises_fence(false),
}

async fn slow_request_sees_grant_on_minority(is_cancelled: bool) {
    let s = Scenario::start().await;
    s.links[0].lose("commit a");
    s.links[0].delay("reserve a");
    s.links[1].lose("reserve a");
    s.links[2].delay("reserve a");
    let slow = s.acquire("a");
    s.links[2].wait_for("reserve a").await;
    if is_cancelled {
        slow.abort();
    }
    let retry = acquire("r", "a").lease(MAX_LEASE).wait(MAX_LEASE);
    let delivered = retry.send(s.a.clone()).await.unwrap().acquired();
    s.links[0].resume("reserve a").await;
    s.links[2].resume("reserve a").await;
    assert_eq!(slow.await.is_err(), is_cancelled);
    let raised_by = s.renew_a().await.unwrap().renewed().fencing_token - delivered.fencing_token;
    assert_eq!(raised_by.signum(), i64::from(!is_cancelled));
}

cases! { holder_and_operator_agree_on_who_released:
    force_after_release(false),
    force_during_release(true),
}

/// Member 2 misses the grant, and the holder's first release reaches only member 1.
async fn holder_and_operator_agree_on_who_released(is_concurrent: bool) {
    let s = Scenario::start().await;
    for call in ["reserve a", "commit a", "release a"] {
        s.links[2].lose(call);
    }
    s.grant_a().await;
    let partial_release = async {
        assert_eq!(s.release_a().await.unwrap_err().code(), Code::Unavailable);
        s.links[2].resume("release a").await;
    };
    if is_concurrent {
        s.links[0].lose("force a");
        s.links[1].delay("force a");
        let (released_holders, ()) = tokio::join!(s.force(), async {
            s.links[1].wait_for("force a").await;
            partial_release.await;
            s.links[1].resume("force a").await;
        });
        let retried = s.release_a().await.unwrap();
        assert_eq!(
            (released_holders, retried),
            (1, Outcome::Lost(LossReason::Forced))
        );
    } else {
        partial_release.await;
        assert_eq!(s.force().await, 0);
        s.links[0].resume("release a").await;
        s.release_a().await.unwrap().released();
    }
    s.acquire("b").await.unwrap().unwrap().acquired();
}

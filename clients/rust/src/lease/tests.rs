//! Tests of the renewal loop with stubbed renewals.

use super::*;
use crate::lease_events::Disconnect;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use tonic::Status;

const LEASE: Duration = Duration::from_millis(90);

fn terms(on_expiry: OnExpiry) -> LeaseTerms {
    LeaseTerms {
        lease: LEASE,
        until: Instant::now() + LEASE,
        on_expiry,
        renew_immediately: false,
    }
}

fn started<R>(
    terms: LeaseTerms,
    renew: impl Fn(Instant) -> R + Send + Sync + 'static,
) -> RenewalHandle
where
    R: Future<Output = Result<Renewal, Failure>> + Send,
{
    RenewalHandle::start_with(terms, Arc::default(), renew)
}

fn renewer(
    on_expiry: OnExpiry,
    renew: impl Fn(usize) -> Result<Renewal, Failure> + Send + Sync + 'static,
) -> (RenewalHandle, Arc<AtomicUsize>) {
    let renewals = Arc::new(AtomicUsize::new(0));
    let counted = renewals.clone();
    let renewer = started(terms(on_expiry), move |_| {
        let answer = renew(counted.fetch_add(1, Ordering::Relaxed));
        async move { answer }
    });
    (renewer, renewals)
}

fn renewed() -> Result<Renewal, Failure> {
    Ok(Renewal::Renewed { lease_left: LEASE })
}

fn unavailable() -> Result<Renewal, Failure> {
    Err(Status::unavailable("away").into())
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_renewed_is_not_lost() {
    let (renewer, renewals) = renewer(OnExpiry::Stop, |_| renewed());
    assert!(
        tokio::time::timeout(LEASE * 10, renewer.lost())
            .await
            .is_err()
    );
    assert!(renewals.load(Ordering::Relaxed) >= 3);
}

#[tokio::test(start_paused = true)]
async fn unrenewed_lock_is_lost_at_expiry() {
    let granted = Instant::now();
    let (renewer, _) = renewer(OnExpiry::Stop, |_| unavailable());
    assert_eq!(renewer.lost().await.reason, LossReason::NotRenewed);
    assert_eq!(granted.elapsed(), LEASE);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_was_lost_is_not_renewed_any_more() {
    let (renewer, renewals) = renewer(OnExpiry::Stop, |_| unavailable());
    renewer.lost().await;
    let at_the_loss = renewals.load(Ordering::Relaxed);
    tokio::time::sleep(LEASE * 2).await;
    assert_eq!(renewals.load(Ordering::Relaxed), at_the_loss);
}

#[tokio::test(start_paused = true)]
async fn expired_claim_resumes_after_renewal() {
    let (renewer, _) = renewer(OnExpiry::KeepRenewing, |renewal| match renewal {
        0..6 => unavailable(),
        _ => renewed(),
    });
    assert_eq!(renewer.lost().await.reason, LossReason::NotRenewed);
    let deadline = Instant::now() + Duration::from_secs(20);
    while renewer.loss().is_some() {
        assert!(Instant::now() < deadline, "it does not go on");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn reported_loss_is_immediate_and_final() {
    let (renewer, renewals) = renewer(OnExpiry::KeepRenewing, |_| {
        Ok(Renewal::Lost(Loss {
            reason: LossReason::TakenOver,
            detail: "taken over".to_owned(),
        }))
    });
    assert_eq!(renewer.lost().await.reason, LossReason::TakenOver);
    tokio::time::sleep(LEASE).await;
    assert_eq!(renewals.load(Ordering::Relaxed), 1);
    assert_eq!(
        renewer.loss().map(|loss| loss.reason),
        Some(LossReason::TakenOver)
    );
}

#[tokio::test(start_paused = true)]
async fn own_completion_is_no_loss() {
    let (renewer, renewals) = renewer(OnExpiry::KeepRenewing, |_| {
        Ok(Renewal::from(crate::proto::Lost {
            completed_by_holder: Some(true),
            ..Default::default()
        }))
    });
    assert!(
        tokio::time::timeout(LEASE * 3, renewer.lost())
            .await
            .is_err()
    );
    assert_eq!(
        (renewer.loss(), renewals.load(Ordering::Relaxed)),
        (None, 1)
    );
    assert!(renewer.view().ended().is_some(), "a step could start");
}

#[tokio::test(start_paused = true)]
async fn dropped_lease_is_not_renewed() {
    let (renewer, renewals) = renewer(OnExpiry::KeepRenewing, |_| renewed());
    drop(renewer);
    tokio::time::sleep(LEASE * 2).await;
    assert_eq!(renewals.load(Ordering::Relaxed), 0);
}
/// The deadline and approximate send time of each renewal.
type Requests = Arc<Mutex<Vec<(Instant, Instant)>>>;

#[tokio::test(start_paused = true)]
async fn renewal_times_out_at_expiry() {
    let terms = terms(OnExpiry::Stop);
    let until = terms.until;
    let requests = Requests::default();
    let seen = requests.clone();
    let renewer = started(terms, move |deadline| {
        seen.lock().unwrap().push((deadline, Instant::now()));
        async move {
            tokio::time::sleep_until(deadline).await;
            unavailable()
        }
    });
    assert_eq!(renewer.lost().await.reason, LossReason::NotRenewed);
    let limits = requests.lock().unwrap();
    assert!(limits.iter().all(|(deadline, _)| *deadline == until));
}

#[tokio::test(start_paused = true)]
async fn lease_starts_when_renewal_is_sent() {
    let requests = Requests::default();
    let seen = requests.clone();
    let renewer = started(terms(OnExpiry::Stop), move |deadline| {
        let number = {
            let mut requests = seen.lock().unwrap();
            requests.push((deadline, Instant::now()));
            requests.len()
        };
        async move {
            tokio::time::sleep(LEASE / 3).await;
            match number {
                1 => renewed(),
                _ => unavailable(),
            }
        }
    });
    renewer.lost().await;
    let requests = requests.lock().unwrap();
    let ((_, sent), (deadline, _)) = (requests[0], requests[1]);
    assert_eq!(deadline, sent + LEASE);
}

const LONG: Duration = Duration::from_secs(3600);

/// Starts renewing a lock with a long lease. Returns its handle and mailbox.
fn long<R>(renew: impl Fn(Instant) -> R + Send + Sync + 'static) -> (RenewalHandle, Arc<Mailbox>)
where
    R: Future<Output = Result<Renewal, Failure>> + Send,
{
    let terms = LeaseTerms {
        lease: LONG,
        until: Instant::now() + LONG,
        ..terms(OnExpiry::Stop)
    };
    let mailbox = Arc::new(Mailbox::default());
    let renewer = RenewalHandle::start_with(terms, mailbox.clone(), renew);
    (renewer, mailbox)
}

fn disconnect(mailbox: &Mailbox, grace_period: Duration) {
    let at = Instant::now();
    let valid_until = at + grace_period;
    mailbox.publish(|events| events.disconnected = Some(Disconnect { at, valid_until }));
}

#[tokio::test(start_paused = true)]
async fn notification_ends_a_long_lease() {
    let (renewer, mailbox) = long(|_| std::future::pending());
    let loss = not_renewed();
    for reason in [LossReason::Forced, LossReason::TakenOver] {
        let loss = Loss {
            reason,
            ..loss.clone()
        };
        mailbox.publish(|events| events.ended = Some(Renewal::Lost(loss)));
    }
    assert_eq!(renewer.lost().await.reason, LossReason::TakenOver);
}

#[tokio::test(start_paused = true)]
async fn immediate_renewal() {
    let (requests, mut renewed) = tokio::sync::mpsc::channel(10);
    let (_kept, mailbox) = long(move |_| {
        let requests = requests.clone();
        async move {
            let _ = requests.send(()).await;
            Ok(Renewal::Renewed { lease_left: LONG })
        }
    });
    for _ in 0..3 {
        mailbox.publish(|events| events.renew = true);
        assert_eq!(renewed.recv().await, Some(()));
    }
}

#[tokio::test(start_paused = true)]
async fn broken_stream_loses_lease_after_grace() {
    let (renewer, mailbox) = long(|_| async { unavailable() });
    let disconnected = Instant::now();
    disconnect(&mailbox, LEASE);
    assert_eq!(renewer.lost().await.reason, LossReason::NotRenewed);
    assert_eq!(disconnected.elapsed(), LEASE);
}

#[tokio::test(start_paused = true)]
async fn broken_stream_needs_a_later_renewal() {
    for again in [false, true] {
        let (answer, answered) = watch::channel(false);
        let number = AtomicUsize::new(0);
        let (renewer, mailbox) = long(move |_| {
            let mut answered = answered.clone();
            let number = number.fetch_add(1, Ordering::Relaxed);
            async move {
                let _ = answered.wait_for(|answered| *answered).await;
                match number {
                    0 => Ok(Renewal::Renewed { lease_left: LONG }),
                    _ if again => Ok(Renewal::Renewed { lease_left: LONG }),
                    _ => unavailable(),
                }
            }
        });
        mailbox.publish(|events| events.renew = true);
        tokio::time::sleep(LEASE / 3).await;
        disconnect(&mailbox, LEASE * 3);
        mailbox.publish(|events| events.renew = true);
        tokio::time::sleep(LEASE / 3).await;
        answer.send_replace(true);
        let lost = tokio::time::timeout(LEASE * 6, renewer.lost()).await;
        assert_eq!(lost.is_err(), again, "{lost:?}");
    }
}

#[test]
fn a_lock_that_nothing_renews_any_more_is_lost() {
    let runtime = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().build().expect("it needs no more")
    };
    let first = runtime();
    let renewer = {
        let _inside = first.enter();
        started(terms(OnExpiry::Stop), |_| async { renewed() })
    };
    drop(first);
    let loss = runtime().block_on(renewer.lost());
    assert_eq!(loss.reason, LossReason::NotRenewed);
}

#[tokio::test(start_paused = true)]
async fn released_lease_reports_no_loss() {
    let (renewer, _) = renewer(OnExpiry::Stop, |_| unavailable());
    let lost = renewer.lost_owned();
    drop(renewer);
    assert!(tokio::time::timeout(LEASE * 3, lost).await.is_err());
}

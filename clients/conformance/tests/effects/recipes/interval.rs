use super::shop::Checkout;
use sqlx::PgPool;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

pub async fn resume_forever(checkout: &Checkout, calls: &PgPool, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(Duration::from_secs(60));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        if let Err(error) = checkout.resume_until(calls, 100, stop.cancelled()).await {
            tracing::error!(%error, "failed to resume checkouts");
        }
    }
    checkout.finish(Duration::from_secs(10)).await; // waits for late writes
}

use super::shop::Checkout;
use claimlock_client::effects::Resumer;
use sqlx::PgPool;
use std::sync::Arc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub fn start(checkout: Arc<Checkout>, calls: PgPool, stop: CancellationToken) -> JoinHandle<bool> {
    let resumer = Resumer::new(calls).with(checkout);
    tokio::spawn(resumer.run_until(stop.cancelled_owned()))
}

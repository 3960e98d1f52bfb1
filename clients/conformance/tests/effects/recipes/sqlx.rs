use super::bank::{Bank, BoxError};
use claimlock_client::effects::{Resumable, SqlxTransaction, Steps};
use sqlx::PgPool;
use std::sync::Arc;

/// Takes an amount in cents. Returns the order's ID, or `None` if the card is declined.
pub type Checkout = Resumable<u64, Option<i64>>;

pub struct Shop {
    pub db: PgPool,
    pub calls: PgPool, // a small pool, only for call_once, run and the resumer
    pub bank: Bank,
}

pub fn checkout(shop: Arc<Shop>) -> Checkout {
    Resumable::new("checkout", move |steps, cents| {
        place_order(shop.clone(), steps, cents)
    })
}

async fn place_order(shop: Arc<Shop>, steps: Steps, cents: u64) -> Result<Option<i64>, BoxError> {
    let run = async |reference: String| shop.bank.charge(cents, &reference).await;
    let recover = async |reference: String| shop.bank.find(&reference).await;
    let charge = steps.call_once(&shop.calls, "charge", run, recover).await?;
    if !charge.paid {
        return Ok(None); // a decline is a result; an error means "try again"
    }

    let mut tx = shop.db.begin().await?;
    let order = steps
        .once(&SqlxTransaction::new(&mut tx), "order", async |tx| {
            let insert = "INSERT INTO orders (charge) VALUES ($1) RETURNING id";
            let insert = sqlx::query_scalar(insert).bind(&charge.id);
            Ok::<_, BoxError>(insert.fetch_one(&mut *tx.lock().await?).await?)
        })
        .await?;
    tx.commit().await?;
    Ok(Some(order))
}

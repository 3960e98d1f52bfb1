use super::bank::{Bank, BoxError};
use claimlock_client::effects::{SqlxTransaction, Step};
use claimlock_client::{Claim, Response};
use sqlx::postgres::{PgPool, PgPoolOptions};
use std::time::Duration;

pub struct Shop {
    db: PgPool,
    calls: PgPool, // only for call_once
    bank: Bank,
}

impl Shop {
    pub async fn new(url: &str, bank: Bank) -> sqlx::Result<Self> {
        let db = PgPool::connect(url).await?;
        let calls = PgPoolOptions::new().max_connections(4).connect(url).await?;
        Ok(Self { db, calls, bank })
    }

    pub async fn checkout(&self, claim: &Claim) -> Result<Response, BoxError> {
        let run = async |reference: String| self.bank.charge(4200, &reference).await;
        let recover = async |reference: String| self.bank.find(&reference).await;
        let charge = claim.call_once(&self.calls, "charge", run, recover).await?;
        if !charge.paid {
            return Ok(Response::new(402, "declined"));
        }

        let mut tx = self.db.begin().await?;
        let step = Step::new("order").idle_timeout(Duration::from_secs(60));
        let order: i64 = claim
            .once(&SqlxTransaction::new(&mut tx), step, async |tx| {
                let insert = "INSERT INTO orders (charge) VALUES ($1) RETURNING id";
                let insert = sqlx::query_scalar(insert).bind(&charge.id);
                Ok::<_, BoxError>(insert.fetch_one(&mut *tx.lock().await?).await?)
            })
            .await?;
        tx.commit().await?;
        Ok(Response::new(201, order.to_string()))
    }
}

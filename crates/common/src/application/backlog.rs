//! Counts pending calls and unfinished functions. This is all that the server reads.

use serde::Deserialize;

use super::{Database, Error};

/// The ages are those of the oldest call and function, in seconds.
#[derive(Deserialize)]
pub struct Backlog {
    pub calls: u32,
    pub call_age: u32,
    pub functions: u32,
    pub function_age: u32,
    /// In seconds since the Unix epoch, on the database's clock.
    pub checked_at: i64,
}

impl Database {
    pub async fn backlog(&self) -> Result<Backlog, Error> {
        let transaction = self.read().await?;
        let query =
            "SELECT *, extract(epoch FROM now())::bigint AS checked_at FROM claimlock_backlog";
        let backlog = transaction.row(query).await?;
        transaction.rollback().await?;
        Ok(backlog)
    }
}

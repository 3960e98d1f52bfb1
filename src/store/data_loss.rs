//! The records of data loss in Redis.

use super::commands::{self, is_out_of_memory};
use super::connector::MultiplexedConnection;
use super::embedded::Loss;
use super::{Store, keys, memory, unavailable};
use claimlock_domain::data_loss::DataLoss;
use claimlock_domain::failure::{Cause, Failure};
use redis::{AsyncCommands as _, Script};
use std::time::Instant;

const MERGE: &str = include_str!("../../lua/replication/data_losses.lua");

impl Store {
    /// Records the embedded store's latest loss, unless an earlier start has.
    pub(crate) fn record_embedded_loss(&self, loss: &Loss) {
        if loss.is_new {
            self.report_data_loss(None, &loss.evidence);
        }
        (self.losses).send_modify(|known| known.add_once(self.role(), &loss.evidence));
    }

    /// Applies the records that the stores returned for `sent`.
    pub(crate) fn learn_data_losses(&self, sent: &[DataLoss], stored: Vec<DataLoss>) {
        self.losses.send_if_modified(|known| {
            let before = (known.is_loaded, known.open().count());
            known.merge(sent, stored);
            before != (known.is_loaded, known.open().count())
        });
    }

    /// Stores `losses`, and returns all unexpired records.
    pub(crate) async fn merge_data_losses(
        &self,
        losses: &[DataLoss],
        deadline: Instant,
    ) -> Result<Vec<DataLoss>, Failure> {
        let mut connection = self.connection_for(keys::DATA_LOSSES, deadline).await?;
        let merge = async {
            if losses.is_empty() && !connection.exists::<_, bool>(keys::DATA_LOSSES).await? {
                return Ok(Vec::<String>::new());
            }
            let retention = self.settings.max_retention.of_all().millis().get();
            let arguments = (serde_json::json!(losses).to_string(), retention);
            let run = |script: Script, mut connection: MultiplexedConnection| {
                let arguments = &arguments;
                async move {
                    script
                        .key(keys::DATA_LOSSES)
                        .arg(arguments)
                        .invoke_async(&mut connection)
                        .await
                }
            };
            match run(Script::new(MERGE), connection.clone()).await {
                // A full Redis that evicts keys would drop the record at once.
                Err(error)
                    if is_out_of_memory(&error)
                        && memory::eviction(&mut connection).await?.is_none() =>
                {
                    run(
                        Script::new(&format!("#!lua flags=allow-oom\n{MERGE}")),
                        connection,
                    )
                    .await
                }
                result => result,
            }
        };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let stored = commands::within(timeout, merge)
            .await
            .map_err(unavailable)?;
        let parsed = Result::from_iter(stored.iter().map(|json| serde_json::from_str(json)));
        parsed.map_err(|error| Failure::Defect(Cause::new(error)))
    }
}

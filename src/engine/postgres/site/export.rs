//! Exports the transactions that a lost site (one half of an active-active pair) acknowledged but
//! the other site never received, as one JSON line per changed row (docs/two-sites.md).
//!
//! They are read from the trailing slot without advancing it, in version 1 of PostgreSQL's "Logical
//! Replication Message Formats".

use std::collections::BTreeMap;
use std::io;

use futures::TryStreamExt as _;
use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::checks::first_unreplicated_lsn;
use regent_core::site::{AppliedPosition, LostTransactionExport};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::PostgresSiteSession;
use crate::capability::SiteError;
use crate::error::{DiskError, SqlError};
use crate::postgres::connection::link::get;
use crate::postgres::pgdata::durable;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// PostgreSQL's timestamp origin (2000-01-01), in milliseconds since the Unix epoch.
const EPOCH_OF_POSTGRES_MS: i64 = 946_684_800_000;

/// A cursor over the unread bytes of a logical replication message.
struct MessageReader<'a>(&'a [u8]);

impl MessageReader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    fn text(&mut self, length: usize) -> Option<String> {
        let (text, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(String::from_utf8_lossy(text).into_owned())
    }

    fn c_string(&mut self) -> Option<String> {
        let name = self.text(self.0.iter().position(|byte| *byte == 0)?)?;
        self.take::<1>().map(|_| name)
    }

    /// Decodes a tuple into a JSON object. Unchanged TOAST values are omitted, as are the NULL
    /// non-key columns of a key tuple.
    fn tuple(&mut self, columns: &[String], is_key: bool) -> Option<Value> {
        let mut values = Map::new();
        for column in columns.get(..usize::from(u16::from_be_bytes(self.take()?)))? {
            match self.take()? {
                [b't'] => {
                    let length = u32::from_be_bytes(self.take()?);
                    values.insert(column.clone(), self.text(length as usize)?.into());
                }
                [b'n'] if !is_key => drop(values.insert(column.clone(), Value::Null)),
                _ => {}
            }
        }
        Some(values.into())
    }
}

/// Converts logical replication messages into JSON lines, and counts transactions and rows.
#[derive(Default)]
struct ChangeDecoder {
    /// Transactions that commit before this position have reached the other site.
    after: Lsn,
    /// The name and column names of each table, by relation OID.
    tables: BTreeMap<[u8; 4], (String, Vec<String>)>,
    /// Commit LSN and commit time (Unix milliseconds) of the current transaction.
    commit: (Lsn, i64),
    last_counted_commit: Option<Lsn>,
    transaction_count: u64,
    row_count: u64,
}

impl ChangeDecoder {
    /// Decodes one message. Returns `Some(None)` if it produces no output line, and `None` if it is
    /// malformed.
    fn read(&mut self, message: &[u8]) -> Option<Option<Value>> {
        let mut fields = MessageReader(message);
        let action = match fields.take()? {
            [b'B'] => {
                let (at, time) =
                    (u64::from_be_bytes(fields.take()?), i64::from_be_bytes(fields.take()?));
                self.commit = (Lsn(at), time / 1_000 + EPOCH_OF_POSTGRES_MS);
                return Some(None);
            }
            [b'R'] => return self.read_relation(fields).map(|()| None),
            [b'I'] => "insert",
            [b'U'] => "update",
            [b'D'] => "delete",
            _ => return Some(None),
        };
        let ((table, columns), (commit, at_ms)) = (self.tables.get(&fields.take()?)?, self.commit);
        if commit < self.after || table == "regent.beat" {
            return Some(None);
        }
        let mut line = json!({ "commit": commit.to_string(), "at_ms": at_ms, "table": table,
            "action": action });
        while let Some([kind]) = fields.take() {
            line[if kind == b'N' { "new" } else { "old" }] = fields.tuple(columns, kind == b'K')?;
        }
        self.transaction_count +=
            u64::from(self.last_counted_commit.replace(commit) != Some(commit));
        self.row_count += 1;
        Some(Some(line))
    }

    fn read_relation(&mut self, mut fields: MessageReader<'_>) -> Option<()> {
        let (id, schema, name, _identity) =
            (fields.take()?, fields.c_string()?, fields.c_string()?, fields.take::<1>()?);
        let mut columns = Vec::new();
        for _ in 0..u16::from_be_bytes(fields.take()?) {
            let (_flags, column, _type) =
                (fields.take::<1>()?, fields.c_string()?, fields.take::<8>()?);
            columns.push(column);
        }
        self.tables.insert(id, (format!("{schema}.{name}"), columns));
        Some(())
    }
}

impl PostgresSiteSession {
    /// Returns the timelines of this primary, each with the LSN at which it ends.
    async fn history(&self) -> Result<Vec<(u32, Lsn)>, SiteError> {
        let sql = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) AS line";
        let name: String = get(&self.row("read the timeline", sql).await?, "line")?;
        let path = self.options.data_dir.join(format!("pg_wal/{name}.history"));
        let own = u32::from_str_radix(&name, 16).unwrap_or_default();
        let ancestors =
            TimelineHistory::parse(own, &durable::read(&path)?.unwrap_or_default()).ancestors;
        let ancestors = ancestors.iter().map(|it| (it.timeline, it.end));
        Ok(ancestors.chain([(own, Lsn(u64::MAX))]).collect())
    }

    /// Writes the local transactions that the other site has not received to a synced file named
    /// after `epoch`. The database is marked as incomplete, so that no write gate opens before a
    /// reload.
    ///
    /// # Errors
    /// Fails on a SQL or disk error, or if this server has not retained all those transactions.
    pub async fn export(
        &self,
        heard: AppliedPosition,
        epoch: Epoch,
    ) -> Result<LostTransactionExport, SiteError> {
        let after = first_unreplicated_lsn(heard, &self.history().await?);
        self.drop_subscription().await?;
        self.run_acknowledged("record the loss", "UPDATE regent.site SET is_whole = false").await?;
        let dir = self.options.state_dir.join("lost");
        let path = dir.join(format!("{epoch}.jsonl"));
        let disk = |source: io::Error| DiskError::Io { what: "write", path: path.clone(), source };
        let sql = |source| SqlError::Statement { what: "read the lost transactions", source };
        let query = format!("SELECT regent.unsent('{after}')");
        let rows =
            self.link.client().query_raw(&query, std::iter::empty::<i32>()).await.map_err(sql)?;
        tokio::pin!(rows);
        let mut next = rows.try_next().await.map_err(sql)?;
        durable::make_dir(&dir, self.owner)?;
        let file = tokio::fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)
            .await;
        let (mut file, mut decoder) = (
            BufWriter::new(file.map_err(disk)?),
            ChangeDecoder { after, ..ChangeDecoder::default() },
        );
        while let Some(row) = next {
            let line = decoder.read(row.try_get(0).map_err(sql)?);
            let line = line.ok_or_else(|| {
                SiteError::Unfit("the replication slot returned a malformed message".to_owned())
            })?;
            if let Some(line) = line {
                file.write_all(format!("{line}\n").as_bytes()).await.map_err(disk)?;
            }
            next = rows.try_next().await.map_err(sql)?;
        }
        file.flush().await.map_err(disk)?;
        file.get_ref().sync_all().await.map_err(disk)?;
        durable::sync_dir(&dir)?;
        let ChangeDecoder { transaction_count, row_count, .. } = decoder;
        Ok(LostTransactionExport { transaction_count, row_count, file: path.display().to_string() })
    }
}

//! The transactions that a lost site has acknowledged and the other site never got, as one JSON line for each
//! changed row (docs/two-sites.md). They are read from the trailing slot, which stays as it is.
//!
//! The messages are those of version 1 in PostgreSQL's "Logical Replication Message Formats".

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

/// From 1970 to 2000, where PostgreSQL's times begin.
const EPOCH_OF_POSTGRES_MS: i64 = 946_684_800_000;

/// The rest of a message.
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

    /// A large value that an update has not changed is left out. Of a key, only its columns have values.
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

/// Turns messages into lines, and counts.
#[derive(Default)]
struct ChangeDecoder {
    /// Transactions that commit before this position have reached the other site.
    after: Lsn,
    /// The name and the columns of each table.
    tables: BTreeMap<[u8; 4], (String, Vec<String>)>,
    /// The present transaction: where it commits, and when.
    commit: (Lsn, i64),
    last_counted_commit: Option<Lsn>,
    transaction_count: u64,
    row_count: u64,
}

impl ChangeDecoder {
    /// The line for a message, if it has one; `None`: the message is malformed.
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
    /// The timelines of this primary, with their ends.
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

    /// Writes the own transactions that the other site has not heard into a synced file that is named by
    /// `epoch`. The database then counts as empty, so that no gate opens before a refill.
    ///
    /// # Errors
    /// [`SiteError`], also if this server has not kept all of them.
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

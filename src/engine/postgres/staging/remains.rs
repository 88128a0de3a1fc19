//! Lists what a restore or upgrade does not carry over: logical slots, the rows of unlogged tables,
//! and prepared transactions. The agent's own role can see them, so no superuser is needed.

use std::time::Duration;

use tokio::time::Instant;

use super::server::Psql;
use crate::capability::CutoverPhaseError;
use crate::error::SqlError;
use crate::postgres::connection::link::{self, SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT_ROLE;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of objects of one kind that a plan lists.
const MAX_LISTED: usize = 10;
const LOGICAL_SLOTS_SQL: &str = "SELECT slot_name::text AS name FROM pg_replication_slots
  WHERE slot_type = 'logical' AND NOT temporary AND slot_name NOT LIKE 'regent\\_upgrade\\_%' ORDER BY 1";
const UNLOGGED_TABLES_SQL: &str = "SELECT oid::regclass::text AS name FROM pg_class
  WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1";

async fn query_names(link: &SqlSession, sql: &str) -> Result<Vec<String>, SqlError> {
    let rows = link
        .rows(
            "list the objects that a restore or upgrade loses",
            sql,
            Instant::now() + QUERY_TIMEOUT,
        )
        .await?;
    rows.iter().map(|row| get(row, "name")).collect()
}

/// Returns one sentence for each of the first `MAX_LISTED` names, and one that counts the rest.
fn describe_objects(names: &[String], kind: &str, rest: &str) -> Vec<String> {
    let mut all: Vec<_> =
        names.iter().take(MAX_LISTED).map(|name| format!("the {kind} {name} {rest}")).collect();
    let more = names.len().saturating_sub(MAX_LISTED);
    all.extend((more > 0).then(|| format!("the same applies to {more} more {kind}s")));
    all
}

impl Postgres {
    async fn list_names(&self, sql: &str) -> Result<Vec<String>, SqlError> {
        query_names(&*self.monitor(Instant::now() + QUERY_TIMEOUT).await?, sql).await
    }

    /// Returns a sentence ending in `rest` for each subscriber's logical slot. A staged copy has
    /// none of these slots.
    pub(super) async fn logical_slot_notes(&self, rest: &str) -> Result<Vec<String>, SqlError> {
        Ok(describe_objects(&self.list_names(LOGICAL_SLOTS_SQL).await?, "logical slot", rest))
    }

    /// Returns a sentence ending in `rest` for each prepared transaction older than `age`.
    pub(super) async fn prepared_transaction_notes(
        &self,
        age: Duration,
        rest: &str,
    ) -> Result<Vec<String>, SqlError> {
        let sql = format!(
            "SELECT format('%L of database %I', gid, database) AS name FROM pg_prepared_xacts
             WHERE prepared <= now() - interval '{} ms' ORDER BY prepared",
            age.as_millis()
        );
        Ok(describe_objects(&self.list_names(&sql).await?, "prepared transaction", rest))
    }

    /// Returns a sentence for each unlogged table, and for each database that the agent cannot
    /// connect to.
    pub(super) async fn unlogged_table_notes(&self) -> Result<Vec<String>, SqlError> {
        let sql = "SELECT datname::text AS name FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
        let (mut tables, mut closed) = (Vec::new(), Vec::new());
        for database in self.list_names(sql).await? {
            let mut config = link::config(&self.options, AGENT_ROLE, SessionPurpose::Facts)?;
            match SqlSession::connect(config.dbname(&database), Instant::now() + QUERY_TIMEOUT)
                .await
            {
                Ok(link) => {
                    tables.extend(
                        query_names(&link, UNLOGGED_TABLES_SQL)
                            .await?
                            .iter()
                            .map(|it| format!("{it} of {database}")),
                    );
                }
                Err(_) => closed.push(database),
            }
        }
        let unknown = describe_objects(
            &closed,
            "database",
            "is not accessible to the agent; any unlogged tables in it will be empty",
        );
        Ok([
            describe_objects(&tables, "unlogged table", "will be empty, as after a failover"),
            unknown,
        ]
        .concat())
    }
}

/// Returns a sentence for each transaction that was prepared at the restore's target. These are
/// open again and hold their locks.
pub(super) async fn restored_prepared_notes(copy: &Psql) -> Result<Vec<String>, CutoverPhaseError> {
    let sql = "SELECT format('%L of database %I', gid, database) FROM pg_prepared_xacts ORDER BY prepared";
    let names: Vec<_> = copy.run("postgres", sql).await?.lines().map(str::to_owned).collect();
    let rest = "is open again, with its locks: run COMMIT PREPARED or ROLLBACK PREPARED afterwards";
    Ok(describe_objects(&names, "prepared transaction", rest))
}

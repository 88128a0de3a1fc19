//! What a restore or an upgrade does not carry over, beside rows: logical slots, unlogged rows and prepared
//! transactions. The agent's own role can see them, so a plan names them without a superuser.

use std::time::Duration;

use tokio::time::Instant;

use super::server::Psql;
use crate::capability::StageError;
use crate::error::SqlError;
use crate::postgres::connection::link::{self, For, Link, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT;

const QUESTION: Duration = Duration::from_secs(10);
/// A plan names so many objects of a kind.
const NAMED: usize = 10;
const SLOTS: &str = "SELECT slot_name::text AS name FROM pg_replication_slots
  WHERE slot_type = 'logical' AND NOT temporary AND slot_name NOT LIKE 'regent\\_upgrade\\_%' ORDER BY 1";
const UNLOGGED: &str = "SELECT oid::regclass::text AS name FROM pg_class
  WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1";

async fn names(link: &Link, sql: &str) -> Result<Vec<String>, SqlError> {
    let rows = link
        .rows("list the objects that a restore or upgrade loses", sql, Instant::now() + QUESTION)
        .await?;
    rows.iter().map(|row| get(row, "name")).collect()
}

/// One sentence for each of the first names, and one for the rest.
fn sentences(names: &[String], kind: &str, rest: &str) -> Vec<String> {
    let mut all: Vec<_> =
        names.iter().take(NAMED).map(|name| format!("the {kind} {name} {rest}")).collect();
    let more = names.len().saturating_sub(NAMED);
    all.extend((more > 0).then(|| format!("the same applies to {more} more {kind}s")));
    all
}

impl Postgres {
    async fn listed(&self, sql: &str) -> Result<Vec<String>, SqlError> {
        names(&*self.monitor(Instant::now() + QUESTION).await?, sql).await
    }

    /// The logical slots of subscribers, each followed by `rest`. No copy has them.
    pub(super) async fn logical_slots(&self, rest: &str) -> Result<Vec<String>, SqlError> {
        Ok(sentences(&self.listed(SLOTS).await?, "logical slot", rest))
    }

    /// The prepared transactions that are older than `age`, each followed by `rest`.
    pub(super) async fn prepared(
        &self,
        age: Duration,
        rest: &str,
    ) -> Result<Vec<String>, SqlError> {
        let sql = format!(
            "SELECT format('%L of database %I', gid, database) AS name FROM pg_prepared_xacts
             WHERE prepared <= now() - interval '{} ms' ORDER BY prepared",
            age.as_millis()
        );
        Ok(sentences(&self.listed(&sql).await?, "prepared transaction", rest))
    }

    /// The unlogged tables. A database that the agent may not enter is named instead.
    pub(super) async fn unlogged(&self) -> Result<Vec<String>, SqlError> {
        let sql = "SELECT datname::text AS name FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
        let (mut tables, mut closed) = (Vec::new(), Vec::new());
        for database in self.listed(sql).await? {
            let mut config = link::config(&self.options, AGENT, For::Facts)?;
            match Link::connect(config.dbname(&database), Instant::now() + QUESTION).await {
                Ok(link) => {
                    tables.extend(
                        names(&link, UNLOGGED)
                            .await?
                            .iter()
                            .map(|it| format!("{it} of {database}")),
                    );
                }
                Err(_) => closed.push(database),
            }
        }
        let unknown = sentences(
            &closed,
            "database",
            "is not accessible to the agent; any unlogged tables in it will be empty",
        );
        Ok([sentences(&tables, "unlogged table", "will be empty, as after a failover"), unknown]
            .concat())
    }
}

/// The transactions that were prepared at the moment of a restored copy. They hold their locks again.
pub(super) async fn prepared_again(copy: &Psql) -> Result<Vec<String>, StageError> {
    let sql = "SELECT format('%L of database %I', gid, database) FROM pg_prepared_xacts ORDER BY prepared";
    let names: Vec<_> = copy.run("postgres", sql).await?.lines().map(str::to_owned).collect();
    let rest = "is open again, with its locks: run COMMIT PREPARED or ROLLBACK PREPARED afterwards";
    Ok(sentences(&names, "prepared transaction", rest))
}

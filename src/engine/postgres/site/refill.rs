//! Reloads (refills) one half of an active-active pair: the site replaces its copy of the other
//! site's partitions, using the snapshot of a new slot there.
//!
//! Under the atomic reload rule (P11), the deletes, the new rows and the new subscription are one
//! transaction. Readers see either the old copy or the new one, and an interruption changes no row.
//! Both sites keep writing their own partitions.

use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::PeerSitePrimary;
use tokio::time::Instant;

use super::load::{ReplicatedTable, TableLoader, replicated_tables};
use super::stream::{CONNECT_TIMEOUT, slot_name};
use super::{PostgresSiteSession, STEP_TIMEOUT, literal};
use crate::capability::SiteError;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::names::SITE_LINK_ROLE;

/// Time limit for creating the slot, which waits for all open transactions at the other site.
const SLOT_CREATION_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Locks the tables against migrations. Fails if one was rewritten since the snapshot, because it
/// would appear empty.
async fn lock_tables(reader: &SqlSession, tables: &[ReplicatedTable]) -> Result<(), SiteError> {
    for ReplicatedTable { name, .. } in tables {
        reader.execute("lock a table", &format!("LOCK {name} IN ACCESS SHARE MODE")).await?;
    }
    let sql = "SELECT id::text AS name FROM regent.tables
      JOIN pg_class c ON id = coalesce(pg_partition_root(c.oid), c.oid)
      WHERE relkind = 'r' AND relfilenode IS DISTINCT FROM pg_relation_filenode(c.oid)";
    let Some(row) =
        reader.rows("look for rewrites", sql, Instant::now() + STEP_TIMEOUT).await?.pop()
    else {
        return Ok(());
    };
    Err(SiteError::Unfit(format!(
        "table {} was rewritten during the refill (the reload from the other site), so its copy \
         may be incomplete",
        get::<&str>(&row, "name")?
    )))
}

/// Returns the SQL condition for the rows of `table` in these partitions, or `None` if the table
/// has no such rows.
fn partition_filter(
    table: &ReplicatedTable,
    column: &str,
    values: Option<&[u32]>,
) -> Option<String> {
    match values {
        None => Some("true".to_owned()),
        Some([]) => None,
        Some(values) if table.is_shared => values.contains(&0).then(|| "true".to_owned()),
        Some(values) => Some(format!("{column} IN ({})", comma_separated(values))),
    }
}

fn comma_separated(values: &[u32]) -> String {
    values.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

impl PostgresSiteSession {
    /// Loads the partitions in `values` (all if `None`), subscribes to the other site, and returns
    /// the number of rows. `progress` is called before each table with the rows loaded so far.
    ///
    /// The session is consumed, because its commits are no longer replicated.
    ///
    /// # Errors
    /// After a failure, the site has its old rows and no subscription.
    pub async fn refill(
        self,
        role: Epoch,
        source: &PeerSitePrimary,
        values: Option<&[u32]>,
        progress: &(dyn Fn(&str, u64) + Sync),
    ) -> Result<u64, SiteError> {
        self.drop_subscription().await?;
        let lacking = self.partitions_with_flag("is_lacking").await?;
        let values = values.map(|values| [values, &lacking].concat());
        let values = values.as_deref();
        let (mut remote, slot) =
            (self.connect_to_other_site(source).await?, slot_name(role, source));
        if !remote.has_complete_data && values != Some(&[]) {
            return Err(SiteError::Unfit(
                "the other site does not have a complete copy of the data to load".to_owned(),
            ));
        }
        // A site that was declared lost without proof of fencing may not know it yet, and may still
        // accept writes.
        if remote
            .accepts_writes_for_any(&comma_separated(&self.partitions_with_flag("is_open").await?))
            .await?
        {
            return Err(SiteError::Unfit(
                "the other site still accepts writes for partitions that this site owns".to_owned(),
            ));
        }
        let login = (SITE_LINK_ROLE, &remote.password, self.database.as_str());
        let reader = SqlSession::connect_remote_as(
            &self.options,
            &remote.endpoint,
            login,
            CONNECT_TIMEOUT,
            Instant::now() + STEP_TIMEOUT,
        )
        .await?;
        remote.drop_slots(role, true).await?;
        let create = format!(
            "CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)"
        );
        let made = remote.query_first_row(SLOT_CREATION_TIMEOUT, &create).await?;
        let Some((point, snapshot)) =
            made.get(1).and_then(|it| it.parse::<Lsn>().ok()).zip(made.get(2))
        else {
            return Err(SiteError::Unfit(
                "the other site did not create the replication slot".to_owned(),
            ));
        };
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET TRANSACTION SNAPSHOT {}",
            literal(snapshot)
        );
        reader.execute("take the snapshot of the slot", &begin).await?;
        remote.advance_trailing_slot(&slot, point).await?;

        let theirs = replicated_tables(&reader).await?;
        self.check_same_tables(&theirs).await?;
        lock_tables(&reader, &theirs).await?;
        let column: String = get(
            &self.row("read the site's state", "SELECT part_column FROM regent.site").await?,
            "part_column",
        )?;
        self.link.execute("begin the refill", "SELECT regent.begin_refill()").await?;
        let begin =
            "BEGIN; SET LOCAL ROLE regent_refill; SET LOCAL session_replication_role = replica";
        self.link.execute("begin the refill", begin).await?;
        let (mut loader, mut row_count) = (TableLoader::new(&reader, &self.link).await?, 0);
        for table in &theirs {
            let Some(condition) = partition_filter(table, &column, values) else { continue };
            progress(&table.name, row_count);
            row_count += loader.load(table, &condition).await?;
        }
        loader.restore_constraints().await?;
        drop(reader);
        self.link.execute("end the refill", "SET LOCAL ROLE NONE").await?;
        // Check again, because a table added in the meantime would count as received but lack its
        // rows.
        self.check_same_tables(&theirs).await?;
        let arguments = self.authorize_apply_worker(&remote, &slot).await?;
        let loaded =
            values.map_or("NULL".to_owned(), |values| format!("'{{{}}}'", comma_separated(values)));
        let end = format!("SELECT regent.end_refill({arguments}, '{point}', {loaded})");
        self.link.execute("subscribe", &end).await?;
        self.link.take_cancel_warnings();
        self.link.execute("commit the refill", "COMMIT").await?;
        self.check_wait_not_cancelled().map(|()| row_count)
    }

    async fn check_same_tables(&self, theirs: &[ReplicatedTable]) -> Result<(), SiteError> {
        let own = replicated_tables(&self.link).await?;
        let lacks = |all: &[ReplicatedTable], one: &ReplicatedTable| {
            !all.iter().any(|it| (&it.name, it.is_shared) == (&one.name, one.is_shared))
        };
        match theirs
            .iter()
            .find(|it| lacks(&own, it))
            .or_else(|| own.iter().find(|it| lacks(theirs, it)))
        {
            None => Ok(()),
            Some(ReplicatedTable { name, .. }) => Err(SiteError::Unfit(format!(
                "only one site replicates table {name}: apply the same schema migration at both \
                 sites, and run `regent partitions add`"
            ))),
        }
    }
}

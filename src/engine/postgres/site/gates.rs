//! The agent's operations in its own half (site) of an active-active pair: write gates, handover
//! barriers and heartbeats.
//!
//! A write gate determines whether this site accepts writes for a partition.

use regent_core::id::{Epoch, Revision, ServiceName};
use regent_core::role::{LeaseHolderInstant, MachineBoot};
use regent_core::site::checks::HandoverReadiness;
use regent_core::site::{
    AppliedPosition, RecordedPartitionAssignment, SiteDirective, SiteHeartbeat, SiteRecordedState,
    WriteGate,
};
use tokio::time::Instant;
use tokio_postgres::Row;

use super::{PostgresSiteSession, STEP_TIMEOUT, literal};
use crate::capability::{ReceivedHeartbeats, SiteError, WriteGateOutcome};
use crate::postgres::connection::link::get;

const OWN_SITE_FILTER: &str = "number = (SELECT number FROM regent.site)";
const OTHER_SITE_FILTER: &str = "number <> (SELECT number FROM regent.site)";

/// Returns a query that summarizes the `name, why` rows of `view` in one sentence. The result is
/// empty if the view has no rows.
pub(super) fn problem_summary_sql(view: &str) -> String {
    format!(
        "SELECT concat(string_agg(concat('table ' || array_to_string(names[:5], ', ')
             || CASE WHEN cardinality(names) > 5 THEN format(' and %s more', \
               cardinality(names) - 5) ELSE '' END
             || ': ', why), '; ' ORDER BY names NULLS FIRST) || '; run `regent partitions add`') AS problems
         FROM (SELECT why, array_agg(name ORDER BY name) FILTER (WHERE name IS NOT NULL) AS names
           FROM {view} GROUP BY why) grouped"
    )
}

/// Reads a heartbeat from two `bigint` columns, which store the bits of unsigned numbers.
fn heartbeat_from_row(
    row: &Row,
    boot: &'static str,
    at: &'static str,
) -> Result<Option<SiteHeartbeat>, SiteError> {
    let both = get::<Option<i64>>(row, boot)?.zip(get::<Option<i64>>(row, at)?);
    Ok(both.map(|(boot, at)| SiteHeartbeat {
        boot: MachineBoot(boot.cast_unsigned()),
        at: LeaseHolderInstant(at.cast_unsigned()),
    }))
}

fn gate_to_sql(gate: &WriteGate) -> String {
    let owner = match &gate.owner {
        Some((site, Epoch { incarnation, revision })) => {
            format!("{}, {incarnation}, {revision}", literal(site.as_str()))
        }
        None => "NULL, NULL, NULL".to_owned(),
    };
    let WriteGate { value, name, barrier: Epoch { incarnation, revision }, is_open, .. } = gate;
    let name = literal(name.as_str());
    format!("({value}, {name}, {owner}, {is_open}, '{{{incarnation}, {revision}}}')")
}

/// Each method returns a [`SiteError`] if the server rejects a statement or does not respond in
/// time.
#[allow(clippy::missing_errors_doc)]
impl PostgresSiteSession {
    /// Records the coordinators' command in the database, and sets the write gates accordingly.
    pub async fn apply_order(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<WriteGateOutcome, SiteError> {
        let Epoch { incarnation, revision } = order.epoch;
        let gates: Vec<_> = order.gates.iter().map(gate_to_sql).collect();
        let (me, gates) = (literal(me.as_str()), gates.join(", "));
        let sql = format!(
            "SELECT regent.obey({me}, {incarnation}, {revision}, {}, ARRAY[{gates}]::regent.gate[]) AS gates",
            order.is_closed
        );
        let rows = self.run_acknowledged("set which partitions accept writes", &sql).await?;
        if order.gates.iter().any(|gate| gate.is_open) {
            let sql = format!("SELECT regent.open_gates({incarnation}, {revision})::text");
            self.rows("allow writes to this site's partitions", &sql).await?;
        }
        Ok(match rows.first().map(|row| get(row, "gates")).transpose()? {
            Some("set") => WriteGateOutcome::Set,
            Some("lacking") => WriteGateOutcome::Lacking,
            _ => WriteGateOutcome::Unfit,
        })
    }

    /// Returns the partitions for which the boolean column `flag` of `regent.partition` is true.
    pub(super) async fn partitions_with_flag(&self, flag: &str) -> Result<Vec<u32>, SiteError> {
        let sql =
            format!("SELECT ARRAY(SELECT value FROM regent.partition WHERE {flag}) AS values");
        let values: Vec<i32> = get(&self.row("read the partition owners", &sql).await?, "values")?;
        Ok(values.into_iter().map(i32::cast_unsigned).collect())
    }

    /// Fails if the database was set up as a different site, or has partitions that the
    /// coordinators' command does not declare.
    pub async fn check_site_identity(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<(), SiteError> {
        let sql = "SELECT pair, name, ARRAY(SELECT value FROM regent.partition) AS values FROM regent.site";
        let row = self.row("read the site's state", sql).await?;
        let (pair, name): (String, String) = (get(&row, "pair")?, get(&row, "name")?);
        let is_declared =
            |value: &i32| order.gates.iter().any(|it| it.value == value.cast_unsigned());
        let why =
            match get::<Vec<i32>>(&row, "values")?.into_iter().find(|value| !is_declared(value)) {
                _ if (pair.as_str(), name.as_str()) != (order.pair.as_str(), me.as_str()) => {
                    format!(
                        "the database was set up as site {name} of pair {pair}, which does not \
                        match the declaration"
                    )
                }
                Some(value) => {
                    format!("partition value {value} is not declared: apply the newest declaration")
                }
                None => return Ok(()),
            };
        Err(SiteError::Unfit(why))
    }

    /// Describes the tables whose write guards are missing or outdated. Returns an empty string if
    /// there are none.
    pub async fn guard_problems(&self) -> Result<String, SiteError> {
        let sql = "SELECT to_regclass('regent.outdated') IS NOT NULL AS is_there";
        let views = match get(&self.row("check the tables' write guards", sql).await?, "is_there")?
        {
            true => "(TABLE regent.unguarded UNION TABLE regent.outdated) both_views",
            false => "regent.unguarded",
        };
        Ok(get(
            &self.row("check the tables' write guards", &problem_summary_sql(views)).await?,
            "problems",
        )?)
    }

    /// Reads the recorded partition owners, whether the data is complete, and any durable promise
    /// to stop applying the other site's changes.
    pub async fn read_recorded_state(&self) -> Result<SiteRecordedState, SiteError> {
        let sql = "SELECT value, p.incarnation, p.revision, owner = s.name AS is_own
          FROM regent.partition p, regent.site s";
        let mut grants = Vec::new();
        for row in self.rows("read the partition owners", sql).await? {
            let number = |column| get::<i64>(&row, column).map(i64::cast_unsigned);
            grants.push(RecordedPartitionAssignment {
                value: get::<i32>(&row, "value")?.cast_unsigned(),
                epoch: Epoch {
                    incarnation: number("incarnation")?,
                    revision: Revision(number("revision")?),
                },
                is_own: get(&row, "is_own")?,
            });
        }
        let row = self
            .row("read the site's state", "SELECT is_whole, is_pledged FROM regent.site")
            .await?;
        let promised = get::<bool>(&row, "is_pledged")?.then_some(self.received_position().await?);
        self.commit().await?;
        Ok(SiteRecordedState { grants, is_whole: get(&row, "is_whole")?, detached_at: promised })
    }

    /// Checks a partition's open write transactions and the write guards before its gate is closed.
    /// The caller fills in `echo_ms`.
    pub async fn check_before_closing(&self, value: u32) -> Result<HandoverReadiness, SiteError> {
        let sql = format!(
            "SELECT coalesce(bool_or(pid IS NULL), false) AS has_prepared,
               coalesce(max(extract(epoch FROM clock_timestamp() - xact_start) * 1000), 0)::bigint AS ms
             FROM regent.writers({value}) LEFT JOIN pg_stat_activity USING (pid)"
        );
        let problem = self.guard_problems().await?;
        let row = self.row("check which sessions write the partition", &sql).await?;
        let oldest_writer_ms = u64::try_from(get::<i64>(&row, "ms")?).unwrap_or(0);
        Ok(HandoverReadiness {
            oldest_writer_ms,
            has_prepared: get(&row, "has_prepared")?,
            echo_ms: None,
            problem,
        })
    }

    /// Waits until a partition whose write gate is closed has no writers. Terminates those that
    /// take longer than `ms` milliseconds, and returns their number.
    pub async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError> {
        let sql = format!("SELECT regent.drain({value}, {ms}) AS ended");
        Ok(get(&self.row("wait for the partition's writers to finish", &sql).await?, "ended")?)
    }

    /// Commits the handover barrier, a marker that follows this site's last write to the partitions
    /// being moved.
    pub async fn put_barrier(
        &self,
        Epoch { incarnation, revision }: Epoch,
    ) -> Result<(), SiteError> {
        let sql = format!(
            "UPDATE regent.beat SET barrier_incarnation = {incarnation}, barrier_revision = {revision}
              WHERE {OWN_SITE_FILTER}"
        );
        self.run_acknowledged("commit the marker that ends this site's writes", &sql)
            .await
            .map(drop)
    }

    /// Whether this barrier of the other site has arrived, and with it all of that site's earlier commits.
    pub async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError> {
        let sql =
            "SELECT coalesce(barrier_incarnation, 0) AS incarnation, coalesce(barrier_revision,
          0) AS revision
          FROM regent.beat WHERE number <> (SELECT number FROM regent.site)";
        let row = self
            .link
            .prepared_row(
                "look for the marker that ends the other site's writes",
                sql,
                Instant::now() + STEP_TIMEOUT,
            )
            .await?;
        let number = |column| get::<i64>(&row, column).map(i64::cast_unsigned);
        Ok((number("incarnation")?, number("revision")?) == (epoch.incarnation, epoch.revision.0))
    }

    /// Fails unless the subscription includes every replicated table, because a barrier proves
    /// nothing about a missing one.
    pub async fn check_all_tables_subscribed(&self) -> Result<(), SiteError> {
        let sql = "SELECT (SELECT array_to_string(lacks, ', ') FROM regent.subscription) AS lacks";
        match get::<Option<String>>(&self.row("check the subscription", sql).await?, "lacks")? {
            Some(lacks) if lacks.is_empty() => Ok(()),
            Some(lacks) => Err(SiteError::Unfit(format!(
                "the next owner of the partition does not receive {lacks} through its subscription"
            ))),
            None => Err(SiteError::Unfit(
                "the site that is to own the partition has no subscription to the other site"
                    .to_owned(),
            )),
        }
    }

    /// Commits a heartbeat with a time that the caller read beforehand. Returns the other site's
    /// latest heartbeat, and the latest one that it has echoed.
    pub async fn commit_heartbeat(
        &self,
        SiteHeartbeat { boot, at }: SiteHeartbeat,
    ) -> Result<ReceivedHeartbeats, SiteError> {
        let sql = format!(
            "UPDATE regent.beat own SET boot = {}, at = {}, echo_boot = other.boot, echo_at = other.at
             FROM regent.beat other WHERE own.{OWN_SITE_FILTER} AND other.{OTHER_SITE_FILTER}
             RETURNING other.boot, other.at, other.echo_boot, other.echo_at",
            boot.0.cast_signed(),
            at.0.cast_signed()
        );
        let Some(row) = self.run_acknowledged("commit a heartbeat", &sql).await?.pop() else {
            return Err(SiteError::Unfit(
                "a row of regent.beat, Regent's table for heartbeats \
                between the sites, is missing"
                    .to_owned(),
            ));
        };
        Ok(ReceivedHeartbeats {
            heartbeat: heartbeat_from_row(&row, "boot", "at")?,
            echo: heartbeat_from_row(&row, "echo_boot", "echo_at")?,
        })
    }

    /// Durably promises to apply no more changes from the other site, and drops the slots kept for
    /// it. Returns the last position and heartbeat received.
    pub async fn detach_permanently(
        &self,
    ) -> Result<(AppliedPosition, Option<SiteHeartbeat>), SiteError> {
        // Check the database itself, because a failover with approved data loss can undo a reload
        // that the Raft log records.
        let row = self.row("read the site's state", "SELECT is_whole FROM regent.site").await?;
        if !get::<bool>(&row, "is_whole")? {
            let why = "this site does not have a complete copy of the data, so it cannot take over \
                 partitions";
            return Err(SiteError::Unfit(why.to_owned()));
        }
        self.drop_subscription().await?;
        let sql = format!("SELECT regent.drop_slots({0}, {0}, true)::text", i64::MAX);
        self.rows("drop the slots for the lost site", &sql).await?;
        self.run_acknowledged(
            "record that this site applies no more changes from the other site",
            "UPDATE regent.site SET is_pledged = true",
        )
        .await?;
        let sql = format!("SELECT boot, at FROM regent.beat WHERE {OTHER_SITE_FILTER}");
        let row = self.row("read the latest heartbeat", &sql).await?;
        Ok((self.received_position().await?, heartbeat_from_row(&row, "boot", "at")?))
    }
}

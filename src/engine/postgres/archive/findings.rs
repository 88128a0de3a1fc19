//! Detects WAL that another server wrote into the service's archive, as the single archive writer
//! rule (R11) requires.
//!
//! The primary records its findings in the table `regent.archive_timeline`, so that they are
//! replicated and survive a role change. The primary's host also keeps a local copy, for a restore
//! while PostgreSQL is down.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;

use super::backup::{segment_of, timeline_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::foreign::{self, TimelineFinding, TimelineFindings, TimelineWriter};
use super::maintenance::sql_to_disk_error;
use super::route::RestoreRoute;
use crate::error::{DiskError, SqlError};
use crate::postgres::basebackup::{layout, owned};
use crate::postgres::connection::link::{SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT_ROLE;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::wal::{pg_wal, timeline_history};

/// The local cluster, the first segment that its archiver had not processed, and a listing of the
/// archive that was read after both.
type InspectedArchive<'a> = (&'a LiveCluster, u64, &'a ArchiveCatalog);

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// File in the state directory with the findings as this host last saw them while it was the
/// primary.
const FINDINGS_COPY_FILE: &str = "archive-timelines";
/// File in the state directory with the name and checksum of the first conflicting segment on the
/// primary's timeline.
const CONFLICT_FILE: &str = "archive-conflict";

fn read_bytes(path: &Path) -> Result<Vec<u8>, DiskError> {
    std::fs::read(path).map_err(|source| DiskError::Io { what: "read", path: path.into(), source })
}

/// Returns true if two copies of a segment contain different WAL. Zero bytes in the local copy are
/// ignored, because a clone pads its last segment with zeros.
fn segments_differ(own: &[u8], archived: &[u8]) -> bool {
    own.iter().zip(archived).any(|(own, archived)| *own != 0 && own != archived)
}

/// Builds the SQL that inserts or replaces these findings. `findings` must not be empty.
fn upsert_findings_sql(service: &str, system: u64, findings: &TimelineFindings) -> String {
    let service = escape_literal(service);
    let row = |(timeline, it): (&u32, &TimelineFinding)| {
        let first = it.conflict_from.map_or("NULL".to_owned(), |number| number.to_string());
        format!("({service}, {system}, {timeline}, {first}, '{}')", it.kind.as_str())
    };
    format!(
        "BEGIN; SET LOCAL synchronous_commit = local;
         DO $$ BEGIN IF to_regclass('regent.archive_timeline') IS NULL THEN
           CREATE TABLE regent.archive_timeline (service text, system numeric, timeline bigint,
             conflict_from bigint, kind text NOT NULL,
             PRIMARY KEY (service, system, timeline));
           ALTER TABLE regent.archive_timeline OWNER TO {AGENT_ROLE};
         END IF; END $$;
         INSERT INTO regent.archive_timeline VALUES {} ON CONFLICT (service, system, timeline)
           DO UPDATE SET conflict_from = excluded.conflict_from, kind = excluded.kind
           WHERE excluded.kind <> 'own';
         COMMIT",
        findings.iter().map(row).collect::<Vec<_>>().join(", ")
    )
}

/// Returns the header line of the local copy of the findings.
fn copy_header(service: &str, system: u64) -> String {
    format!("# The timelines in the archive of {service}, system {system}. Written by Regent.\n")
}

fn format_copy(title: String, findings: &TimelineFindings) -> String {
    findings.iter().fold(title, |text, (timeline, it)| {
        let first = it.conflict_from.map_or("-".to_owned(), |number| number.to_string());
        text + &format!("{timeline} {} {first}\n", it.kind.as_str())
    })
}

/// Parses the local copy of the findings. Returns `None` if it belongs to another archive or has
/// another format.
fn parse_copy(title: &str, text: &str) -> Option<TimelineFindings> {
    let finding = |line: &str| {
        let mut words = line.split(' ');
        let (timeline, kind) =
            (words.next()?.parse().ok()?, TimelineWriter::from_stored(words.next()?));
        Some((timeline, TimelineFinding { conflict_from: words.next()?.parse().ok(), kind }))
    };
    text.strip_prefix(title)?.lines().map(finding).collect()
}

impl Postgres {
    /// Reads the findings for a system identifier from the database.
    async fn recorded_findings(&self, system: u64) -> Result<TimelineFindings, DiskError> {
        let service = escape_literal(&self.archive()?.service);
        let read = async {
            let by = Instant::now() + QUERY_TIMEOUT;
            let (link, what) =
                (self.monitor(by).await?, "read which timelines other servers have archived");
            let sql = "SELECT to_regclass('regent.archive_timeline') IS NOT NULL AS is_there";
            let mut findings = TimelineFindings::new();
            if !get::<bool>(&link.row(what, sql, by).await?, "is_there")? {
                return Ok(findings);
            }
            let sql = format!(
                "SELECT timeline::oid, conflict_from, kind FROM regent.archive_timeline
                 WHERE service = {service} AND system = {system}"
            );
            for row in link.rows(what, &sql, by).await? {
                let conflict_from =
                    get::<Option<i64>>(&row, "conflict_from")?.map(i64::unsigned_abs);
                let finding = TimelineFinding {
                    conflict_from,
                    kind: TimelineWriter::from_stored(get(&row, "kind")?),
                };
                findings.insert(get(&row, "timeline")?, finding);
            }
            Ok::<_, SqlError>(findings)
        };
        read.await.map_err(sql_to_disk_error)
    }

    /// Returns the findings from the database, or from this host's copy if PostgreSQL does not
    /// respond. A stopped server must not prevent a restore, so the result is empty if there is no
    /// copy either.
    pub(super) async fn known_findings(&self, system: u64) -> TimelineFindings {
        let recorded = self.recorded_findings(system).await.ok();
        recorded.or_else(|| self.copied_findings(system)).unwrap_or_default()
    }

    /// Reads this host's copy of the findings. Returns `None` if the host has never scanned the
    /// archive as a primary of that system.
    pub(super) fn copied_findings(&self, system: u64) -> Option<TimelineFindings> {
        let text = durable::read(&self.options.state_dir.join(FINDINGS_COPY_FILE)).ok()??;
        parse_copy(&copy_header(&self.archive().ok()?.service, system), &text)
    }

    /// Replaces this host's copy of the findings.
    pub(super) fn save_findings_copy(&self, system: u64, findings: &TimelineFindings) {
        let Ok(archive) = self.archive() else { return };
        let text = format_copy(copy_header(&archive.service, system), findings);
        let path = self.options.state_dir.join(FINDINGS_COPY_FILE);
        if let Err(error) = durable::write_if_changed(&path, &text, self.programs().owner) {
            tracing::warn!(
                %error,
                "cannot save this host's copy of Regent's notes on the timelines in the WAL \
                 archive; the notes in the archive are not affected"
            );
        }
    }

    /// Inserts or replaces findings in the database. Runs only on a primary.
    async fn record_findings(
        &self,
        system: u64,
        findings: &TimelineFindings,
    ) -> Result<(), DiskError> {
        if findings.is_empty() {
            return Ok(());
        }
        self.execute_findings_sql(&upsert_findings_sql(&self.archive()?.service, system, findings))
            .await
    }

    async fn execute_findings_sql(&self, sql: &str) -> Result<(), DiskError> {
        let link = SqlSession::open(
            &self.options,
            AGENT_ROLE,
            SessionPurpose::Facts,
            Instant::now() + QUERY_TIMEOUT,
        )
        .await;
        link.map_err(sql_to_disk_error)?
            .execute("record the archive's timelines", sql)
            .await
            .map_err(sql_to_disk_error)
    }

    /// Records a conflict on the current timeline, because the next primary may no longer have the
    /// segment to compare. Removes the record once an operator has let the service's own segment
    /// replace the foreign one.
    pub(super) async fn update_own_conflict(
        &self,
        live: &LiveCluster,
        (due, catalog): (u64, &ArchiveCatalog),
        findings: &mut TimelineFindings,
    ) -> Result<(), DiskError> {
        let LiveCluster { system, timeline, .. } = *live;
        if let Some(first) = findings.get(&timeline).and_then(|it| it.conflict_from) {
            let name = live.timeline_history().segment_file_name(first, live.segment_bytes);
            let is_repaired = timeline_of(&name) == Some(timeline)
                && (first < due || !live.files.contains(&name))
                && !catalog
                    .reused_timelines(system, &live.timeline_history())
                    .contains_key(&timeline)
                && self.is_replaced(live, &name).await.is_ok_and(|is_replaced| is_replaced);
            if is_repaired {
                let service = escape_literal(&self.archive()?.service);
                let sql = format!(
                    "BEGIN; SET LOCAL synchronous_commit = local; DELETE FROM regent.archive_timeline
                     WHERE service = {service} AND system = {system} AND timeline = {timeline}; COMMIT"
                );
                self.execute_findings_sql(&sql).await?;
                findings.remove(&timeline);
            } else if first <= due {
                return Ok(());
            }
        }
        if let Some(first) = self.find_current_timeline_conflict(live, due, catalog).await
            && foreign::add_conflict(findings, timeline, first)
        {
            self.record_findings(system, &[(timeline, findings[&timeline])].into()).await?;
            let text = self
                .fingerprint(&live.timeline_history().segment_file_name(first, live.segment_bytes))
                .await?;
            durable::write(
                &self.options.state_dir.join(CONFLICT_FILE),
                &text,
                self.programs().owner,
            )?;
        }
        Ok(())
    }

    /// Returns the name and the checksum of an archived file as one line of text.
    async fn fingerprint(&self, name: &str) -> Result<String, DiskError> {
        Ok(format!("{name} {:08x}\n", crc32c::crc32c(&self.fetch_bytes(name).await?)))
    }

    /// Returns true if the primary's segment has replaced the conflicting one in the archive. The
    /// archiver's success does not prove this, because a backup program with a full queue can drop
    /// a segment.
    async fn is_replaced(&self, live: &LiveCluster, name: &str) -> Result<bool, DiskError> {
        if live.files.contains(name) {
            return Ok(!self.is_archived_differently(name).await?);
        }
        match durable::read(&self.options.state_dir.join(CONFLICT_FILE))? {
            Some(before) if before.starts_with(name) => Ok(self.fingerprint(name).await? != before),
            _ => Ok(false),
        }
    }

    /// Returns the number of a conflicting segment on the current timeline: one that blocks the
    /// archiver, or one that is already archived although the primary has not finished writing it.
    async fn find_current_timeline_conflict(
        &self,
        live: &LiveCluster,
        due: u64,
        catalog: &ArchiveCatalog,
    ) -> Option<u64> {
        if self.is_blocked_at(live, due, catalog).await {
            return Some(due);
        }
        // The archive was listed before this query, so any listed segment from this position on
        // cannot be the primary's own.
        let sql = "SELECT CASE WHEN NOT pg_is_in_recovery()
            THEN pg_walfile_name(pg_current_wal_insert_lsn()) END AS name";
        let by = Instant::now() + QUERY_TIMEOUT;
        let row =
            self.monitor(by).await.ok()?.row("read the current WAL segment", sql, by).await.ok()?;
        let unfinished = get::<Option<String>>(&row, "name").ok()??;
        if timeline_of(&unfinished) != Some(live.timeline) {
            return None;
        }
        let later = catalog.segments.range((live.system, unfinished)..).map(|(key, _)| key);
        later
            .take_while(|(system, name)| {
                *system == live.system && timeline_of(name) == Some(live.timeline)
            })
            .find_map(|(_, name)| segment_of(name, live.segment_bytes))
    }

    /// Returns the known findings, plus those in `inspected` that no archive scan has recorded yet.
    async fn current_findings(
        &self,
        system: u64,
        inspected: Option<InspectedArchive<'_>>,
    ) -> TimelineFindings {
        let mut findings = self.known_findings(system).await;
        let Some((live, due, catalog)) = inspected else { return findings };
        if live.system != system {
            return findings;
        }
        // Only a primary can classify timelines. A standby or a stopped server may not know the
        // service's newest ones.
        if self.is_primary().await.is_ok_and(|is_primary| is_primary)
            && let Ok(abandoned) = self.abandoned_timelines(live, catalog)
        {
            findings.extend(catalog.new_findings(live, &findings, &abandoned));
        }
        if let Some(first) = self.find_current_timeline_conflict(live, due, catalog).await {
            foreign::add_conflict(&mut findings, live.timeline, first);
        }
        findings
    }

    /// Returns the timelines of the old data directories that restores and upgrades have retained.
    pub(super) fn abandoned_timelines(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<BTreeSet<u32>, DiskError> {
        let mut abandoned = BTreeSet::new();
        for dir in owned::recorded_dirs(&self.options, owned::PRE_CUTOVER_INFIX)? {
            let line = timeline_history::read_history(&dir, pg_wal::newest_timeline(&dir, 1)?)?;
            // Data from before an upgrade uses the same numbers for different timelines.
            let others = catalog.reused_timelines(live.system, &line);
            let numbers = line.ancestors.iter().map(|it| it.timeline).chain([line.timeline]);
            abandoned.extend(numbers.filter(|it| !others.contains_key(it)));
        }
        Ok(abandoned)
    }

    /// Builds the SQL that copies the current findings into a restored cluster. Returns `None` if
    /// there are no findings.
    pub(in crate::postgres) async fn findings_sql_for_restore(&self) -> Option<String> {
        let service = &self.archive().ok()?.service;
        let system = LiveCluster::read(&self.options, self.programs()).await.ok()??.system;
        let inspected = self.inspect_archive().await.ok().flatten();
        let inspected = inspected.as_ref().map(|(live, due, catalog)| (live, *due, catalog));
        let findings = self.current_findings(system, inspected).await;
        (!findings.is_empty()).then(|| upsert_findings_sql(service, system, &findings))
    }

    /// Prevents a restore from replaying WAL that another server is known to have written. An
    /// operator may choose a foreign timeline (`is_chosen`), but never conflicting segments,
    /// because these share their timeline number with the service's own history.
    pub(in crate::postgres) async fn reject_foreign_wal(
        &self,
        route: &mut RestoreRoute,
        inspected: Option<InspectedArchive<'_>>,
        is_chosen: bool,
    ) -> Result<(), String> {
        let findings = self.current_findings(route.backup.system, inspected).await;
        foreign::reject_conflicts(route, &foreign::conflicts(&findings))?;
        if is_chosen { Ok(()) } else { foreign::reject_foreign_timelines(route, &findings) }
    }

    /// Records the new findings that the archive listing reveals, and returns all findings.
    pub(super) async fn update_findings(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<TimelineFindings, DiskError> {
        let mut findings = self.recorded_findings(live.system).await?;
        let abandoned = self.abandoned_timelines(live, catalog)?;
        let found = catalog.new_findings(live, &findings, &abandoned);
        match self.record_findings(live.system, &found).await {
            // The archive contains nothing foreign, so this failure is harmless. The next scan
            // tries again.
            Err(error) if found.values().all(|it| it.kind == TimelineWriter::Own) => {
                tracing::warn!(
                    %error,
                    "cannot record in the WAL archive which timelines belong to this service; \
                     trying again at the next check of the archive"
                );
            }
            recorded => recorded?,
        }
        findings.extend(found);
        Ok(findings)
    }

    /// Records the later timelines of retained data directories as the service's own, before those
    /// directories are removed. After `database back` they are the only evidence of this, and no
    /// archive scan may have run yet. Does nothing on a standby.
    pub(in crate::postgres) async fn record_kept_timelines(&self) -> Result<(), DiskError> {
        let (options, programs) = (&self.options, self.programs());
        if options.archive.is_none() || options.data_dir.join("standby.signal").exists() {
            return Ok(());
        }
        let Some(live) = LiveCluster::read(options, programs).await? else { return Ok(()) };
        let mut findings = TimelineFindings::new();
        for dir in owned::recorded_dirs(options, owned::PRE_CUTOVER_INFIX)? {
            if pg_control::data_version(&dir)? != Some(programs.version)
                || pg_control::read(&dir, programs).await?.system_identifier != live.system
            {
                continue;
            }
            let line = timeline_history::read_history(&dir, pg_wal::newest_timeline(&dir, 1)?)?;
            let numbers = line.ancestors.iter().map(|it| it.timeline).chain([line.timeline]);
            let own = TimelineFinding { conflict_from: None, kind: TimelineWriter::Own };
            findings.extend(numbers.filter(|it| *it > live.timeline).map(|it| (it, own)));
        }
        self.record_findings(live.system, &findings).await
    }

    /// Marks all foreign WAL as acknowledged by an operator.
    pub(super) async fn accept_findings(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<(), DiskError> {
        let mut findings = self.update_findings(live, catalog).await?;
        foreign::acknowledge(&mut findings);
        self.record_findings(live.system, &findings).await
    }

    /// Fetches an archived file into a temporary directory, and returns its content.
    async fn fetch_bytes(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        let (options, programs) = (&self.options, self.programs());
        let dir = options.state_dir.join(format!("fetched-{:08x}", rand::random::<u32>()));
        let scratch = ScratchDir(&dir);
        durable::make_dir(scratch.0, programs.owner)?;
        self.archive()?.fetch(options, programs, name, &dir.join(name)).await?;
        read_bytes(&dir.join(name))
    }

    /// Returns true if the archived segment `name` differs from this host's segment of that name.
    pub(super) async fn is_archived_differently(&self, name: &str) -> Result<bool, DiskError> {
        let archived = self.fetch_bytes(name).await?;
        Ok(segments_differ(
            &read_bytes(&self.options.data_dir.join("pg_wal").join(name))?,
            &archived,
        ))
    }

    /// Compares the last archived segments of the previous timeline with this host's, and records
    /// any conflict.
    ///
    /// A server started from a copy of a volume does not begin a new timeline, so only the content
    /// of its segments reveals it.
    pub(super) async fn compare_previous_timeline(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<(), DiskError> {
        let (line, size) = (live.timeline_history(), live.segment_bytes);
        let Some(parent) = line.ancestors.last() else { return Ok(()) };
        let known = self.update_findings(live, catalog).await?;
        if known.get(&parent.timeline).is_some_and(|it| it.conflict_from.is_some()) {
            return Ok(());
        }
        let comparable = live.files.iter().rev().filter(|name| {
            timeline_of(name) == Some(parent.timeline) && catalog.has_segment(live.system, name)
        });
        let mut conflict_from = None;
        for name in comparable {
            let on_line =
                segment_of(name, size).filter(|it| line.segment_file_name(*it, size) == *name);
            let Some(number) = on_line else { continue };
            if !self.is_archived_differently(name).await? {
                conflict_from = conflict_from.and(Some(number + 1));
                break;
            }
            // Until an older segment matches, the conflict may begin anywhere on the timeline.
            conflict_from = Some(0);
        }
        if conflict_from.is_none() {
            return Ok(());
        }
        let finding = TimelineFinding { conflict_from, kind: TimelineWriter::Foreign };
        self.record_findings(live.system, &[(parent.timeline, finding)].into()).await
    }

    /// Returns true if the archive already has one of the timelines that the next promotion is
    /// likely to use. This is much faster than listing the archive. A failure of the backup program
    /// is treated as a missing file.
    pub async fn has_next_timeline(&self) -> bool {
        let Ok(Some(live)) = LiveCluster::read(&self.options, self.programs()).await else {
            return false;
        };
        // Check two timelines, because the first promotion after a restore reserves one number
        // without using it.
        let [next, after] =
            [1, 2].map(|step| timeline_history::file_name(live.timeline.saturating_add(step)));
        let (next, after) = tokio::join!(self.fetch_bytes(&next), self.fetch_bytes(&after));
        next.is_ok() || after.is_ok()
    }
}

/// A temporary directory that is removed on drop, even if its task is cancelled.
struct ScratchDir<'p>(&'p Path);

impl Drop for ScratchDir<'_> {
    fn drop(&mut self) {
        let _ = layout::remove_tree(self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_findings_is_read_only_for_its_own_archive() {
        let text = "# The timelines in the archive of orders, system 7. Written by Regent.\n\
                    1 acknowledged 11\n2 own -\n3 foreign -\n";
        let findings = parse_copy(&copy_header("orders", 7), text).expect("a copy");
        assert_eq!(
            findings[&1],
            TimelineFinding { conflict_from: Some(11), kind: TimelineWriter::Acknowledged }
        );
        assert_eq!(format_copy(copy_header("orders", 7), &findings), text);
        assert_eq!(parse_copy(&copy_header("orders", 8), text), None);
    }
}

//! The primary looks for foreign WAL in its archive, and records what it finds in the data (R11).
//!
//! A finding must never depend on one host's memory, because it has to outlast a role change. The primary's
//! host only keeps a copy, for a restore while its server is down.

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

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// In the state directory: the findings as this host last saw them on its primary.
const FINDINGS_COPY_FILE: &str = "archive-timelines";
/// In the state directory: the name and checksum of the first conflicting file on the primary's timeline.
const CONFLICT_FILE: &str = "archive-conflict";

fn read_bytes(path: &Path) -> Result<Vec<u8>, DiskError> {
    std::fs::read(path).map_err(|source| DiskError::Io { what: "read", path: path.into(), source })
}

/// Whether two copies of a segment have different records. A clone pads its last segment with zeros.
fn segments_differ(own: &[u8], archived: &[u8]) -> bool {
    own.iter().zip(archived).any(|(own, archived)| *own != 0 && own != archived)
}

/// The statements that add or replace these findings, of which there is at least one.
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

/// The first line of a copy of the findings.
fn copy_header(service: &str, system: u64) -> String {
    format!("# The timelines in the archive of {service}, system {system}. Written by Regent.\n")
}

fn format_copy(title: String, findings: &TimelineFindings) -> String {
    findings.iter().fold(title, |text, (timeline, it)| {
        let first = it.conflict_from.map_or("-".to_owned(), |number| number.to_string());
        text + &format!("{timeline} {} {first}\n", it.kind.as_str())
    })
}

/// `None`: the copy is of another archive or format.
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
    /// The findings that the data has recorded for a system.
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

    /// The recorded findings, or this host's copy of them if the server does not answer. A server that is
    /// down must not prevent a restore, so a host without a copy knows of none.
    pub(super) async fn known_findings(&self, system: u64) -> TimelineFindings {
        let recorded = self.recorded_findings(system).await.ok();
        recorded.or_else(|| self.copied_findings(system)).unwrap_or_default()
    }

    /// This host's copy of the findings; `None`: it has not surveyed the archive as a primary of that system.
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

    /// Adds or replaces findings, on a primary.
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

    /// Records a conflict on the present timeline, because the next primary may no longer have the
    /// segment to compare. Removes the record once an operator has made room for the service's own segment.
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

    /// The name and the checksum of an archived file.
    async fn fingerprint(&self, name: &str) -> Result<String, DiskError> {
        Ok(format!("{name} {:08x}\n", crc32c::crc32c(&self.fetch_bytes(name).await?)))
    }

    /// Whether the primary's segment has replaced the conflicting one. The archiver's success does not prove
    /// that, because a backup program with a full queue can drop a segment.
    async fn is_replaced(&self, live: &LiveCluster, name: &str) -> Result<bool, DiskError> {
        if live.files.contains(name) {
            return Ok(!self.is_archived_differently(name).await?);
        }
        match durable::read(&self.options.state_dir.join(CONFLICT_FILE))? {
            Some(before) if before.starts_with(name) => Ok(self.fingerprint(name).await? != before),
            _ => Ok(false),
        }
    }

    /// The segment of the present timeline that blocks the archiver now, or that the archive has although the
    /// primary has not finished it.
    async fn find_current_timeline_conflict(
        &self,
        live: &LiveCluster,
        due: u64,
        catalog: &ArchiveCatalog,
    ) -> Option<u64> {
        if self.is_blocked_at(live, due, catalog).await {
            return Some(due);
        }
        // The list is older than this position, so it has none of the primary's own files from there on.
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

    /// The known findings, and those that no survey has recorded yet.
    async fn current_findings(&self, system: u64) -> TimelineFindings {
        let mut findings = self.known_findings(system).await;
        let Ok(Some((live, due, catalog))) = self.inspect_archive().await else { return findings };
        if live.system != system {
            return findings;
        }
        // A standby or a stopped server may be behind the service's own timelines.
        if self.is_primary().await.is_ok_and(|is_primary| is_primary)
            && let Ok(abandoned) = self.abandoned_timelines(&live, &catalog)
        {
            findings.extend(catalog.new_findings(&live, &findings, &abandoned));
        }
        if let Some(first) = self.find_current_timeline_conflict(&live, due, &catalog).await {
            foreign::add_conflict(&mut findings, live.timeline, first);
        }
        findings
    }

    /// The timelines of the data that cutovers have kept.
    fn abandoned_timelines(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<BTreeSet<u32>, DiskError> {
        let mut abandoned = BTreeSet::new();
        for dir in owned::recorded_dirs(&self.options, owned::PRE_CUTOVER_INFIX)? {
            let line = timeline_history::read_history(&dir, pg_wal::newest_timeline(&dir, 1)?)?;
            // The data from before an upgrade has the same numbers for other timelines.
            let others = catalog.reused_timelines(live.system, &line);
            let numbers = line.ancestors.iter().map(|it| it.timeline).chain([line.timeline]);
            abandoned.extend(numbers.filter(|it| !others.contains_key(it)));
        }
        Ok(abandoned)
    }

    /// The statements that give a restored copy the findings of the present data. `None`: none are known.
    pub(in crate::postgres) async fn findings_sql_for_restore(&self) -> Option<String> {
        let service = &self.archive().ok()?.service;
        let system = LiveCluster::read(&self.options, self.programs()).await.ok()??.system;
        let findings = self.current_findings(system).await;
        (!findings.is_empty()).then(|| upsert_findings_sql(service, system, &findings))
    }

    /// Keeps a restore from replaying WAL that is known as another server's. An operator can choose a foreign
    /// timeline, but not a conflict, because its number is also that of the service's own history.
    pub(in crate::postgres) async fn reject_foreign_wal(
        &self,
        route: &mut RestoreRoute,
        is_chosen: bool,
    ) -> Result<(), String> {
        let findings = self.current_findings(route.backup.system).await;
        foreign::reject_conflicts(route, &foreign::conflicts(&findings))?;
        if is_chosen { Ok(()) } else { foreign::reject_foreign_timelines(route, &findings) }
    }

    /// Records what the list of the archive reveals, and returns all findings.
    pub(super) async fn update_findings(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<TimelineFindings, DiskError> {
        let mut findings = self.recorded_findings(live.system).await?;
        let abandoned = self.abandoned_timelines(live, catalog)?;
        let found = catalog.new_findings(live, &findings, &abandoned);
        match self.record_findings(live.system, &found).await {
            // The next survey tries again, and the archive itself is in order.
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

    /// On a primary: records the later timelines of the kept data as the service's own, before that data is
    /// removed. After `database back` nothing else proves that, and no survey may have run yet.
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

    /// Fetches a file of the archive into a directory of its own, and returns its content.
    async fn fetch_bytes(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        let (options, programs) = (&self.options, self.programs());
        let dir = options.state_dir.join(format!("fetched-{:08x}", rand::random::<u32>()));
        let scratch = ScratchDir(&dir);
        durable::make_dir(scratch.0, programs.owner)?;
        self.archive()?.fetch(options, programs, name, &dir.join(name)).await?;
        read_bytes(&dir.join(name))
    }

    /// Whether the archive has other content than this host under the name of a segment.
    pub(super) async fn is_archived_differently(&self, name: &str) -> Result<bool, DiskError> {
        let archived = self.fetch_bytes(name).await?;
        Ok(segments_differ(
            &read_bytes(&self.options.data_dir.join("pg_wal").join(name))?,
            &archived,
        ))
    }

    /// Compares the last archived segments of the previous timeline with this host's, and records a conflict.
    ///
    /// A copy of a volume starts without a new timeline, so only the content of its segments betrays it.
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

    /// Whether the archive has one of the timelines that the next promotion is likely to take. This is much
    /// faster than a list of the archive. A failure of the backup program looks like a missing file.
    pub async fn has_next_timeline(&self) -> bool {
        let Ok(Some(live)) = LiveCluster::read(&self.options, self.programs()).await else {
            return false;
        };
        // The grant after a restore sets one number aside without using it.
        let [next, after] =
            [1, 2].map(|step| timeline_history::file_name(live.timeline.saturating_add(step)));
        let (next, after) = tokio::join!(self.fetch_bytes(&next), self.fetch_bytes(&after));
        next.is_ok() || after.is_ok()
    }
}

/// A directory that is removed also when its task is cancelled.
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

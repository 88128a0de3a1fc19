//! Uses `pg_waldump` to count the transactions that committed after a given LSN, and the rows that
//! they changed in each table.
//!
//! A restore reports these transactions as the data that it will lose. A logical upgrade uses them
//! to prove that nothing was written after its final marker. The list never contains row values.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::role::Lsn;

use super::server::Psql;
use super::staged_copy::StagedCopy;
use crate::capability::CutoverPhaseError;
use crate::error::DiskError;
use crate::postgres::archive::catalog::LiveCluster;
use crate::postgres::basebackup::layout;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Amount of WAL to fetch from the archive at a time.
const CHUNK_BYTES: u64 = 1 << 30;
const INITIAL_BACKTRACK_BYTES: u64 = 64 << 20;
const WALDUMP_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of tables listed in a summary.
const MAX_TABLES: usize = 20;
const CATALOG_LABEL: &str = "system catalogs";
/// Query that maps relation files to table names. It returns an empty name for tables to ignore:
/// Regent's own, statistics and TOAST.
const TABLE_NAMES_SQL: &str = "SELECT (SELECT oid FROM pg_database WHERE datname = current_database()),
    pg_relation_filenode(c.oid),
    CASE WHEN n.nspname IN ('regent', 'regent_upgrade', 'pg_toast')
      OR c.relname LIKE 'pg\\_statistic%' THEN ''
      WHEN n.nspname = 'pg_catalog' AND c.relname NOT LIKE 'pg\\_largeobject%' THEN 'system catalogs'
      ELSE format('%I.%I.%I', current_database(), n.nspname, c.relname) END
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE c.relkind IN ('r', 'm', 't', 'S') AND c.relpersistence = 'p'";

/// Numbers of inserted, updated and deleted rows, keyed by table name.
type RowCountsByTable = BTreeMap<String, [u64; 3]>;

/// Running totals of the committed transactions found in the WAL.
#[derive(Debug, Default)]
pub(super) struct CommitTally {
    /// LSN from which the WAL has not been read yet.
    next_lsn: Lsn,
    /// Only commits at or after this LSN are counted.
    count_from: Lsn,
    /// First transaction ID known to have started within the WAL that was read. All later
    /// transactions also did.
    first_complete_xid: Option<u32>,
    /// True if a counted transaction started before the WAL that was read, so that some of its rows
    /// may be missing.
    is_partial: bool,
    table_names: HashMap<(u32, u32), String>,
    databases: HashMap<u32, String>,
    /// Open transactions that created a relation file. Files that they remove are reported as
    /// replaced instead of dropped.
    file_creating_xids: HashSet<u32>,
    /// Name of the database that each open transaction drops, keyed by transaction ID.
    pending_database_drops: HashMap<u32, String>,
    /// Descriptions of the objects that were truncated or dropped, each with its commit time.
    removed: Vec<String>,
    removed_count: usize,
    uncommitted_changes: HashMap<u32, RowCountsByTable>,
    tables: RowCountsByTable,
    commit_count: u64,
    first_and_last_commit_time: Option<(String, String)>,
    /// One line per transaction, buffered until it is appended to the list file.
    pending_lines: String,
    list_path: Option<PathBuf>,
    /// True if the WAL was read past the last checkpoint.
    is_complete: bool,
    /// Reason why reading stopped, usually the last error line of `pg_waldump`.
    stop_reason: String,
}

fn field_after<'t>(line: &'t str, label: &str) -> Option<&'t str> {
    line.split_once(label)?.1.trim_start().split([' ', ',']).next()
}

fn add_counts(all: &mut RowCountsByTable, more: RowCountsByTable) {
    for (table, counts) in more {
        let sum = all.entry(table).or_default();
        *sum = [0, 1, 2].map(|at| sum[at] + counts[at]);
    }
}

fn format_counts(table: &str, [inserted, updated, deleted]: [u64; 3]) -> String {
    format!("{table}: {inserted} inserted, {updated} updated, {deleted} deleted")
}

impl CommitTally {
    /// Creates an empty tally, loading table and database names from the server behind `psql`.
    pub async fn new(psql: &Psql, list_path: Option<PathBuf>) -> Result<Self, CutoverPhaseError> {
        let one = |line: &str| {
            let mut parts = line.splitn(3, '|');
            let key = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            Some((key, parts.next()?.to_owned()))
        };
        let (databases, mut table_names) = (psql.databases().await?, HashMap::new());
        for (_, database) in &databases {
            psql.for_each_line(database, TABLE_NAMES_SQL, |line| table_names.extend(one(line)))
                .await?;
        }
        Ok(Self {
            table_names,
            databases: databases.into_iter().collect(),
            list_path,
            ..Self::default()
        })
    }

    /// Makes reading and counting start at `from`, ignoring earlier WAL.
    pub fn begin_at(&mut self, from: Lsn) {
        (self.next_lsn, self.count_from) = (from, from);
    }

    /// Counts the commits from `fork` onward. Their rows may have been written before `fork`, like
    /// those of the `DELETE` at which a restore stops. Reading therefore restarts further back
    /// until it covers all those rows or reaches `floor`.
    pub async fn count_commits_from(
        &mut self,
        (floor, fork): (Lsn, Lsn),
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<(), CutoverPhaseError> {
        let Some(live) = LiveCluster::read(options, programs).await? else { return Ok(()) };
        let mut back = INITIAL_BACKTRACK_BYTES;
        loop {
            // Start at a segment boundary, because `pg_waldump` finds no record in the unused rest
            // of a segment that was switched early.
            let earlier = fork.0.saturating_sub(back);
            let next_lsn = Lsn(earlier - earlier % live.segment_bytes).max(floor);
            let (table_names, list_path) =
                (std::mem::take(&mut self.table_names), self.list_path.take());
            list_path.as_deref().map(durable::remove).transpose()?;
            let databases = std::mem::take(&mut self.databases);
            *self = Self {
                next_lsn,
                count_from: fork,
                table_names,
                databases,
                list_path,
                ..Self::default()
            };
            self.read(options, programs).await?;
            if next_lsn == floor || !self.is_partial {
                return Ok(());
            }
            back = back.saturating_mul(8);
        }
    }

    fn process_record(&mut self, line: &str) -> Option<()> {
        let at: Lsn = field_after(line, "lsn:")?.parse().ok().filter(|at| *at >= self.next_lsn)?;
        self.next_lsn = Lsn(at.0 + 1);
        let (xid, what): (u32, _) =
            (field_after(line, "tx:")?.parse().ok()?, line.split_once("desc: ")?.1);
        let kind = what.split([' ', '+']).next()?;
        let (column, count) = match (field_after(line, "rmgr:")?, kind) {
            ("Heap", "INSERT") => (0, 1),
            ("Heap", "UPDATE" | "HOT_UPDATE") => (1, 1),
            ("Heap", "DELETE") => (2, 1),
            ("Heap2", "MULTI_INSERT") => {
                (0, field_after(what, "ntuples:").or(what.split(' ').nth(1))?.parse().ok()?)
            }
            ("Standby", "RUNNING_XACTS") => {
                self.first_complete_xid =
                    self.first_complete_xid
                        .or(field_after(&what.replace(':', ""), "nextXid")?.parse().ok());
                return None;
            }
            ("Storage", "CREATE") => {
                self.file_creating_xids.insert(xid);
                return None;
            }
            ("Database", "DROP") => {
                let oid: u32 = what.rsplit('/').next()?.trim().parse().ok()?;
                self.pending_database_drops.insert(xid, self.databases.get(&oid)?.clone());
                return None;
            }
            ("Transaction", "COMMIT" | "ABORT") => return self.end_transaction(xid, what),
            ("Transaction", "COMMIT_PREPARED" | "ABORT_PREPARED") => {
                return self.end_transaction(
                    field_after(what, kind)?.trim_end_matches(':').parse().ok()?,
                    what,
                );
            }
            _ => return None,
        };
        let mut parts = field_after(what, ": rel")?.split('/').skip(1).map(str::parse::<u32>);
        let key = (parts.next()?.ok()?, parts.next()?.ok()?);
        let name = match self.table_names.get(&key) {
            Some(name) => name.clone(),
            None if key.0 == 0 => CATALOG_LABEL.to_owned(),
            None => format!("a newer table (file {} of database {})", key.1, key.0),
        };
        if !name.is_empty() {
            self.uncommitted_changes.entry(xid).or_default().entry(name).or_default()[column] +=
                count;
        }
        Some(())
    }

    fn end_transaction(&mut self, xid: u32, what: &str) -> Option<()> {
        let inner = what.split_once("subxacts:").and_then(|(_, rest)| rest.split(';').next());
        let inner = inner.unwrap_or_default().split_whitespace().filter_map(|it| it.parse().ok());
        let (mut changes, mut has_made) = (RowCountsByTable::new(), false);
        for xid in inner.chain([xid]) {
            add_counts(&mut changes, self.uncommitted_changes.remove(&xid).unwrap_or_default());
            has_made |= self.file_creating_xids.remove(&xid);
        }
        let database = self.pending_database_drops.remove(&xid);
        if what.starts_with("ABORT") || self.next_lsn <= self.count_from {
            return None;
        }
        self.is_partial |=
            self.first_complete_xid.is_none_or(|first| xid.wrapping_sub(first).cast_signed() < 0);
        if changes.is_empty() {
            return None;
        }
        let words: Vec<_> = what.split(" UTC").next()?.rsplit(' ').take(2).collect();
        let time = format!("{}T{}Z", words.get(1)?, words[0]);
        let how = if has_made { "truncated or replaced" } else { "dropped" };
        let tables = self.removed_by(what).map(|table| format!("{table}: {how}"));
        let mut all: Vec<_> =
            tables.chain(database.map(|name| format!("database {name}: dropped"))).collect();
        self.removed_count += all.len();
        let remaining = MAX_TABLES.saturating_sub(self.removed.len());
        self.removed.extend(all.iter().take(remaining).map(|it| format!("{it} at {time}")));
        all.extend(changes.iter().map(|(table, counts)| format_counts(table, *counts)));
        if self.list_path.is_some() {
            let _ = writeln!(self.pending_lines, "{time} transaction {xid}: {}", all.join("; "));
        }
        let first =
            self.first_and_last_commit_time.take().map_or_else(|| time.clone(), |(first, _)| first);
        self.first_and_last_commit_time = Some((first, time));
        self.commit_count += 1;
        add_counts(&mut self.tables, changes);
        Some(())
    }

    /// The tables and sequences whose files a commit record removes.
    fn removed_by(&self, commit: &str) -> impl Iterator<Item = &String> {
        let files = commit.split_once("; rels:").and_then(|(_, rest)| rest.split(';').next());
        let name = |path: &str| {
            let mut parts = path.rsplit('/').map(str::parse::<u32>);
            let (file, database) = (parts.next()?.ok()?, parts.next()?.ok()?);
            self.table_names
                .get(&(database, file))
                .filter(|name| !["", CATALOG_LABEL].contains(&name.as_str()))
        };
        files
            .unwrap_or_default()
            .split_whitespace()
            .filter_map(name)
            .collect::<Vec<_>>()
            .into_iter()
    }

    /// Continues reading to the end of the instance's WAL. Segments that the instance has already
    /// removed are fetched from the archive.
    pub async fn read(
        &mut self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<(), CutoverPhaseError> {
        let Some(live) = LiveCluster::read(options, programs).await? else {
            // Mark the tally incomplete, because an earlier read says nothing about later commits.
            (self.is_complete, self.stop_reason) =
                (false, "the control file cannot be read".to_owned());
            return Ok(());
        };
        let (dir, size) = (options.state_dir.join("staged/tally"), live.segment_bytes);
        let mut has_read = self.is_complete;
        loop {
            let (from, first) = (self.next_lsn, self.next_lsn.0 / size);
            layout::remove_tree(&dir)?;
            durable::make_dir(&dir, programs.owner)?;
            let mut count = 0;
            while count * size < CHUNK_BYTES.max(3 * size)
                && stage_segment(options, programs, &live, first + count, &dir).await
            {
                count += 1;
            }
            let start = from.to_string();
            let args = ["-t", "1", "-s", &start, "-p"].map(OsStr::new);
            let args = [&args[..], &[dir.as_os_str()]].concat();
            // `pg_waldump` also exits with an error at the normal end of WAL, so only the LSN
            // reached reveals a failure.
            let take = |line: &str| _ = self.process_record(line);
            let ended = programs.run_lines("pg_waldump", &args, &[], WALDUMP_TIMEOUT, take).await?;
            self.stop_reason = ended.stderr.trim().lines().last().unwrap_or_default().to_owned();
            self.flush_list(programs)?;
            has_read |= self.next_lsn > from;
            if self.next_lsn == from
                || self.next_lsn.0 / size + 2 < first + count
                || count * size < CHUNK_BYTES
            {
                self.is_complete = has_read && self.next_lsn > live.checkpoint;
                return Ok(layout::remove_tree(&dir)?);
            }
        }
    }

    fn flush_list(&mut self, programs: &PostgresPrograms) -> Result<(), DiskError> {
        let Some(path) = &self.list_path else { return Ok(()) };
        if !path.exists() {
            durable::write(path, "", programs.owner)?;
        }
        let lines = std::mem::take(&mut self.pending_lines);
        let file = std::fs::File::options().append(true).open(path);
        file.and_then(|mut file| file.write_all(lines.as_bytes())).map_err(|source| DiskError::Io {
            what: "write",
            path: path.clone(),
            source,
        })
    }

    /// Returns why the WAL could not be read to its end, or `None` if it was read completely.
    pub fn incomplete_reason(&self) -> Option<String> {
        (!self.is_complete).then(|| {
            format!("the WAL after {} cannot be read: {}", self.next_lsn, self.stop_reason)
        })
    }

    /// Returns the names of the changed application tables.
    pub fn changed_tables(&self) -> Vec<&str> {
        self.tables.keys().map(String::as_str).filter(|name| *name != CATALOG_LABEL).collect()
    }

    /// Returns a human-readable summary in which each line begins with `title`.
    pub fn summary(&self, title: &str) -> Vec<String> {
        let mut lines = vec![match &self.first_and_last_commit_time {
            Some((time, _)) if self.commit_count == 1 => format!("1 transaction, at {time}"),
            Some((first, last)) => {
                format!("{} transactions, from {first} to {last}", self.commit_count)
            }
            None if self.is_complete => "no transactions".to_owned(),
            None => "not known".to_owned(),
        }];
        lines.extend(self.removed.iter().cloned());
        let more = self.removed_count - self.removed.len();
        lines.extend((more > 0).then(|| format!("{more} more objects were truncated or dropped")));
        let mut tables: Vec<_> = self.tables.iter().collect();
        tables.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.iter().sum::<u64>()));
        lines.extend(
            tables.iter().take(MAX_TABLES).map(|(table, counts)| format_counts(table, **counts)),
        );
        let more = tables.len().saturating_sub(MAX_TABLES);
        lines.extend((more > 0).then(|| format!("{more} more tables")));
        lines.extend(self.is_partial.then(|| {
            "this list is incomplete: a transaction started before the WAL that was read, so its \
             earlier changes are not counted"
                .to_owned()
        }));
        lines.extend(self.incomplete_reason().map(|why| format!("this list is incomplete: {why}")));
        lines.into_iter().map(|line| format!("{title}: {line}")).collect()
    }
}

/// Finds the LSN of the first record of the `DROP DATABASE` run by transaction `xid`, in
/// a restored copy's WAL between `from` and `to`. That record updates the `pg_database` row in
/// place, possibly before the transaction has an ID.
pub(super) async fn find_drop_database_start(
    copy: &StagedCopy,
    xid: &str,
    (from, to): (Lsn, Lsn),
) -> Result<Option<Lsn>, CutoverPhaseError> {
    let StagedCopy { options, programs } = copy;
    let Some(own) = LiveCluster::read(options, programs).await? else { return Ok(None) };
    let (dir, size) = (options.state_dir.join("dump"), own.segment_bytes);
    layout::remove_tree(&dir)?;
    durable::make_dir(&dir, programs.owner)?;
    let (options, mut start) = (PostgresOptions { archive: None, ..options.clone() }, to);
    for number in (from.0 / size..=to.0 / size).rev() {
        if !stage_segment(&options, programs, &own, number, &dir).await {
            break;
        }
        start = Lsn(number * size).max(from);
    }
    let (start, mut mark, mut first) = (start.to_string(), None, None);
    let args = ["-t", "1", "-s", &start, "-p"].map(OsStr::new);
    let args = [&args[..], &[dir.as_os_str()]].concat();
    let take = |line: &str| {
        if line.contains("desc: INPLACE") && line.contains("rel 1664/0/") {
            mark = field_after(line, "lsn:").and_then(|at| at.parse::<Lsn>().ok());
        }
        if field_after(line, "tx:") == Some(xid) {
            first = first.or(mark);
        }
    };
    programs.run_lines("pg_waldump", &args, &[], WALDUMP_TIMEOUT, take).await?;
    layout::remove_tree(&dir)?;
    Ok(first.filter(|first| *first < to))
}

/// Links or fetches a WAL segment into `dir` under its timeline 1 name, so that one `pg_waldump`
/// run can read across timeline switches. Returns whether the segment exists.
async fn stage_segment(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    live: &LiveCluster,
    number: u64,
    dir: &Path,
) -> bool {
    let name = live.timeline_history().segment_file_name(number, live.segment_bytes);
    let to = dir.join(TimelineHistory::parse(1, "").segment_file_name(number, live.segment_bytes));
    if live.files.contains(&name) {
        // Skip preallocated segments. `pg_waldump` reads the segment size from an arbitrary file in
        // the directory, and fails if that file is still empty.
        let (path, mut head) = (options.data_dir.join("pg_wal").join(name), [0; 8]);
        let read = std::fs::File::open(&path).and_then(|mut file| file.read_exact(&mut head));
        return read.is_ok() && head != [0; 8] && std::os::unix::fs::symlink(path, to).is_ok();
    }
    match options.archive.as_ref().filter(|_| number <= live.checkpoint.0 / live.segment_bytes) {
        Some(archive) => archive.fetch(options, programs, &name, &to).await.is_ok(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_segment_that_was_only_prepared_is_kept_from_pg_waldump() {
        let dir = std::env::temp_dir().join(format!("regent-prepared-{}", std::process::id()));
        let names =
            [1, 2].map(|number| TimelineHistory::parse(1, "").segment_file_name(number, 16 << 20));
        std::fs::create_dir_all(dir.join("pg_wal")).expect("a directory");
        for (name, byte) in names.iter().zip([1, 0]) {
            std::fs::write(dir.join("pg_wal").join(name), [byte; 64]).expect("a segment");
        }
        let live = LiveCluster {
            timeline: 1,
            segment_bytes: 16 << 20,
            files: names.into(),
            ..LiveCluster::default()
        };
        let (options, environment) = (PostgresOptions::new(dir.clone(), 5432), Default::default());
        let programs = PostgresPrograms { bin: dir.clone(), version: 15, owner: None, environment };
        let brings = async |number| stage_segment(&options, &programs, &live, number, &dir).await;
        let found = [brings(1).await, brings(2).await];
        std::fs::remove_dir_all(&dir).expect("it is this test's");
        assert_eq!(found, [true, false]);
    }

    #[tokio::test]
    async fn the_loss_becomes_unknown_when_the_data_can_no_longer_be_read() {
        let dir = std::env::temp_dir().join(format!("regent-absent-{}", std::process::id()));
        let (options, environment) = (PostgresOptions::new(dir.clone(), 5432), Default::default());
        let programs = PostgresPrograms { bin: dir, version: 15, owner: None, environment };
        let mut tally = CommitTally { is_complete: true, ..CommitTally::default() };
        tally.read(&options, &programs).await.expect("a restore needs no old data");
        assert_eq!(tally.summary("lost")[0], "lost: not known");
    }

    #[test]
    fn only_committed_changes_count_in_the_words_of_old_and_new_versions() {
        let table_names =
            [((5, 100), "shop.public.t".to_owned()), ((5, 200), String::new())].into();
        let databases = [(5, "shop".to_owned())].into();
        let mut tally =
            CommitTally { table_names, databases, is_complete: true, ..CommitTally::default() };
        let records = [
            ("Standby", 0, "RUNNING_XACTS nextXid 6 latestCompletedXid 5 oldestRunningXid 6"),
            ("Heap", 7, "DELETE off 1 flags 0x00 KEYS_UPDATED , blkref #0: rel 1663/5/100 blk 0"),
            ("Heap2", 8, "MULTI_INSERT+INIT 4 tuples flags 0x02, blkref #0: rel 1663/5/100 blk 1"),
            ("Heap2", 8, "MULTI_INSERT ntuples: 2, flags: 0x02, blkref #0: rel 1663/5/100 blk 1"),
            ("Heap", 9, "INSERT off: 1, flags: 0x00, blkref #0: rel 1663/5/100 blk 2"),
            ("Heap", 6, "HOT_UPDATE off 1 xmax 6, blkref #0: rel 1663/5/200 blk 0"),
            ("Storage", 8, "CREATE base/5/300"),
            ("Database", 7, "DROP dir 1663/5"),
            ("Transaction", 6, "COMMIT 2027-01-01 10:00:00.1 UTC"),
            ("Transaction", 9, "ABORT 2027-01-01 10:00:00.2 UTC"),
            (
                "Transaction",
                7,
                "COMMIT 2027-01-01 10:00:00.3 UTC; rels: base/5/100 base/5/200; subxacts: 8; inval \
                  msgs: catcache 9",
            ),
        ];
        for (at, (manager, xid, what)) in records.into_iter().enumerate() {
            tally.process_record(&format!(
                "rmgr: {manager}  len (rec/tot): 54/ 54, tx:  {xid}, lsn: 0/0100{at:X}0, prev 0/1, \
                  desc: {what}"
            ));
        }
        let time = "2027-01-01T10:00:00.3Z";
        let expected = [
            format!("lost: 1 transaction, at {time}"),
            format!("lost: shop.public.t: truncated or replaced at {time}"),
            format!("lost: database shop: dropped at {time}"),
            "lost: shop.public.t: 6 inserted, 0 updated, 1 deleted".to_owned(),
        ];
        assert_eq!(tally.summary("lost"), expected);
    }
}

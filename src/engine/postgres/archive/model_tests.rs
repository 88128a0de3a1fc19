//! Property test of the exact recovery target rule (R7): after any sequence of role changes,
//! backups and cutovers, a restore to any point in time either yields the rows of that time or is
//! refused. The model simulates WAL, an archive and PostgreSQL's replay, and records the expected
//! rows for each point in time. The production code chooses the timeline history, backup and
//! segments.
//!
//! Backups form chains, and any of them may be damaged or deleted. A restore must then never start
//! from a backup that depends on it.

use std::collections::BTreeMap;

use async_trait::async_trait;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use regent_core::backup::{BackupInitiator, BackupType};
use regent_core::role::Lsn;
use regent_core::time::WallMs;

use super::catalog::{ArchiveCatalog, LiveCluster};
use super::histories::{TimelineBranch, WalEvent, WalEventReader};
use super::route::{RestoreRoute, RestoreTargetSpec};
use super::taking::listing_of;
use crate::postgres::wal::{pg_wal, timeline_history};

const SEGMENT: u64 = 16 << 20;
/// Four records fit into a segment.
const RECORD: u64 = SEGMENT / 4;

#[derive(Clone, Copy, Debug)]
enum Step {
    Commit,
    SwitchSegment,
    Backup(BackupType),
    /// The backup program reports one of the backups as damaged.
    Damage(usize),
    /// One of the backups is deleted without those that depend on it.
    Delete(usize),
    Switchover,
    /// The new primary lacks so many of the last commits.
    Failover(usize),
    /// To one of the moments so far. With `is_old`, the history file stays as release 0.2.0 has left it.
    Restore {
        pick: usize,
        is_old: bool,
    },
    Back,
    Upgrade,
}

/// Its time is its name.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Record {
    at: u64,
    lsn: u64,
    previous: u64,
    /// Otherwise a server has stopped, or ended its recovery.
    is_commit: bool,
    /// The commit is the application's.
    is_row: bool,
}

/// A data directory.
#[derive(Clone, Default)]
struct Data {
    system: u64,
    timeline: u32,
    history: String,
    wal: Vec<Record>,
    end: u64,
    /// The rows from before its system began.
    inherited: Vec<u64>,
    /// The first segment that is not archived.
    due: u64,
}

struct Moment {
    at: u64,
    rows: Vec<u64>,
    /// One server has committed before and after it. Such a moment must not be refused while one of
    /// `bases` is usable.
    is_plain: bool,
    /// The backups that led to the server's data.
    bases: Vec<usize>,
}

/// Its id is `b` and its position in the list of all backups that were ever taken.
struct Backup {
    data: Data,
    parent: Option<usize>,
    is_damaged: bool,
    is_deleted: bool,
}

#[derive(Default)]
struct World {
    now: u64,
    data: Data,
    kept: Option<Data>,
    newest_timeline: u32,
    /// So many records at the end of the WAL may be lost by a failover.
    losable: usize,
    list: Vec<String>,
    segments: BTreeMap<(u64, String), Vec<Record>>,
    backups: Vec<Backup>,
    ledger: Vec<Moment>,
}

impl Data {
    fn name(&self, number: u64) -> String {
        format!("{:08X}{}", self.timeline, pg_wal::segment_number(Lsn(number * SEGMENT), SEGMENT))
    }

    fn segment(&self, number: u64) -> Vec<Record> {
        self.wal.iter().filter(|it| it.lsn / SEGMENT == number).copied().collect()
    }

    fn rows(&self) -> Vec<u64> {
        let own = self.wal.iter().filter(|it| it.is_row).map(|it| it.at);
        self.inherited.iter().copied().chain(own).collect()
    }

    fn live(&self) -> LiveCluster {
        LiveCluster {
            system: self.system,
            timeline: self.timeline,
            segment_bytes: SEGMENT,
            version: 15,
            histories: [(self.timeline, self.history.clone())].into(),
            files: (self.due..self.end.div_ceil(SEGMENT)).map(|it| self.name(it)).collect(),
            ..LiveCluster::default()
        }
    }

    fn write(&mut self, now: &mut u64, is_commit: bool, is_row: bool) {
        *now += 2_000;
        let previous = self.wal.last().map_or(0, |it| it.at);
        self.wal.push(Record { at: *now, lsn: self.end, previous, is_commit, is_row });
        self.end += RECORD;
    }

    /// As PostgreSQL ends a recovery: the history of the target, and the target itself as the parent.
    fn begin_timeline(&mut self, timeline: u32, (target, history): (u32, &str), now: &mut u64) {
        self.history = format!("{history}\n{target}\t{}\tthe model\n", Lsn(self.end));
        (self.timeline, self.due) = (timeline, self.end / SEGMENT);
        self.write(now, false, false);
        self.write(now, true, false);
    }

    /// A server ends its segment before it writes the record of its stop.
    fn stop(&mut self, now: &mut u64) {
        self.end = self.end.next_multiple_of(SEGMENT);
        self.write(now, false, false);
    }
}

/// The archive's segments, and those of the data beside it.
struct Files<'f>(&'f World, bool);

impl Files<'_> {
    fn get(&self, system: u64, name: &str, number: u64) -> Option<Vec<Record>> {
        let Self(World { segments, data, .. }, has_live) = self;
        let is_here = *has_live && data.system == system && data.live().files.contains(name);
        segments.get(&(system, name.to_owned())).cloned().or(is_here.then(|| data.segment(number)))
    }
}

#[async_trait]
impl WalEventReader for Files<'_> {
    async fn read_events(
        &mut self,
        branch: &TimelineBranch,
        number: u64,
    ) -> Result<Vec<WalEvent>, String> {
        let records =
            self.get(branch.system, &branch.line.segment_file_name(number, SEGMENT), number);
        let mark = |it: Record| {
            if it.is_commit { WalEvent::Commit(WallMs(it.at).into()) } else { WalEvent::Stop }
        };
        Ok(records.ok_or("no such segment")?.into_iter().map(mark).collect())
    }
}

impl World {
    fn begin() -> Self {
        let mut world = Self { now: 1_000_000, newest_timeline: 1, ..Self::default() };
        world.list = ["can differential", "can incremental"].map(str::to_owned).into();
        world.data = world.new_system(Vec::new());
        world.data.write(&mut world.now, true, false);
        world.back_up(BackupType::Full);
        world
    }

    fn new_system(&self, inherited: Vec<u64>) -> Data {
        let system = (self.now / 1_000) << 32;
        Data { system, timeline: 1, end: SEGMENT, due: 1, inherited, ..Data::default() }
    }

    fn catalog(&self) -> ArchiveCatalog {
        let mut catalog = ArchiveCatalog::default();
        self.list.iter().for_each(|line| catalog.parse_line(line).expect("a line of the contract"));
        catalog.resolve_chains();
        catalog
    }

    /// The archiver stores the history and each full segment.
    fn archive(&mut self) {
        let (system, timeline, second) = (self.data.system, self.data.timeline, self.now / 1_000);
        if timeline > 1 {
            let text = self.data.history.replace('\n', ";");
            self.list.push(format!("history {system} {timeline:08X}.history {second} {text}"));
        }
        for number in self.data.due..self.data.end / SEGMENT {
            let name = self.data.name(number);
            self.list.push(format!("wal {system} {name} {second}"));
            let former = self.segments.insert((system, name), self.data.segment(number));
            assert_eq!(former, None, "two segments have one name");
            self.data.due = number + 1;
        }
    }

    fn switch_segment(&mut self) {
        self.data.end = self.data.end.next_multiple_of(SEGMENT);
        self.archive();
    }

    /// The backups that lead to the current data.
    fn bases(&self) -> Vec<usize> {
        let is_base = |at: &usize| {
            let it = &self.backups[*at].data;
            it.system == self.data.system && self.data.wal.starts_with(&it.wal)
        };
        (0..self.backups.len()).filter(is_base).collect()
    }

    fn is_usable(&self, at: usize) -> bool {
        let it = &self.backups[at];
        !it.is_damaged && !it.is_deleted && it.parent.is_none_or(|parent| self.is_usable(parent))
    }

    fn commit(&mut self) {
        let (at, rows, bases) = (self.now + 1_500, self.data.rows(), self.bases());
        self.ledger.push(Moment { at, rows, is_plain: true, bases });
        self.data.write(&mut self.now, true, true);
        self.archive();
    }

    /// The production code chooses the type. The model's backup program then builds on the newest
    /// backup of the right type without any check, so the choice alone must keep the chain usable.
    fn back_up(&mut self, requested: BackupType) {
        self.switch_segment();
        let (catalog, line) = (self.catalog(), self.data.live().timeline_history());
        let mut own = catalog.backups.clone();
        own.retain(|it| it.is_on_history(self.data.system, &line));
        let listing = listing_of(catalog, &own, &own, Some(&self.data.live()));
        let kind = listing.plan(requested, BackupInitiator::Operator).kind;
        let parent = self.backups.iter().rposition(|it| match kind {
            BackupType::Full => false,
            BackupType::Differential => !it.is_deleted && it.parent.is_none(),
            BackupType::Incremental => !it.is_deleted,
        });
        assert!(parent.is_none_or(|it| self.is_usable(it) && self.bases().contains(&it)));
        let (id, start) = (format!("b{}", self.backups.len()), self.data.end);
        self.data.write(&mut self.now, true, false);
        self.list.push(format!(
            "backup {id} {} 15 {} 1 0 {} {} {}",
            self.data.system,
            self.now / 1_000 + 1,
            self.data.name(start / SEGMENT),
            Lsn(start),
            Lsn(self.data.end)
        ));
        let listed_parent = parent.map_or("-".to_owned(), |at| format!("b{at}"));
        self.list.push(format!("chain {id} {} {listed_parent} 1 1", kind.as_str()));
        let data = self.data.clone();
        self.backups.push(Backup { data, parent, is_damaged: false, is_deleted: false });
        self.switch_segment();
    }

    /// The agent or an operator takes a backup when the current data has no usable one.
    fn back_up_if_needed(&mut self) {
        self.switch_segment();
        let coverage = self.catalog().coverage(&self.data.live(), self.data.due);
        assert_eq!(coverage.gap, None, "no segment was lost");
        let has_usable = self.bases().into_iter().any(|it| self.is_usable(it));
        assert_eq!(!coverage.restorable.windows.is_empty(), has_usable, "the window");
        if coverage.lacks_backup || !has_usable {
            self.back_up(BackupType::Incremental);
        }
    }

    fn spoil(&mut self, pick: usize, deletes: bool) {
        let at = pick % self.backups.len();
        if deletes {
            self.backups[at].is_deleted = true;
            self.list.retain(|line| !line.starts_with(&format!("backup b{at} ")));
        } else {
            self.backups[at].is_damaged = true;
            self.list.push(format!("damaged b{at} a bad page"));
        }
        self.back_up_if_needed();
    }

    fn promote(&mut self) {
        self.newest_timeline += 1;
        let (parent, history) = (self.data.timeline, self.data.history.clone());
        self.data.begin_timeline(self.newest_timeline, (parent, &history), &mut self.now);
    }

    /// A commit that no standby and no archive has is in no restore, so the ledger forgets it too.
    fn lose(&mut self, count: usize) {
        for _ in 0..count.min(self.losable) {
            let lost = self.data.wal.pop().expect("a commit");
            self.data.end = lost.lsn;
            for moment in self.ledger.iter_mut().filter(|it| it.at + 2_000 > lost.at) {
                moment.is_plain = false;
                moment.rows.retain(|row| *row != lost.at || lost.lsn / SEGMENT < self.data.due);
            }
        }
    }

    /// Replays as the feed and PostgreSQL do. `Err`: a refusal.
    fn restore(&self, to: Option<u64>, has_live: bool) -> Result<(Data, RestoreRoute), String> {
        let (live, mut files) = (has_live.then(|| self.data.live()), Files(self, has_live));
        let (catalog, desired) = (
            self.catalog(),
            RestoreTargetSpec { to: to.map(WallMs), ..RestoreTargetSpec::default() },
        );
        let route = futures::executor::block_on(catalog.route(desired, live.as_ref(), &mut files));
        let route = route.map_err(|why| why.join("; "))?;
        let at: usize = route.backup.id[1..].parse().expect("a number");
        assert!(self.is_usable(at), "backup {at} or one that it depends on is damaged or deleted");
        let mut copy = self.backups[at].data.clone();
        for number in route.segments.0 + 1.. {
            let name = route.line.segment_file_name(number, SEGMENT);
            let Some(records) = files.get(copy.system, &name, number) else { break };
            for record in records {
                assert_eq!(
                    Some(record.previous),
                    copy.wal.last().map(|it| it.at),
                    "{name} is foreign"
                );
                copy.end = record.lsn;
                if record.is_commit && to.is_some_and(|to| record.at > to) {
                    return Ok((copy, route));
                }
                copy.wal.push(record);
                copy.end += RECORD;
            }
        }
        to.map_or(Ok((copy, route)), |_| Err("the WAL ends before the moment".to_owned()))
    }

    fn restore_in_place(&mut self, pick: usize, is_old: bool) {
        let Some(at) = self.ledger.get(pick % self.ledger.len().max(1)).map(|it| it.at) else {
            return;
        };
        let Ok((mut copy, route)) = self.restore(Some(at), true) else { return };
        let file = format!("history {} {:08X}.history ", copy.system, route.line.timeline);
        let listed = self.list.iter().find_map(|line| line.strip_prefix(&file)?.split_once(' '));
        let history = listed.map(|(_, text)| text.replace(';', "\n")).unwrap_or_default();
        self.newest_timeline = self.newest_timeline.max(route.newest_timeline) + 1;
        copy.begin_timeline(self.newest_timeline, (route.line.timeline, &history), &mut self.now);
        if let Some(text) = timeline_history::corrected_text(&copy.history).filter(|_| !is_old) {
            copy.history = text;
        }
        // Clients go on while the copy is staged. Two histories have that moment.
        self.commit();
        self.ledger.last_mut().expect("that commit").is_plain = false;
        self.stop();
        copy.write(&mut self.now, true, false);
        copy.stop(&mut self.now);
        self.swap(copy);
    }

    fn stop(&mut self) {
        self.data.stop(&mut self.now);
        self.archive();
    }

    /// The agent's check after a cutover must leave an archive whose end is the service's.
    fn swap(&mut self, incoming: Data) {
        self.kept = Some(std::mem::replace(&mut self.data, incoming));
        self.data.write(&mut self.now, true, false);
        self.back_up_if_needed();
        self.check_end();
    }

    fn check_end(&self) {
        let rows = self.restore(None, false).map(|(copy, _)| copy.rows());
        assert_eq!(rows, Ok(self.data.rows()), "the end of the archive");
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Commit => self.commit(),
            Step::SwitchSegment => self.switch_segment(),
            Step::Backup(kind) => self.back_up(kind),
            Step::Damage(pick) => self.spoil(pick, false),
            Step::Delete(pick) => self.spoil(pick, true),
            Step::Switchover => {
                self.stop();
                self.promote();
            }
            Step::Failover(count) => {
                self.lose(count);
                self.promote();
            }
            Step::Restore { pick, is_old } => self.restore_in_place(pick, is_old),
            Step::Back => {
                let Some(kept) = self.kept.take() else { return };
                self.stop();
                self.swap(kept);
            }
            Step::Upgrade => {
                self.stop();
                self.swap(self.new_system(self.data.rows()));
            }
        }
        self.archive();
        self.losable = if matches!(step, Step::Commit) { self.losable + 1 } else { 0 };
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => Just(Step::Commit),
        3 => Just(Step::SwitchSegment),
        5 => prop::sample::select(&BackupType::ALL[..]).prop_map(Step::Backup),
        1 => (0..40_usize).prop_map(Step::Damage),
        1 => (0..40_usize).prop_map(Step::Delete),
        2 => Just(Step::Switchover),
        2 => (0..3_usize).prop_map(Step::Failover),
        4 => (0..40_usize, any::<bool>()).prop_map(|(pick, is_old)| Step::Restore { pick, is_old }),
        2 => Just(Step::Back),
        1 => Just(Step::Upgrade),
    ]
}

/// `PROPTEST_RNG_SEED` draws other histories, and `PROPTEST_CASES` more of them.
fn seeded() -> ProptestConfig {
    let mut config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn each_moment_leads_to_its_own_rows_or_to_a_refusal(steps in prop::collection::vec(step(), 0..40)) {
        let mut world = World::begin();
        steps.into_iter().for_each(|step| world.take(step));
        world.switch_segment();
        world.check_end();
        for (moment, has_live) in world.ledger.iter().flat_map(|it| [(it, true), (it, false)]) {
            match world.restore(Some(moment.at), has_live) {
                Ok((copy, _)) => prop_assert_eq!(&copy.rows(), &moment.rows, "at {}", moment.at),
                // A server that ran for a segment or two cannot be told from the staged copy of a restore.
                Err(why) if why.starts_with("the target time may fall within") => {}
                Err(why) => {
                    let has_backup = moment.bases.iter().any(|it| world.is_usable(*it));
                    prop_assert!(!(moment.is_plain && has_backup), "{} is refused: {why}", moment.at);
                }
            }
        }
    }
}

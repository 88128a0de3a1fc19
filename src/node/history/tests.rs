//! Tests the audit history store as a whole, including restarts and the repair of lost or damaged
//! records.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proptest::prelude::*;
use regent_core::state::audit::{AuditChainPosition, AuditRecord, verify};

use super::gaps::StoredRanges;
use super::store::{set_aside, wait_for_lock};
use super::*;
use crate::http::metrics::Metrics;
use crate::testing::{TempDir, chain, extend};

const FLUSH: Duration = Duration::from_secs(20);

/// Has all of a chain, or its newest part only.
struct Source {
    window: Vec<Arc<AuditRecord>>,
    peer: Vec<Arc<AuditRecord>>,
    asked_peer: Mutex<usize>,
}

fn part(of: &[Arc<AuditRecord>], missing: AuditRecordRange) -> Vec<Arc<AuditRecord>> {
    let within = |r: &&Arc<AuditRecord>| (missing.first..=missing.last).contains(&r.number);
    of.iter().filter(within).cloned().collect()
}

impl MissingAuditRecordSource for Source {
    fn window_records(&self, missing: AuditRecordRange) -> Vec<Arc<AuditRecord>> {
        part(&self.window, missing)
    }
    fn peer_records(&self, missing: AuditRecordRange) -> BoxFuture<'static, Vec<AuditRecord>> {
        *self.asked_peer.lock() += 1;
        let records = part(&self.peer, missing).iter().map(|r| (**r).clone()).collect();
        async move { records }.boxed()
    }
}

struct Opened {
    history: History,
    metrics: Arc<Metrics>,
}

fn open(dir: &TempDir, keep_records: Option<u64>) -> Opened {
    let metrics = Arc::new(Metrics::new());
    let config = LocalAuditStoreConfig { dir: dir.path().join("history"), keep_records };
    let history = History::open(config, metrics.clone());
    assert!(history.flush(FLUSH), "the history opens");
    Opened { history, metrics }
}

async fn fill(history: &History, source: &Source) {
    let until = Instant::now() + Duration::from_secs(20);
    while !history.missing_ranges().is_empty() {
        history.fill_newest_gap(source).await;
        assert!(history.flush(FLUSH));
        assert!(Instant::now() < until, "gaps stay: {:?}", history.missing_ranges());
    }
}

fn assert_whole(history: &History, chain: &[Arc<AuditRecord>]) {
    let page = history.list(0, chain.len() + 10);
    assert_eq!(page.missing, None);
    assert_eq!(page.records, chain);
    verify(page.records.iter().map(Arc::as_ref), AuditChainPosition::default())
        .expect("the chain verifies");
}

fn close(opened: Opened, dir: &TempDir) -> PathBuf {
    drop(opened);
    let path = dir.path().join("history");
    wait_for_lock(&path, FLUSH).unwrap();
    path
}

#[test]
fn records_are_there_after_a_restart_and_the_chain_verifies() {
    let dir = TempDir::new("history-restart");
    let records = chain(3_000, "");
    let opened = open(&dir, None);
    for batch in records.chunks(7) {
        opened.history.queue_records(batch);
    }
    assert!(opened.history.flush(FLUSH));
    assert_whole(&opened.history, &records);
    close(opened, &dir);
    let again = open(&dir, None);
    assert_whole(&again.history, &records);
    let status = again.history.status();
    assert_eq!((status.oldest, status.newest, status.head), (Some(1), Some(3_000), 3_000));
    assert_eq!(status.problem, "");
    let page = again.history.list(2_990, 5);
    assert_eq!(page.records, records[2_989..2_994]);
}

#[test]
fn a_store_that_is_still_locked_is_not_set_aside_and_keeps_its_records() {
    let dir = TempDir::new("history-locked");
    let records = chain(30, "");
    let opened = open(&dir, None);
    opened.history.queue_records(&records);
    assert!(opened.history.flush(FLUSH));
    let held = std::fs::File::open(close(opened, &dir).join("db")).unwrap();
    held.lock().unwrap();
    let again = open(&dir, None);
    assert!(again.history.status().problem.contains("locked"), "{:?}", again.history.status());
    assert_eq!(again.metrics.audit_rebuilt.get(), 0);
    held.unlock().unwrap();
    close(again, &dir);
    let again = open(&dir, None);
    assert_whole(&again.history, &records);
}

#[tokio::test]
async fn a_destroyed_store_is_set_aside_and_rebuilt_window_records_and_peer() {
    let dir = TempDir::new("history-destroyed");
    let records = chain(2_500, "");
    let opened = open(&dir, None);
    opened.history.queue_records(&records);
    assert!(opened.history.flush(FLUSH));
    let path = close(opened, &dir);
    // Not torn: overwritten with nonsense, from the middle to the end of every file.
    let mut files: Vec<PathBuf> = vec![path.clone()];
    let mut damaged = 0;
    while let Some(at) = files.pop() {
        if at.is_dir() {
            files.extend(std::fs::read_dir(&at).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let length = std::fs::metadata(&at).unwrap().len() as usize;
            std::fs::write(&at, vec![0xA5; length.max(64)]).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0);
    let again = open(&dir, None);
    assert_eq!(again.history.status().problem, "", "it goes on with a fresh store");
    assert!(dir.path().join("history.set-aside").exists());
    assert_eq!(again.metrics.audit_rebuilt.get(), 1);
    again.history.set_head(2_500);
    let source =
        Source { window: records[1_500..].to_vec(), peer: records.clone(), asked_peer: 0.into() };
    fill(&again.history, &source).await;
    assert_whole(&again.history, &records);
    assert!(*source.asked_peer.lock() > 0, "what left the window came from a peer");
}

#[tokio::test]
async fn a_lost_store_is_filled_again() {
    let dir = TempDir::new("history-lost");
    let records = chain(300, "");
    let opened = open(&dir, None);
    opened.history.queue_records(&records);
    assert!(opened.history.flush(FLUSH));
    let path = close(opened, &dir);
    std::fs::remove_dir_all(&path).unwrap();
    let again = open(&dir, None);
    assert_eq!(again.history.oldest_record_number(), None);
    again.history.queue_records(&extend(records.clone(), 301, "")[300..]);
    let records = extend(records, 301, "");
    let source = Source { window: records.clone(), peer: Vec::new(), asked_peer: 0.into() };
    fill(&again.history, &source).await;
    assert_whole(&again.history, &records);
}

#[tokio::test]
async fn a_changed_record_is_noticed_and_fetched_again() {
    let dir = TempDir::new("history-changed");
    let records = chain(50, "");
    let opened = open(&dir, None);
    opened.history.queue_records(&records);
    assert!(opened.history.flush(FLUSH));
    let path = close(opened, &dir);
    {
        let db = sled::open(&path).unwrap();
        let tree = db.open_tree("records").unwrap();
        let mut forged = (*records[20]).clone();
        forged.who = "operator/eve".into();
        let bytes = postcard::to_vec(&forged).unwrap();
        tree.insert(21_u64.to_be_bytes(), bytes).unwrap();
        tree.insert(31_u64.to_be_bytes(), b"no record").unwrap();
        db.flush().unwrap();
    }
    wait_for_lock(&path, FLUSH).unwrap();
    let again = open(&dir, None);
    let missing = again.history.missing_ranges();
    assert!(missing.contains(&AuditRecordRange { first: 21, last: 21 }), "{missing:?}");
    assert!(missing.contains(&AuditRecordRange { first: 31, last: 31 }), "{missing:?}");
    let page = again.history.list(15, 100);
    assert_eq!(page.records.len(), 6, "a page ends where the chain does");
    assert_eq!(page.missing, Some(AuditRecordRange { first: 21, last: 21 }));
    let source = Source { window: Vec::new(), peer: records.clone(), asked_peer: 0.into() };
    fill(&again.history, &source).await;
    assert_whole(&again.history, &records);
}

#[tokio::test]
async fn records_dropped_by_a_full_queue_leave_a_gap_that_is_filled() {
    let dir = TempDir::new("history-gap");
    let opened = open(&dir, None);
    let records = chain(500, "");
    opened.history.queue_records(&records[..100]);
    // 101 to 400 were lost on the way; only later ones arrive.
    opened.history.queue_records(&records[400..]);
    assert!(opened.history.flush(FLUSH));
    assert_eq!(opened.history.missing_ranges(), [AuditRecordRange { first: 101, last: 400 }]);
    let page = opened.history.list(0, 1_000);
    assert_eq!(page.records.len(), 100);
    assert_eq!(page.missing, Some(AuditRecordRange { first: 101, last: 400 }));
    assert_eq!(opened.metrics.audit_gaps.get(), 300);
    let source = Source { window: records.clone(), peer: Vec::new(), asked_peer: 0.into() };
    fill(&opened.history, &source).await;
    assert_whole(&opened.history, &records);
    assert_eq!(*source.asked_peer.lock(), 0, "the window sufficed");
}

#[tokio::test]
async fn a_source_that_offers_forged_records_is_not_believed() {
    let dir = TempDir::new("history-forged");
    let opened = open(&dir, None);
    let records = chain(20, "");
    opened.history.queue_records(&records[10..]);
    assert!(opened.history.flush(FLUSH));
    let mut forged = records[..10].to_vec();
    let mut bad = (*forged[4]).clone();
    bad.outcome = "refused".into();
    forged[4] = Arc::new(bad);
    let source = Source { window: Vec::new(), peer: forged, asked_peer: 0.into() };
    opened.history.fill_newest_gap(&source).await;
    assert!(opened.history.flush(FLUSH));
    assert_eq!(opened.history.missing_ranges(), [AuditRecordRange { first: 5, last: 5 }]);
    let source = Source { window: Vec::new(), peer: records.clone(), asked_peer: 0.into() };
    fill(&opened.history, &source).await;
    assert_whole(&opened.history, &records);
}

#[tokio::test]
async fn after_a_restore_new_records_replace_those_of_the_former_incarnation() {
    let dir = TempDir::new("history-restored");
    let opened = open(&dir, None);
    let former = chain(400, "former life");
    opened.history.queue_records(&former);
    assert!(opened.history.flush(FLUSH));
    // The backup was made at record 250; the new life writes 251 and on again.
    let records = extend(former[..250].to_vec(), 300, "new life");
    opened.history.queue_records(&records[250..]);
    assert!(opened.history.flush(FLUSH));
    opened.history.set_head(300);
    let source = Source { window: records.clone(), peer: Vec::new(), asked_peer: 0.into() };
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        opened.history.fill_newest_gap(&source).await;
        assert!(opened.history.flush(FLUSH));
        let page = opened.history.list(0, 1_000);
        if page.records == records {
            break;
        }
        assert!(Instant::now() < until, "{:?}", opened.history.missing_ranges());
    }
}

/// Another node's history as the only peer.
struct Peer(History);

impl MissingAuditRecordSource for Peer {
    fn window_records(&self, _: AuditRecordRange) -> Vec<Arc<AuditRecord>> {
        Vec::new()
    }
    fn peer_records(&self, missing: AuditRecordRange) -> BoxFuture<'static, Vec<AuditRecord>> {
        let records = self.0.newest_within(missing.first, missing.last);
        std::future::ready(records.iter().map(|record| (**record).clone()).collect()).boxed()
    }
    fn peer_inventories(&self) -> BoxFuture<'static, Vec<AuditRecordInventory>> {
        std::future::ready(vec![self.0.inventory()]).boxed()
    }
}

/// One round of a node's filling. Returns how many records came.
async fn round(history: &History, peer: &History) -> usize {
    let peer = Peer(peer.clone());
    let count = history.fill_newest_gap(&peer).await;
    assert!(history.flush(FLUSH));
    history.apply_peer_deletions(&peer).await;
    assert!(history.flush(FLUSH));
    count
}

fn with_records(dir: &TempDir, keep_records: Option<u64>, records: &[Arc<AuditRecord>]) -> Opened {
    let opened = open(dir, keep_records);
    records.chunks(50).for_each(|batch| opened.history.queue_records(batch));
    assert!(opened.history.flush(FLUSH));
    opened
}

#[tokio::test]
async fn deleted_records_are_not_missing_when_the_retention_is_removed_and_return_from_a_peer() {
    let (dir, other, records) = (TempDir::new("kept"), TempDir::new("kept"), chain(1_000, ""));
    let (opened, full) =
        (with_records(&dir, Some(100), &records), with_records(&other, None, &records));
    assert_eq!(opened.history.list(0, 1_000).records, records[900..]);
    assert_eq!(round(&opened.history, &full.history).await, 0, "it fetches what it has deleted");
    assert_eq!(round(&full.history, &opened.history).await, 0);
    assert_whole(&full.history, &records);

    close(opened, &dir);
    let again = open(&dir, None);
    assert_eq!((again.history.inventory().kept_from, again.history.warning()), (901, None));
    assert_eq!(round(&again.history, &full.history).await, 900);
    assert_eq!(
        again.history.inventory(),
        AuditRecordInventory { kept_from: 1, missing: Vec::new() }
    );
    assert_whole(&again.history, &records);
}

#[tokio::test]
async fn a_new_node_without_a_retention_learns_that_its_peer_has_deleted_the_first_records() {
    let (dir, other, records) = (TempDir::new("joined"), TempDir::new("joined"), chain(300, ""));
    let (joined, peer) =
        (with_records(&dir, None, &records[280..]), with_records(&other, Some(100), &records));
    assert_eq!(joined.metrics.audit_gaps.get(), 280);
    assert_eq!(round(&joined.history, &peer.history).await, 80);
    assert_eq!((joined.history.warning(), joined.metrics.audit_gaps.get()), (None, 0));
    close(joined, &dir);
    let again = open(&dir, None).history;
    assert_eq!((again.inventory().kept_from, again.missing_ranges()), (201, Vec::new()));
}

#[test]
fn a_retention_gives_disk_space_back_and_keeps_the_store_small() {
    let (dir, records) = (TempDir::new("bounded"), chain(6_000, &"why ".repeat(500)));
    let opened = with_records(&dir, None, &records[..3_000]);
    let whole = opened.history.size().bytes;
    close(opened, &dir);
    let history = open(&dir, Some(100)).history;
    assert!(history.size().bytes < whole / 4, "{:?} of {whole}", history.size());
    assert_eq!(history.list(0, 1_000).records, records[2_900..3_000]);
    for batch in records[3_000..].chunks(100) {
        history.queue_records(batch);
        assert!(history.flush(FLUSH));
    }
    assert_eq!(history.list(0, 1_000).records, records[5_900..]);
    assert!(history.size().bytes < whole, "{:?} of {whole}", history.size());
}

#[test]
fn a_compaction_that_was_interrupted_loses_no_record() {
    let (dir, records) = (TempDir::new("compaction"), chain(30, ""));
    let store = close(with_records(&dir, None, &records), &dir);
    let (new, old) = (store.with_extension("compacted"), store.with_extension("expired"));
    // During the copy, and then between the two renames.
    std::fs::create_dir(&new).unwrap();
    let opened = open(&dir, None);
    assert_whole(&opened.history, &records);
    std::fs::rename(close(opened, &dir), &new).unwrap();
    std::fs::create_dir(&old).unwrap();
    assert_whole(&open(&dir, None).history, &records);
    assert!(!new.exists() && !old.exists());
}

#[test]
fn later_failures_never_delete_the_largest_store_that_was_set_aside() {
    let dir = TempDir::new("aside");
    let store = dir.path().join("history");
    for size in [5, 90, 1, 7, 2] {
        std::fs::create_dir(&store).unwrap();
        std::fs::write(store.join("db"), vec![0; size]).unwrap();
        set_aside(&store).unwrap();
    }
    let left = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let mut sizes = Vec::from_iter(left.map(|it| it.join("db").metadata().unwrap().len()));
    sizes.sort_unstable();
    assert_eq!(sizes, [7, 90]);
}

#[test]
fn a_directory_that_cannot_be_used_leaves_the_node_without_a_history_and_says_so() {
    let dir = TempDir::new("history-blocked");
    let file = dir.path().join("file");
    std::fs::write(&file, b"not a directory").unwrap();
    let config = LocalAuditStoreConfig { dir: file.join("history"), keep_records: None };
    let history = History::open(config, Arc::new(Metrics::new()));
    history.queue_records(&chain(5, ""));
    assert!(history.flush(FLUSH));
    assert_ne!(history.status().problem, "");
    assert_eq!(history.list(0, 10).records, []);
    assert_eq!(history.missing_ranges(), [AuditRecordRange { first: 1, last: 5 }]);
}

proptest! {
    #[test]
    fn ranges_know_exactly_which_numbers_are_stored(
        steps in proptest::collection::vec((any::<bool>(), 1_u64..40, 0_u64..8), 0..60),
    ) {
        let mut ranges = StoredRanges::default();
        let mut model = std::collections::BTreeSet::new();
        for (insert, number, more) in steps {
            if insert {
                ranges.insert(number);
                model.insert(number);
            } else {
                ranges.remove(number, number + more);
                model.retain(|stored| !(number..=number + more).contains(stored));
            }
        }
        let missing = ranges.missing(1, 60);
        for number in 1..=60 {
            let is_missing = missing.iter().any(|m| (m.first..=m.last).contains(&number));
            prop_assert_eq!(is_missing, !model.contains(&number));
        }
        prop_assert_eq!(ranges.oldest(), model.first().copied());
        prop_assert_eq!(ranges.newest(), model.last().copied());
    }
}

#[test]
fn a_read_beside_the_filling_of_a_gap_has_the_record_or_names_the_gap() {
    let dir = TempDir::new("history");
    let (history, records) = (open(&dir, None).history, chain(1_000, "one"));
    history.set_head(1_000);
    let until = Instant::now() + 6 * FLUSH;
    for record in &records {
        history.queue_records(std::slice::from_ref(record));
        loop {
            let page = history.list(record.number, 1);
            if !page.records.is_empty() {
                break;
            }
            assert!(
                page.missing.is_some(),
                "record {} is neither there nor missing",
                record.number
            );
            assert!(Instant::now() < until, "record {} is never stored", record.number);
        }
    }
}

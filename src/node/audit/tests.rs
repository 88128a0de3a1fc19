//! Tests exports of the audit chain: which records they contain, and what happens when the history
//! store is closed or a client stops reading.
#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tonic::Code;

use super::*;
use crate::history::LocalAuditStoreConfig;
use crate::http::Metrics;
use crate::testing::TempDir;

fn chain(count: u64) -> Vec<Arc<Record>> {
    crate::testing::chain(count, "")
}

/// A history of the records below `split`, and a window with the others.
fn split(dir: &TempDir, count: u64, split: usize) -> (History, Vec<Arc<Record>>) {
    let config = LocalAuditStoreConfig { dir: dir.path().join("history"), keep_records: None };
    let history = History::open(config, Arc::new(Metrics::new()));
    let mut older = chain(count);
    let window = older.split_off(split);
    history.queue_records(&older);
    assert!(history.flush(Duration::from_secs(20)));
    (history, window)
}

/// The other nodes: they have the records from 1 to `0`.
struct Others(u64);

impl MissingAuditRecordSource for Others {
    fn window_records(&self, _: AuditRecordRange) -> Vec<Arc<Record>> {
        Vec::new()
    }
    fn peer_records(&self, missing: AuditRecordRange) -> BoxFuture<'static, Vec<Record>> {
        let within = missing.first..=missing.last;
        let held: Vec<Record> = chain(self.0).iter().map(|record| (**record).clone()).collect();
        let asked: Vec<Record> =
            held.into_iter().filter(|record| within.contains(&record.number)).collect();
        let newest = asked.len().saturating_sub(1_000);
        async move { asked[newest..].to_vec() }.boxed()
    }
}

fn nothing() -> Arc<dyn MissingAuditRecordSource> {
    Arc::new(Others(0))
}

async fn numbers(stream: BoxStream<'static, Result<AuditRecord, Status>>) -> Vec<u64> {
    stream.map(|record| record.unwrap().number).collect().await
}

#[tokio::test]
async fn an_export_tells_the_history_and_then_the_window_once_and_in_order() {
    let dir = TempDir::new("export");
    let (history, window) = split(&dir, 2_500, 2_200);
    let reported = |first, limit| {
        let stream = AuditExportLimiter::default().begin(
            history.clone(),
            nothing(),
            window.clone(),
            first,
            limit,
        );
        numbers(stream.unwrap())
    };
    assert_eq!(reported(1, usize::MAX).await, (1..=2_500).collect::<Vec<_>>());
    assert_eq!(reported(2_150, 100).await, (2_150..2_250).collect::<Vec<_>>());
    assert_eq!(reported(2_400, usize::MAX).await, (2_400..=2_500).collect::<Vec<_>>());
    assert_eq!(reported(7, 3).await, [7, 8, 9]);
    assert_eq!(reported(9_000, 3).await, [0_u64; 0]);
}

/// After its node has joined, the history begins with what left the window since.
#[tokio::test]
async fn an_export_fetches_what_this_node_lacks_and_leaves_out_only_what_no_node_has() {
    let dir = TempDir::new("export");
    let config = LocalAuditStoreConfig { dir: dir.path().join("history"), keep_records: None };
    let history = History::open(config, Arc::new(Metrics::new()));
    let mut all = chain(6_000);
    let window = all.split_off(5_500);
    history.queue_records(&all[4_900..]);
    assert!(history.flush(Duration::from_secs(20)));
    let reported = |others| {
        let begun = AuditExportLimiter::default().begin(
            history.clone(),
            Arc::new(Others(others)),
            window.clone(),
            1,
            usize::MAX,
        );
        numbers(begun.unwrap())
    };
    assert_eq!(reported(0).await, (4_901..=6_000).collect::<Vec<_>>());
    assert_eq!(reported(2_300).await, (1..=2_300).chain(4_901..=6_000).collect::<Vec<_>>());
    assert_eq!(reported(4_900).await, (1..=6_000).collect::<Vec<_>>());
    assert!(history.missing_ranges().is_empty());
}

#[tokio::test]
async fn an_export_from_a_deleted_record_has_all_that_the_retention_keeps() {
    let dir = TempDir::new("export");
    let config = LocalAuditStoreConfig { dir: dir.path().join("history"), keep_records: Some(200) };
    let history = History::open(config, Arc::new(Metrics::new()));
    let all = chain(500);
    history.queue_records(&all);
    assert!(history.flush(Duration::from_secs(20)));
    let (others, window) = (Arc::new(Others(500)), all[450..].to_vec());
    let stream = AuditExportLimiter::default().begin(history, others, window, 1, usize::MAX);
    assert_eq!(numbers(stream.unwrap()).await, (301..=500).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_closed_history_refuses_an_export_that_needs_it() {
    let dir = TempDir::new("export");
    std::fs::write(dir.path().join("file"), "").unwrap();
    let config = LocalAuditStoreConfig { dir: dir.path().join("file/history"), keep_records: None };
    let history = History::open(config, Arc::new(Metrics::new()));
    assert!(history.flush_async().await && history.unavailable_reason().is_some());
    let window = chain(30).split_off(20);
    let (exports, others) = (AuditExportLimiter::default(), Arc::new(Others(20)));
    let begin =
        |first| exports.begin(history.clone(), others.clone(), window.clone(), first, usize::MAX);
    let refused = begin(20).err().unwrap();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("records before 21"), "{refused}");
    assert_eq!(numbers(begin(21).unwrap()).await, (21..=30).collect::<Vec<_>>());

    // The history has closed after the first page.
    let mut export = AuditExport {
        history,
        source: others,
        window_start: 21,
        window: window.into_iter(),
        page: chain(1).into_iter(),
        next: 1,
        remaining: usize::MAX,
        _place: exports.slots.acquire_owned().await.unwrap(),
    };
    assert_eq!(export.next().await.unwrap().unwrap().number, 1);
    assert_eq!(export.next().await.unwrap_err().code(), Code::Unavailable);
}

#[test]
fn readers_that_do_not_read_hold_no_thread_that_apply_may_need() {
    let threads = 2;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(threads)
        .enable_all()
        .build()
        .unwrap();
    let dir = TempDir::new("export");
    let (history, window) = split(&dir, 3_000, 2_900);
    runtime.block_on(async {
        let exports = AuditExportLimiter::default();
        let mut stalled = Vec::new();
        for _ in 0..2 * threads {
            let stream =
                exports.begin(history.clone(), nothing(), window.clone(), 1, usize::MAX).unwrap();
            let mut stream = Box::pin(stream.peekable());
            // It has begun, and more than a connection takes in is still to come.
            assert!(stream.as_mut().peek().await.is_some());
            stalled.push(stream);
        }
        let copied = tokio::task::spawn_blocking(|| "the state");
        let copied = tokio::time::timeout(Duration::from_secs(10), copied).await;
        assert_eq!(copied.expect("a thread is free").unwrap(), "the state");
    });
}

#[tokio::test]
async fn one_export_too_many_is_refused_until_another_has_ended() {
    let dir = TempDir::new("export");
    let (history, window) = split(&dir, 10, 0);
    let exports = AuditExportLimiter::default();
    let begin = || exports.begin(history.clone(), nothing(), window.clone(), 1, usize::MAX);
    let mut under_way: Vec<_> = (0..MAX_EXPORTS).map(|_| begin().unwrap()).collect();
    let refused = begin().err().unwrap();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("exports of the audit log"), "{refused}");
    // A reader that goes away leaves its place, and so does one that has everything.
    drop(under_way.pop());
    let last = begin().unwrap();
    assert!(begin().is_err());
    assert_eq!(numbers(last).await.len(), 10);
    assert!(begin().unwrap().next().now_or_never().is_some());
}

//! The `watch` and `audit` workloads, in which one writer creates elections with unique names and
//! watchers observe them.

use std::time::Duration;

use regent_checkers::{Kind, Op};
use regent_core::command::Expect;
use regent_core::id::{ElectionName, Locality, Revision};
use regent_rpc::client::{Client, Seen};
use regent_rpc::convert::common::From;
use regent_rpc::convert::election::ObserveScope;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::crew::Running;
use crate::journal::{Journal, op};

/// How often a watcher that hears nothing looks whether the run is over.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The writer. It records each change in each of `journals`.
pub async fn write(
    client: Client,
    prefix: String,
    every: Duration,
    journals: Vec<Journal>,
    running: Running,
) {
    let mut processes: Vec<_> = journals.iter().map(Journal::process).collect();
    let place = Locality { region: "test".to_owned(), ..Locality::default() };
    let mut count = 0_u64;
    while running.after(every).await {
        count += 1;
        let name = ElectionName::parse(&format!("{prefix}{count}")).expect("the prefix is a name");
        let asked = Op { value: json!({ "name": name.as_str() }), ..op("change", "") };
        processes.iter().for_each(|process| process.invoke(&asked));
        let answer = client.put_election(&name, &place, Expect::Any).await;
        for process in &mut processes {
            match &answer {
                Ok(done) => {
                    let revision = done.stamp.map(|stamp| stamp.revision);
                    let value = json!({ "revision": revision, "name": name.as_str() });
                    process.end(Kind::Ok, Op { value, ..asked.clone() });
                }
                Err(error) => process.failed(error, asked.clone()),
            }
        }
    }
}

/// One watcher. With `naps` it leaves after about that long, stays away as long, and resumes where it was.
pub async fn watch(
    client: Client,
    path: String,
    prefix: String,
    naps: Option<Duration>,
    journal: Journal,
    running: Running,
) {
    let (process, clock) = (journal.process(), journal.clock());
    let saw =
        |f: &str, value| process.saw(clock.now_ns(), Op { value, path: path.clone(), ..op(f, "") });
    let (mut from, mut in_snapshot, mut newest) = (From::Snapshot, true, Revision(0));
    while running.goes_on() {
        let mut watch = client.observe(ObserveScope::Prefix(prefix.clone()), from);
        let leaves_at = naps.map(|span| Instant::now() + span);
        while running.goes_on() && leaves_at.is_none_or(|at| Instant::now() < at) {
            match timeout(POLL_INTERVAL, watch.next()).await {
                Ok(Ok(Seen::Restart)) => in_snapshot = true,
                Ok(Ok(Seen::SnapshotEnd(revision))) => {
                    (in_snapshot, newest) = (false, revision);
                    saw("snapshot", json!({ "revision": revision.0 }));
                }
                Ok(Ok(Seen::Change(change))) if !in_snapshot => {
                    newest = Revision(change.revision);
                    saw("event", json!({ "revision": change.revision, "name": change.name }));
                }
                Ok(Err(_)) => break,
                Ok(Ok(Seen::Change(_) | Seen::Bookmark(_))) | Err(_) => {}
            }
        }
        // Each change has a revision of its own, so the newest one is complete.
        from = match watch.resume_from() {
            From::After(incarnation, _) if !in_snapshot => From::After(incarnation, newest),
            _ => From::Snapshot,
        };
        drop(watch);
        running.after(naps.unwrap_or(POLL_INTERVAL)).await;
    }
}

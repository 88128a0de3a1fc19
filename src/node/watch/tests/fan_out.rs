//! Tests that one change reaches a thousand watchers.

use std::time::Instant;

use super::serving::{client, observe, serve};
use super::*;

const WATCHERS: usize = 1_000;
const CONNECTIONS: usize = 12;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_change_reaches_a_thousand_watchers_over_a_dozen_connections() {
    let mut world = World::new(quick(1));
    let session = world.open();
    world.campaign("a", session);
    let addr = serve(&world).await;
    let mut observers = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut client = client(addr).await;
        for _ in 0..WATCHERS.div_ceil(CONNECTIONS) {
            let mut observer = observe(&mut client, one("a")).await.unwrap();
            observer.snapshot().await;
            observers.push(observer);
        }
    }
    let (sender, mut last) = tokio::sync::mpsc::unbounded_channel();
    let watchers = observers.len();
    for mut observer in observers {
        let sender = sender.clone();
        tokio::spawn(async move {
            // On a slow machine, bookmarks come between the changes.
            while let Ok(event) = observer.next().await {
                if let Event::Change(change) = event {
                    let _ = sender.send((change.revision, Instant::now()));
                }
            }
        });
    }
    drop(sender);
    let mut rounds = Vec::new();
    for round in 0..20_u8 {
        let began = Instant::now();
        world.proclaim("a", session, &[round]);
        let revision = world.revision().0;
        let mut end = began;
        for _ in 0..watchers {
            let (got, at) = last.recv().await.unwrap();
            assert_eq!(got, revision);
            end = end.max(at);
        }
        rounds.push(end - began);
    }
    rounds.sort();
    println!("last of {watchers} watchers: p50 {:?}, most {:?}", rounds[10], rounds[19]);
    // This is not the goal (10 ms with optimization, on a quiet machine). The bound reveals a
    // fan-out that works in turns, or encodes for each watcher.
    assert!(rounds[10] < Duration::from_millis(500), "p50 {:?}", rounds[10]);
}

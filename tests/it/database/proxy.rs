//! Tests the lab's HAProxy in front of the databases. The application connects only to HAProxy's
//! write port.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::signal_host;
use regent_lab::process::ProcessSignal;
use regent_lab::writer::{ClientTiming, DatabaseAccess};
use tokio::task::JoinHandle;

use super::load::Load;
use super::rig::Rig;
use super::timeouts::{client_timing, patience};
use crate::cluster::until;

/// Fresh connections to the write port, one after the other: which instances they reached.
struct Visitor {
    stop: Arc<AtomicBool>,
    /// Whether any instance was reached yet.
    reached: Arc<AtomicBool>,
    task: JoinHandle<Vec<usize>>,
}

impl Visitor {
    fn start(access: DatabaseAccess) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&stop);
        let any = Arc::new(AtomicBool::new(false));
        let reached_any = Arc::clone(&any);
        let task = tokio::spawn(async move {
            let mut reached = Vec::new();
            while !shared.load(Ordering::Relaxed) {
                if let Ok((_, at)) = access.connect_writable(ClientTiming::PROBE, 0).await {
                    reached.push(at);
                    reached_any.store(true, Ordering::Relaxed);
                }
                tokio::time::sleep(ClientTiming::PROBE.interval).await;
            }
            reached
        });
        Self { stop, reached: any, task }
    }

    /// The instances in the order in which they were reached, each stretch once.
    async fn ended(self) -> Vec<usize> {
        self.stop.store(true, Ordering::Relaxed);
        let mut reached = self.task.await.unwrap();
        reached.dedup();
        reached
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_haproxy_that_died_is_shown_dead_and_is_healed_with_the_lab() {
    let mut rig = Rig::up_behind_haproxy("proxy-death", ReplicationMode::Quorum).await;
    let proxy = rig.cluster.lab.databases.clone().unwrap().haproxy.expect("it is required");
    let process = proxy.process.expect("it was started");
    assert!(process.signal(ProcessSignal::Kill).unwrap());
    assert!(process.wait_for_exit(Duration::from_secs(5)).await);
    assert_eq!(rig.view().await.haproxy.expect("the lab has one").pid, None);

    let primary = rig.heal().await;
    let healed = rig.cluster.lab.databases.clone().unwrap();
    assert_ne!(healed.haproxy.as_ref().unwrap().process, Some(process));
    let access = healed.haproxy_access().unwrap();
    let (_, at) = access
        .connect_writable_within(client_timing(), 0, patience(Duration::from_secs(5)))
        .await
        .unwrap();
    assert_eq!(at, primary);
}

/// `make test` runs these.
mod basic {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_write_port_follows_each_failover_cuts_old_sessions_and_loses_no_row() {
        let mut rig = Rig::up_behind_haproxy("proxy", ReplicationMode::Quorum).await;
        let databases = rig.cluster.lab.databases.clone().unwrap();
        rig.access = databases.haproxy_access().expect("it is required");
        let first = rig.redundant().await;
        let load = Load::start(&rig).await;
        let visitor = Visitor::start(rig.access.clone());
        let reached = Arc::clone(&visitor.reached);
        until("the visitor's first session", async || reached.load(Ordering::Relaxed)).await;

        // A frozen host ends no session by itself: that is HAProxy's part.
        let (idle, at) = rig.access.connect_writable(client_timing(), 0).await.unwrap();
        assert_eq!(at, first);
        let fault = Instant::now();
        assert!(
            signal_host(&rig.cluster.lab, &rig.instances()[first], ProcessSignal::Freeze).unwrap()
                > 0
        );
        until("the end of the old session", async || idle.client().is_closed()).await;
        assert!(fault.elapsed() < Duration::from_secs(5), "{:?}", fault.elapsed());
        let second = load.resumed(fault, Some(first)).await.host;
        load.progress(100).await;
        assert_eq!(rig.heal().await, second);

        // A host that is gone.
        let fault = Instant::now();
        rig.kill_host(second);
        let third = load.resumed(fault, Some(second)).await.host;
        load.progress(100).await;
        assert_eq!(rig.heal().await, third);
        load.progress(100).await;

        assert_eq!(visitor.ended().await, [first, second, third], "never two at once, never back");
        load.all_kept(&rig).await;
    }
}

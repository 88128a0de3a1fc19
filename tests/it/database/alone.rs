//! Tests killing the agent while PostgreSQL keeps running. The fencer lets PostgreSQL run only for
//! as long as its permission to accept writes is valid.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{signal_agent, start_agent};
use regent_lab::process::ProcessSignal;

use super::load::Load;
use super::rig::{Rig, bound};
use super::timeouts::ttl;
use crate::cluster::PATIENCE;

pub async fn end_agent(rig: &Rig, at: usize, how: ProcessSignal) {
    let instance = &rig.instances()[at];
    assert!(signal_agent(instance, how).unwrap());
    let process = instance.process.clone().unwrap();
    assert!(process.wait_for_exit(PATIENCE).await, "it survived {how:?}");
}

/// The agent ends and does not come back, so another instance takes over. Returns when the old
/// primary's PostgreSQL had ended.
async fn succeeded(rig: &mut Rig, load: &Load) -> Instant {
    let old = rig.redundant().await;
    let postmaster = rig.postmaster(old).await;
    let fault = Instant::now();
    end_agent(rig, old, ProcessSignal::Kill).await;
    assert!(postmaster.wait_for_exit(2 * ttl()).await, "PostgreSQL outlives its lease");
    // The client may still have to read a reply that the server sent before it ended.
    let ended = Instant::now() + Duration::from_secs(1);
    let first = load.resumed(fault, Some(old)).await;
    assert!(first.done - fault < 2 * ttl() + Duration::from_secs(10), "{:?}", first.done - fault);
    load.progress(100).await;
    assert_eq!(rig.heal().await, first.host);
    assert!(rig.seen(old).await.is_standby());
    ended
}

/// The agent is killed, then ended as a service manager does it. Each time it comes back in time,
/// and PostgreSQL notices nothing.
async fn adopted(what: &str, mode: ReplicationMode) {
    let mut rig = Rig::up(what, mode).await;
    let primary = rig.redundant().await;
    let (epoch, postmaster) = (rig.role().await.epoch, rig.postmaster(primary).await);
    let load = Load::start(&rig).await;
    rig.resting().await;
    let operations = rig.operations().await.len();

    let fault = Instant::now();
    for how in [ProcessSignal::Kill, ProcessSignal::Terminate] {
        let ended = Instant::now();
        end_agent(&rig, primary, how).await;
        start_agent(&mut rig.cluster.lab, primary).unwrap();
        assert_eq!(rig.redundant().await, primary);
        // Rows must flow for longer than the right that the former agent had left in the fencer.
        load.resumed(ended + ttl(), None).await;
    }
    let now = Instant::now();

    assert_eq!(rig.postmaster(primary).await, postmaster, "PostgreSQL was started again");
    assert_eq!(rig.role().await.epoch, epoch, "somebody was promoted");
    assert_eq!(rig.operations().await.len(), operations, "a role change was begun");
    let ledger = load.all_kept(&rig).await;
    let gap = ledger.longest_gap(fault, now).length();
    assert!(gap < Duration::from_secs(1), "the application felt it: {gap:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_comes_back_in_time_adopts_postgresql_as_it_runs() {
    adopted("adopt", ReplicationMode::Quorum).await;
}

/// E2: the fencer never stopped, so the new start goes on with the lease of the one before.
#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_an_agent_that_comes_back_in_time_keeps_its_lease() {
    adopted("adopt-lease", ReplicationMode::Lease).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_its_agent_postgresql_is_ended_by_the_fencer_and_succeeded() {
    let mut rig = Rig::up("orphan", ReplicationMode::Quorum).await;
    let load = Load::start(&rig).await;
    succeeded(&mut rig, &load).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_postgresql_without_its_agent_ends_with_the_lease_and_is_succeeded() {
    let mut rig = Rig::up("orphan-lease", ReplicationMode::Lease).await;
    let load = Load::start(&rig).await;
    let ended = succeeded(&mut rig, &load).await;
    let operation = rig.finished().await;
    assert_eq!(operation.out, "its armed lease lapsed", "{operation:?}");
    load.kept_within(&rig, bound(&operation), ended).await;
}

//! Tests a primary whose agent, fencer and postmaster are frozen while its backends keep
//! acknowledging commits. In lease mode, only the deadline enforced by the kernel kills those
//! backends in time.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::{Process, ProcessSignal};
use regent_lab::writer::WriteOutcome;

use super::load::Load;
use super::rig::{Rig, bound};
use super::timeouts::ttl;

/// The fencer hides its program, so a process counts unless it shows another one.
fn may_run_regent(process: &Process) -> bool {
    let program = std::fs::read_link(format!("/proc/{}/exe", process.pid));
    program.ok().is_none_or(|program| program.ends_with("regent"))
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_backends_that_nobody_guards_end_before_another_can_be_primary() {
    let mut rig = Rig::up("unguarded", ReplicationMode::Lease).await;
    let old = rig.redundant().await;
    let said = rig.cluster.verb(&["explain", SERVICE_NAME]);
    let said = String::from_utf8_lossy(&said.stdout).into_owned();
    assert!(said.contains("yes, kernel deadline"), "{said}");
    let load = Load::start(&rig).await;

    let postmaster = rig.postmaster(old).await;
    let mut guards = rig.processes(old);
    guards.retain(may_run_regent);
    let fault = Instant::now();
    // A process of the list may have ended meanwhile: backends and the agent's children come and go.
    guards.retain(|one| one.signal(ProcessSignal::Freeze).unwrap());
    assert!(guards.len() >= 3, "agent, fencer and its keeper: {guards:?}");
    assert!(postmaster.signal(ProcessSignal::Freeze).unwrap());

    let first = load.resumed(fault, Some(old)).await;
    let last = {
        let ledger = load.writer.ledger();
        let of_old = ledger.attempts().iter().filter(|one| one.host == old);
        of_old.filter(|one| one.outcome == WriteOutcome::Acked).map(|one| one.done).max().unwrap()
    };
    let (went_on, next) = (last - fault, first.begun - fault);
    eprintln!("its backends acknowledged for {went_on:?}, the next primary after {next:?}");
    // Otherwise this test shows nothing.
    assert!(went_on > Duration::from_secs(1), "{went_on:?}");
    assert!(went_on < ttl() && went_on < next, "it acknowledged though its lease was over");
    load.progress(100).await;

    assert_eq!(rig.heal().await, first.host);
    assert!(rig.seen(old).await.is_standby());
    let operation = rig.finished().await;
    assert_eq!(operation.out, "its armed lease lapsed", "{operation:?}");
    load.kept_within(&rig, bound(&operation), fault + ttl()).await;
}

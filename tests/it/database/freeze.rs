//! Tests failover from a frozen PostgreSQL primary, whose connections stay open but receive no
//! responses.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::process::{ProcessSignal, ProcessState};

use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_primary_is_replaced_and_a_fresh_connection_writes_again() {
    let mut rig = Rig::up("freeze", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;

    rig.resting().await;
    let fault = Instant::now();
    // Repeats until no process runs: the first one may have started another while the list was read.
    until("all of PostgreSQL to be frozen", async || {
        let running =
            rig.postgres(old).into_iter().filter(|one| one.state() == ProcessState::Running);
        running.filter(|one| one.signal(ProcessSignal::Freeze).unwrap()).count() == 0
    })
    .await;
    let first = load.resumed(fault, Some(old)).await;
    assert!(first.done - fault < Duration::from_secs(15), "{:?}", first.done - fault);
    load.progress(100).await;

    assert_eq!(rig.heal().await, first.host);
    assert!(rig.seen(old).await.is_standby());
    load.progress(100).await;
    assert_eq!(rig.finished().await.to, rig.name(first.host).as_str());
    load.all_kept(&rig).await;
}

/// Only the first process is frozen: open sessions go on, and no new client gets in.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_first_process_is_frozen_is_replaced_though_its_sessions_commit() {
    let mut rig = Rig::up("freeze-first", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    rig.declare(|policy| policy.detection.no_login_ms = 3_000).await;
    let first = rig.postmaster(old).await;
    rig.resting().await;
    let fault = Instant::now();
    first.signal(ProcessSignal::Freeze).unwrap();
    let next = load.resumed(fault, Some(old)).await;
    let took = next.done - fault;
    assert!(took > Duration::from_secs(3) && took < Duration::from_secs(7), "{took:?}");
    assert_eq!(rig.operations().await.pop().unwrap().verdict, "PrimaryStalled");
    assert_eq!(rig.heal().await, next.host);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

//! Tests exports of an audit chain that is longer than the window of recent records in the
//! replicated state.

use std::fs;

use futures::TryStreamExt as _;
use futures::future::join_all;
use regent_core::authz::{AccessRole, Permission, Principal};
use regent_core::command::{ClusterCommand, StateCommand};
use regent_core::limits::MAX_AUDIT_RECORDS_IN_MEMORY;
use regent_rpc::pb::v1::ListAuditRequest;
use tokio::time::Instant;

use super::rig::{PATIENCE, Rig, eventually};

/// Makes so many records that the first one is only in the histories.
pub async fn overfill_the_window(rig: &Rig) {
    let context = rig.node(rig.leader().await).context().clone();
    let act = |nth: usize| {
        StateCommand::Cluster(ClusterCommand::RecordAct {
            verb: Permission::MembersWrite,
            resource: nth.to_string(),
            outcome: "done".into(),
            reason: "a test".into(),
        })
    };
    let acts: Vec<StateCommand> = (0..=MAX_AUDIT_RECORDS_IN_MEMORY).map(act).collect();
    for together in acts.chunks(500) {
        let until = Instant::now() + PATIENCE;
        let proposed = together
            .iter()
            .map(|act| context.propose(Principal::cluster_identity(), None, act, until));
        assert!(join_all(proposed).await.iter().all(Result::is_ok));
    }
    assert!(
        context.state.read().recent_audit_log().anchor().number > 0,
        "some have left the window"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_export_goes_past_a_node_that_cannot_open_its_history() {
    let mut rig = Rig::start(3).await;
    rig.kill(1).await;
    // With files in all places the node can neither open the history nor set it aside.
    let dir = rig.config_of(1).audit_store_dir();
    fs::rename(&dir, dir.with_extension("away")).unwrap();
    for place in ["", "set-aside", "set-aside-2"] {
        fs::write(dir.with_extension(place), "").unwrap();
    }
    rig.restart(1).await.unwrap();
    overfill_the_window(&rig).await;
    let has_moved = |id| rig.node(id).context().state.read().recent_audit_log().anchor().number > 0;
    eventually("the first record has left each window", || (1..=3).all(has_moved)).await;

    let ask = ListAuditRequest { from: 1, limit: 3, last: 0 };
    let refused = rig.node(1).context().list_audit(ask).err().expect("it lacks the first record");
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    let auditor = rig.client_of(AccessRole::Admin, &[rig.address(1), rig.address(2)]);
    let numbers = auditor.list_audit(ask).await.unwrap().map_ok(|record| record.number);
    assert_eq!(numbers.try_collect::<Vec<_>>().await.unwrap(), [1, 2, 3]);
}

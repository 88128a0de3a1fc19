//! Tests that an operator can hold the feature level and raise it explicitly. The upgrade with a
//! real previous release is tested in `previous`.

use std::process::{Command, Output};
use std::time::Instant;

use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{ClusterCommand, CommandEntry, StateCommand};
use regent_core::id::{Incarnation, Revision};
use regent_core::state::ReplicatedState;
use regent_core::state::level_hold::LEVEL_HOLD_IDENTITY;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::WallMs;
use regent_core::timing::RaftTimingProfile;
use regent_lab::layout::IdentityFiles;
use regent_node::cluster::compare::COMPARISON_INTERVAL;

use crate::cluster::{Cluster, REGENT, until};
use crate::restore::{both, new_config, run, start};

const OLD_LEVEL: u32 = FEATURE_LEVEL - 1;

fn stdout(out: &Output) -> String {
    assert!(out.status.success(), "{}", both(out));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// Returns a backup of a cluster whose feature level is held at that of the previous release.
fn held_backup(cluster: &str) -> Vec<u8> {
    let incarnation = Incarnation { counter: 1, id: 1 };
    let (cluster, timing) = (cluster.to_owned(), RaftTimingProfile::LAN);
    let (identity, binding) = (LEVEL_HOLD_IDENTITY.to_owned(), Some(Default::default()));
    let (leader, admin) = (Principal::cluster_identity(), Principal::new(AccessRole::Admin, "ann"));
    let commands = [
        (leader.clone(), ClusterCommand::Bootstrap { incarnation, cluster, timing }),
        (leader, ClusterCommand::RaiseFeatureLevel { to: OLD_LEVEL }),
        (admin, ClusterCommand::Bind { identity, binding }),
    ];
    let mut state = ReplicatedState::default();
    for (revision, (by, command)) in (1..).zip(commands) {
        let entry = CommandEntry::new(WallMs(1), by, None, &StateCommand::Cluster(command));
        state.apply(Revision(revision), &entry.encode());
    }
    assert!(state.is_feature_level_held());
    state.encode_snapshot()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_level_rises_only_when_an_admin_raises_it() {
    let cluster = Cluster::up("held-level", 1).await;
    let backup = cluster.scratch.path().join("held.backup");
    std::fs::write(&backup, held_backup(&cluster.lab.cluster)).unwrap();
    let (config, endpoint) = new_config(&cluster, 1_000);
    let [config_text, backup] = [&config, &backup].map(|path| path.to_str().unwrap());
    stdout(&run(&["restore-state", "--config", config_text, "--from", backup, "--yes"]));
    let restored = start(&cluster, &config, endpoint.clone()).await;
    let all = cluster.lab.certificates();
    let regent = |identity: &IdentityFiles, line: &str| {
        let mut command = Command::new(REGENT);
        command.args(line.split(' ')).args(["--endpoints", &endpoint]).arg("--ca").arg(&all.ca);
        command.arg("--cert").arg(&identity.cert).arg("--key").arg(&identity.key).output().unwrap()
    };

    // Without the hold, the leader would raise the level in a fraction of this time.
    let started = Instant::now();
    while started.elapsed() < 3 * COMPARISON_INTERVAL {
        assert_eq!(restored.client.status().await.unwrap().feature_level, OLD_LEVEL);
    }
    let held = format!("feature level is held at {OLD_LEVEL}");
    for line in ["status", "members feature-level"] {
        let shown = stdout(&regent(&all.admin, line));
        assert!(shown.contains(&held) && shown.contains("feature-level --raise"), "{shown}");
    }
    assert_eq!(regent(&all.operator, "members feature-level --raise").status.code(), Some(1));

    let shown = stdout(&regent(&all.admin, "members feature-level --raise"));
    assert_eq!(shown.trim(), format!("the feature level is {FEATURE_LEVEL}, and it is not held"));
    assert_eq!(restored.client.status().await.unwrap().feature_level, FEATURE_LEVEL);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hold_stays_while_a_coordinator_is_unreachable() {
    let mut cluster = Cluster::up("held-beside-a-fault", 3).await;
    let level = |cluster: &Cluster| cluster.json(&["members", "feature-level"]);
    let held = cluster.json(&["members", "feature-level", "--hold"]);
    assert_eq!(held["feature_level_held"], true);
    until("the reports of all releases", async || {
        level(&cluster)["supported_feature_level"] == FEATURE_LEVEL
    })
    .await;

    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    until("the loss of the report", async || level(&cluster)["supported_feature_level"].is_null())
        .await;
    let refused = cluster.verb(&["members", "feature-level", "--raise"]);
    assert_eq!(refused.status.code(), Some(1), "{}", both(&refused));
    assert_eq!(level(&cluster)["feature_level_held"], true);

    cluster.restart(leader);
    cluster.ready().await;
    let raised = cluster.json(&["members", "feature-level", "--raise"]);
    assert_eq!(raised["feature_level_held"], false);
}

//! Tests agents that have run out of file descriptors and can no longer observe their servers. This
//! must not cause a failover from a working primary.

use std::process::Command;
use std::time::Duration;

use regent_core::spec::ReplicationMode;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;

/// Sets the soft limit of open files of all agents.
fn allow(rig: &Rig, files: &str) {
    for instance in rig.instances() {
        let pid = instance.process.as_ref().unwrap().pid.to_string();
        let limit = format!("--nofile={files}:");
        let out = Command::new("prlimit").args(["--pid", &pid, &limit]).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_without_a_file_replace_no_primary_that_serves() {
    let rig = Rig::up("scarce", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let before = rig.operations().await.len();
    let load = Load::start(&rig).await;
    allow(&rig, "10");
    until("the agents to notice", async || {
        (0..3).all(|at| rig.log(at).contains("this host is out of file descriptors or memory"))
    })
    .await;
    // Long enough: a primary that does not answer is replaced within a second.
    tokio::time::sleep(Duration::from_secs(4)).await;
    load.progress(100).await;
    assert_eq!(rig.operations().await.len(), before, "nothing was decided");
    allow(&rig, "1024");
    assert_eq!(rig.redundant().await, primary);
    load.all_kept(&rig).await;
}

//! Tests that Regent does not kill a server when waiting would be enough, because a kill causes a
//! crash recovery or restarts one that is in progress.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::network::Cut;
use tokio::time::sleep;

use super::cut::{can_cut, network};
use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;

/// A standby that gets no stream from a primary is stopped sooner than this.
const WITHOUT_A_STREAM: Duration = Duration::from_secs(7);
/// A candidate that makes no progress is fenced sooner than this.
const RECOVERY: Duration = Duration::from_secs(30);

/// Cuts the link between the two standbys of `primary`, and returns them.
fn part_standbys(rig: &Rig, primary: usize) -> [usize; 2] {
    let standbys = [1, 2].map(|step| (primary + step) % 3);
    let [who, other] = standbys.map(|at| rig.instances()[at].id.clone());
    network(rig).create_partitions(&[Cut { who, from: vec![other], one_way: false }]).unwrap();
    standbys
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_reaches_its_new_primary_late_is_not_restarted() {
    if !can_cut() {
        return;
    }
    let rig = Rig::up_on_network("late-follow", ReplicationMode::Quorum).await;
    let [new, late] = part_standbys(&rig, rig.redundant().await);
    let postmaster = rig.postmaster(late).await;
    let name = rig.name(new).to_string();
    let out = rig.cluster.verb(&["switchover", SERVICE_NAME, "--to", &name, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    sleep(WITHOUT_A_STREAM).await;
    network(&rig).heal().unwrap();
    assert_eq!(rig.redundant().await, new);
    assert_eq!(rig.postmaster(late).await, postmaster, "{}", rig.log(late));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_commit_waits_for_a_long_recovery_of_the_only_standby() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("long-recovery", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let [one, other] = part_standbys(&rig, old);
    rig.kill_host(old);
    let is_promoted = |at| rig.log(at).contains("promoted");
    until("a promotion", async || is_promoted(one) || is_promoted(other)).await;
    let (new, slow) = if is_promoted(one) { (one, other) } else { (other, one) };
    let operations = rig.operations().await.len();

    // The standby stays down until the link is back. Its recovery then waits for a file that is a pipe.
    rig.kill_postmaster(slow).await;
    until("the end of its server", async || rig.postgres(slow).is_empty()).await;
    let held = rig.instances()[slow].data_dir().join("pg_logical/replorigin_checkpoint");
    let content = fs::read(&held).unwrap();
    fs::remove_file(&held).unwrap();
    assert!(Command::new("mkfifo").args(["-m", "666"]).arg(&held).status().unwrap().success());
    network(&rig).heal().unwrap();
    let mended = Instant::now();
    sleep(RECOVERY).await;
    assert!(load.writer.ledger().last_ack().unwrap().done < mended, "the recovery was not held");
    assert_eq!(rig.operations().await.len(), operations, "a second failover has begun");

    fs::write(&held, content).unwrap();
    assert_eq!(load.resumed(mended, Some(old)).await.host, new);
    assert_eq!(rig.heal().await, new);
    load.all_kept(&rig).await;
}

//! A kill costs a crash recovery. Regent neither causes nor restarts one while waiting would do.

use std::fs;
use std::time::{Duration, Instant};

use regent_core::spec::Mode;
use regent_lab::databases::{SERVICE, start_agent};
use regent_lab::network::Cut;
use regent_lab::process::Fault;
use tokio::time::sleep;

use super::alone::end_agent;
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
    network(rig).cut(&[Cut { who, from: vec![other], one_way: false }]).unwrap();
    standbys
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_reaches_its_new_primary_late_is_not_restarted() {
    if !can_cut() {
        return;
    }
    let rig = Rig::up_on_network("late-follow", Mode::Quorum).await;
    let [new, late] = part_standbys(&rig, rig.redundant().await);
    let postmaster = rig.postmaster(late).await;
    let name = rig.name(new).to_string();
    let out = rig.cluster.verb(&["switchover", SERVICE, "--to", &name, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    sleep(WITHOUT_A_STREAM).await;
    network(&rig).mend().unwrap();
    assert_eq!(rig.redundant().await, new);
    assert_eq!(rig.postmaster(late).await, postmaster, "{}", rig.log(late));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_commit_waits_for_a_long_recovery_of_the_only_standby() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("long-recovery", Mode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let [one, other] = part_standbys(&rig, old);
    rig.kill_host(old);
    let is_promoted = |at| rig.log(at).contains("promoted");
    until("a promotion", async || is_promoted(one) || is_promoted(other)).await;
    let (new, slow) = if is_promoted(one) { (one, other) } else { (other, one) };
    let operations = rig.operations().await.len();

    // The standby stays down until the link is back. Its recovery then waits for as long as `hold` exists.
    rig.kill_postmaster(slow).await;
    let data = rig.instances()[slow].data_dir();
    fs::write(data.join("hold"), "").unwrap();
    let config = rig.instances()[slow].config();
    let wait = "[postgres]\nrestore_command = 'while [ -e hold ]; do sleep 0.1; done; false'\n";
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("[postgres]\n", wait)).unwrap();
    end_agent(&rig, slow, Fault::Terminate).await;
    start_agent(&mut rig.cluster.lab, slow).unwrap();
    network(&rig).mend().unwrap();
    let mended = Instant::now();
    sleep(RECOVERY).await;
    assert!(load.writer.ledger().last_ack().unwrap().done < mended, "the recovery was not held");
    assert_eq!(rig.operations().await.len(), operations, "a second failover has begun");

    fs::remove_file(data.join("hold")).unwrap();
    assert_eq!(load.resumed(mended, Some(old)).await.host, new);
    assert_eq!(rig.heal().await, new);
    load.all_kept(&rig).await;
}

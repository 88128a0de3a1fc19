//! Tests how an operator recovers a service whose instances are all quarantined although their data
//! is intact.

use std::fs;
use std::time::Instant;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, start_agent};

use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;
use crate::own::edit;

fn said(rig: &Rig, args: &[&str]) -> String {
    let out = rig.cluster.verb(args);
    String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
}

/// Ends all hosts under a writer, lets `change` hit each of them, and follows the runbook.
async fn comes_back_with_all_rows(mut rig: Rig, change: impl Fn(&Rig, usize)) {
    rig.redundant().await;
    let load = Load::start(&rig).await;
    (0..3).for_each(|at| rig.kill_host(at));
    for at in 0..3 {
        rig.host_gone(at).await;
        change(&rig, at);
        start_agent(&mut rig.cluster.lab, at).unwrap();
    }
    let fault = Instant::now();
    until("three quarantines, and the way back on both screens", async || {
        rig.role().await.instances.iter().all(|row| !row.quarantined.is_empty())
            && ["status", "explain"].iter().all(|verb| {
                let words = said(&rig, &[verb, SERVICE_NAME]);
                words.split_whitespace().collect::<Vec<_>>().join(" ").contains("regent failover")
            })
    })
    .await;

    let begun = said(&rig, &["failover", SERVICE_NAME, "--reason", "the disks are whole", "--yes"]);
    assert!(begun.contains("has started"), "{begun}");
    until("a request", async || !rig.questions().await.is_empty()).await;
    let id = rig.questions().await[0].approval.as_ref().unwrap().id.to_string();
    let screen = said(&rig, &["approvals", "show", SERVICE_NAME]);
    for words in ["end the quarantine", "old disk image", "no bound is known", "--unproven-fence"] {
        assert!(screen.contains(words), "{words:?} is missing in\n{screen}");
    }
    assert!(load.writer.ledger().first_ack(fault).is_none());
    said(
        &rig,
        &["approve", SERVICE_NAME, &id, "--reason", "the originals are off", "--unproven-fence"],
    );
    load.resumed(fault, None).await;
    let primary = rig.redundant().await;
    assert!(said(&rig, &["audit", "list"]).contains("agent.in_doubt"));

    // The next failover needs no operator.
    rig.finished().await;
    let fault = Instant::now();
    rig.kill_host(primary);
    load.resumed(fault, Some(primary)).await;
    rig.heal().await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_comes_back_by_an_approval_after_all_hosts_have_lost_their_state() {
    let rig = Rig::up("lost-state", ReplicationMode::Quorum).await;
    comes_back_with_all_rows(rig, |rig, at| {
        for entry in fs::read_dir(rig.instances()[at].state_dir()).unwrap() {
            let path = entry.unwrap().path();
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_comes_back_by_an_approval_with_its_disks_under_new_volumes() {
    let (mut rig, ground) = Rig::laid_out("new-volumes", ReplicationMode::Quorum).await;
    for one in rig.instances() {
        edit(&one.config_file(), |text| format!("volume_id = \"uid-1\"\n{text}"));
    }
    rig.start(&ground).await;
    comes_back_with_all_rows(rig, |rig, at| {
        edit(&rig.instances()[at].config_file(), |text| text.replace("uid-1", "uid-2"));
    })
    .await;
}

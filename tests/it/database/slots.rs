//! Tests that the primary retains WAL for an absent standby, even across an agent restart, but only
//! while it has enough disk space.

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, start_agent};
use regent_lab::process::ProcessSignal;

use super::alone::end_agent;
use super::cutover::site::{Site, said, well, without_archive};
use super::load::Load;
use super::rig::Rig;
use super::stalled::Disk;
use crate::cluster::{PATIENCE, until};

/// 4 MiB of WAL, at most 40 MiB a second.
pub const WAL: &str =
    "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 4 << 20)), pg_sleep(0.1)";

/// Moves a standby onto a disk of this size, and makes it the primary of `service`. The disk must outlive
/// the lab.
pub async fn lead_from_a_disk(rig: &mut Rig, service: &str, at: usize, size: &str) -> Option<Disk> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("NOT RUN: a file system of its own needs root");
        return None;
    }
    rig.kill_host(at);
    rig.host_gone(at).await;
    let disk = Disk::below(&rig.instances()[at].dir, size);
    rig.cluster.lab = regent_lab::heal(rig.dir()).await.unwrap().0;
    well(&rig.cluster.verb(&["wait", service, "--within", "90s"]));
    let to = rig.name(at).to_string();
    well(&rig.cluster.verb(&["switchover", service, "--to", &to, "--reason", "a test"]));
    well(&rig.cluster.verb(&["wait", service, "--within", "90s"]));
    Some(disk)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_an_absent_standby_goes_before_the_disk_is_full_and_the_standby_heals() {
    let _disk;
    let mut site =
        Site::up("slot-room", ReplicationMode::Quorum, |text, _| without_archive(&text)).await;
    let primary = (site.rig.redundant().await + 1) % 3;
    let (absent, present) = ((primary + 1) % 3, (primary + 2) % 3);
    let Some(disk) = lead_from_a_disk(&mut site.rig, SERVICE_NAME, primary, "400M").await else {
        return;
    };
    _disk = disk;
    let load = Load::start(&site.rig).await;
    let streams = format!(
        "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'regent_{}'",
        site.rig.name(present)
    );
    let (sender, operations) = (site.sql(primary, &streams).await, site.rig.operations().await);
    site.rig.kill_host(absent);
    for round in 0..120 {
        site.sql(primary, if round % 10 == 9 { "CHECKPOINT" } else { WAL }).await;
    }
    let status = |site: &Site| said(&site.rig.cluster.verb(&["status", SERVICE_NAME]));
    let given_up = format!("dropped replication slot regent_{}", site.rig.name(absent));
    until("the condition", async || status(&site).contains(&given_up)).await;
    assert!(
        site.rig.log(primary).contains("or the agent will drop the slot"),
        "a warning came first"
    );
    assert_eq!(site.sql(primary, &streams).await, sender, "the other standby has streamed on");
    assert_eq!(site.rig.operations().await.len(), operations.len());

    assert_eq!(site.rig.heal().await, primary);
    until("the end of the condition", async || !status(&site).contains("slot_fills_disk")).await;
    load.progress(50).await;
    load.all_kept(&site.rig).await;
}

/// A new agent does not know the other instances until a node names them. It must not conclude that they
/// were taken out. A slot that it dropped and made again would keep no WAL, so the test compares positions.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_starts_without_nodes_keeps_the_slot_of_an_absent_standby() {
    let mut rig = Rig::up("slots", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let absent = (primary + 1) % 3;
    let load = Load::start(&rig).await;
    let session = rig.access.connect_host_if_writable(primary, PATIENCE).await.unwrap();
    let slot = format!("regent_{}", rig.name(absent));
    let kept_from = async || -> Option<String> {
        let sql = "SELECT restart_lsn::text FROM pg_replication_slots
            WHERE slot_name::text = $1 AND NOT active";
        session.client().query_opt(sql, &[&slot]).await.unwrap()?.get(0)
    };
    rig.kill_host(absent);
    until("an unused slot that keeps WAL", async || kept_from().await.is_some()).await;
    let before = kept_from().await;

    (1..=3).for_each(|id| rig.cluster.signal(id, ProcessSignal::Freeze));
    end_agent(&rig, primary, ProcessSignal::Kill).await;
    let earlier = rig.log(primary).len();
    start_agent(&mut rig.cluster.lab, primary).unwrap();
    let has_said = |words: &str| rig.log(primary)[earlier..].contains(words);
    until("the new agent's look at its slots", async || has_said("done step=EnsureSlots")).await;
    assert_eq!(kept_from().await, before, "before a node has named the instances");

    (1..=3).for_each(|id| rig.cluster.signal(id, ProcessSignal::Thaw));
    until("a node's answer", async || has_said("connected to a coordinator")).await;
    load.progress(100).await;
    assert_eq!(kept_from().await, before, "after a node has answered");
    rig.heal().await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_the_last_standby_goes_when_that_is_removed() {
    let rig = Rig::up("last-slot", ReplicationMode::Lease).await;
    let primary = rig.redundant().await;
    let (name, session) =
        (rig.name(primary), rig.access.connect_host(primary, PATIENCE).await.unwrap());
    rig.declare(|policy| policy.survive = regent_core::spec::SurvivalTarget::Instance).await;
    for at in (0..3).filter(|at| *at != primary) {
        rig.kill_host(at);
    }
    rig.declare_all(|spec| spec.instances.retain(|one| one.name == name)).await;
    let slots = async || session.client().query("SELECT 1 FROM pg_replication_slots", &[]).await;
    until("no slot", async || slots().await.unwrap().is_empty()).await;
}

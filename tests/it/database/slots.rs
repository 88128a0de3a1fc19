//! The primary keeps WAL for a standby that is away, also through a restart of its agent.

use regent_core::spec::Mode;
use regent_lab::databases::start_agent;
use regent_lab::process::Fault;

use super::alone::end_agent;
use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// A new agent does not know the other instances until a node names them. It must not conclude that they
/// were taken out. A slot that it dropped and made again would keep no WAL, so the test compares positions.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_starts_without_nodes_keeps_the_slot_of_an_absent_standby() {
    let mut rig = Rig::up("slots", Mode::Quorum).await;
    let primary = rig.redundant().await;
    let absent = (primary + 1) % 3;
    let load = Load::start(&rig).await;
    let session = rig.access.writable_host(primary, PATIENCE).await.unwrap();
    let slot = format!("regent_{}", rig.name(absent));
    let kept_from = async || -> Option<String> {
        let sql = "SELECT restart_lsn::text FROM pg_replication_slots
            WHERE slot_name::text = $1 AND NOT active";
        session.client().query_opt(sql, &[&slot]).await.unwrap()?.get(0)
    };
    rig.kill_host(absent);
    until("an unused slot that keeps WAL", async || kept_from().await.is_some()).await;
    let before = kept_from().await;

    (1..=3).for_each(|id| rig.cluster.signal(id, Fault::Freeze));
    end_agent(&rig, primary, Fault::Kill).await;
    let earlier = rig.log(primary).len();
    start_agent(&mut rig.cluster.lab, primary).unwrap();
    let has_said = |words: &str| rig.log(primary)[earlier..].contains(words);
    until("the new agent's look at its slots", async || has_said("done step=EnsureSlots")).await;
    assert_eq!(kept_from().await, before, "before a node has named the instances");

    (1..=3).for_each(|id| rig.cluster.signal(id, Fault::Thaw));
    until("a node's answer", async || has_said("attached to a coordinator")).await;
    load.progress(100).await;
    assert_eq!(kept_from().await, before, "after a node has answered");
    rig.heal().await;
    load.all_kept(&rig).await;
}

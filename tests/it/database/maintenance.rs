//! Tests maintenance on the primary's agent or on the coordinators that lasts longer than a lease.
//! PostgreSQL must keep running in the same epoch.

use std::time::Instant;

use regent_core::spec::{OnCoordinatorLoss, ReplicationMode};
use regent_lab::databases::{SERVICE_NAME, start_agent};
use regent_lab::process::{Process, ProcessSignal};

use super::alone::end_agent;
use super::load::Load;
use super::rig::Rig;
use super::timeouts::ttl;
use crate::cluster::until;

struct Site {
    rig: Rig,
    load: Load,
    primary: usize,
    postmaster: Process,
}

impl Site {
    async fn up(what: &str, mode: ReplicationMode, on_loss: OnCoordinatorLoss) -> Self {
        let rig = Rig::up(what, mode).await;
        rig.declare(|policy| policy.on_coordinator_loss = on_loss).await;
        let primary = rig.redundant().await;
        let (postmaster, load) = (rig.postmaster(primary).await, Load::start(&rig).await);
        Self { rig, load, primary, postmaster }
    }

    fn kill_coordinators(&self) {
        (1..=3).for_each(|node| self.rig.cluster.signal(node, ProcessSignal::Kill));
    }

    /// Waits for a commit that follows the end of every right that the primary has now.
    async fn outlives_its_lease(&self) {
        self.load.resumed(Instant::now() + ttl() + ttl() / 5, None).await;
        assert!(self.postmaster.is_alive(), "{}", self.rig.log(self.primary));
    }

    fn start_agent(&mut self) {
        start_agent(&mut self.rig.cluster.lab, self.primary).unwrap();
    }

    async fn was_never_interrupted(mut self) {
        assert_eq!(self.rig.heal().await, self.primary);
        until("the primary's lease", async || self.rig.role().await.holder_live).await;
        assert!(self.postmaster.is_alive() && self.rig.operations().await.is_empty());
        self.load.all_kept(&self.rig).await;
    }
}

async fn a_pause_outlasts_agent_and_coordinators(what: &str, mode: ReplicationMode) {
    let mut site = Site::up(what, mode, OnCoordinatorLoss::Stop).await;
    // The lease keeps its longer ttl, and the next agent must ask for that one.
    site.rig.declare(|policy| policy.ttl_ms -= 200).await;
    let paused = site.rig.cluster.json(&["pause", SERVICE_NAME, "--reason", "maintenance"]);
    assert_eq!(paused["fencer_disarmed"], true);
    end_agent(&site.rig, site.primary, ProcessSignal::Kill).await;
    until("the expiry of the lease", async || !site.rig.role().await.lapsed.is_empty()).await;
    site.kill_coordinators();
    site.start_agent();
    site.outlives_its_lease().await;

    site.rig.heal().await;
    site.rig.cluster.json(&["resume", SERVICE_NAME, "--reason", "done"]);
    until("a renewal without the pause", async || {
        let explained = site.rig.cluster.client("operator").explain(&Rig::service()).await;
        explained.unwrap().said.and_then(|said| said.report).is_some_and(|it| it.pause == 0)
    })
    .await;
    site.was_never_interrupted().await;
}

async fn a_hold_outlasts_a_restart(mut site: Site) {
    site.kill_coordinators();
    site.outlives_its_lease().await;
    end_agent(&site.rig, site.primary, ProcessSignal::Kill).await;
    site.start_agent();
    site.outlives_its_lease().await;
    site.was_never_interrupted().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_primary_outlives_its_agent_and_the_coordinators() {
    a_pause_outlasts_agent_and_coordinators("pause", ReplicationMode::Quorum).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_a_resume_does_not_restart_a_primary_whose_lease_has_expired() {
    a_pause_outlasts_agent_and_coordinators("pause-lease", ReplicationMode::Lease).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_agent_has_a_grace_period_and_a_hold_survives_its_restart() {
    let mut site = Site::up("grace", ReplicationMode::Quorum, OnCoordinatorLoss::Hold).await;
    end_agent(&site.rig, site.primary, ProcessSignal::Terminate).await;
    site.outlives_its_lease().await;
    site.start_agent();
    site.rig.redundant().await;
    a_hold_outlasts_a_restart(site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_a_hold_survives_a_restart_of_the_agent() {
    let site = Site::up("restart-lease", ReplicationMode::Lease, OnCoordinatorLoss::Hold).await;
    until("a renewal that names the hold", async || {
        let explained = site.rig.cluster.client("operator").explain(&Rig::service()).await;
        explained.unwrap().said.and_then(|said| said.report).is_some_and(|it| it.hold.is_some())
    })
    .await;
    a_hold_outlasts_a_restart(site).await;
}

//! Tests settings changes that weaken synchronous commit (docs/postgres-replication.md). Regent
//! must report each change, and revert it if Regent manages that setting.

use std::process::Command;
use std::time::Instant;

use regent_core::spec::{OnLoweredSyncSettings, Policy, ReplicationMode};
use regent_lab::databases::SERVICE_NAME;
use regent_lab::writer::access::Session;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

fn explained(rig: &Rig) -> String {
    let out = rig.cluster.verb(&["explain", SERVICE_NAME]);
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// Hole 2, made permanent by a role's own default.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_with_lowered_synchronous_commit_is_reported_until_it_is_reset() {
    let rig = Rig::up("lowered", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let load = Load::start(&rig).await;
    let session = rig.access.connect_host_if_writable(primary, PATIENCE).await.unwrap();
    let role = session.client().query_one("SELECT quote_ident(current_user)", &[]).await.unwrap();
    let role: String = role.get(0);
    let lower = format!("ALTER ROLE {role} SET synchronous_commit = local");
    session.batch_execute(&lower, PATIENCE).await.unwrap();
    until("the word of it", async || {
        let reported = explained(&rig);
        reported.contains("SyncSetTampered") && reported.contains("synchronous_commit = local")
    })
    .await;
    let reset = format!("ALTER ROLE {role} RESET synchronous_commit");
    session.batch_execute(&reset, PATIENCE).await.unwrap();
    until("the end of it", async || {
        let seen = rig.cluster.json(&["explain", SERVICE_NAME])["instances"].to_string();
        seen.contains("tampered") && !seen.contains("synchronous_commit")
    })
    .await;
    assert_eq!(rig.redundant().await, primary);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

/// A session lowers its own setting, which PostgreSQL shows to no other session. And what a strict
/// policy does then.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_lowers_synchronous_commit_is_reported_and_a_strict_policy_blocks_it() {
    let mut rig = Rig::up("strict-sync", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let lowered = async || {
        let session = rig.access.connect_host_if_writable(old, PATIENCE).await.unwrap();
        session.batch_execute("SET synchronous_commit = off", PATIENCE).await.unwrap();
        // Under the strict policy the agent may have ended the session already.
        let _ = session.batch_execute("SELECT 1", PATIENCE).await;
        session
    };
    let ends = async |session: &Session| {
        until("the end of the session", async || {
            session.batch_execute("SELECT 1", PATIENCE).await.is_err()
        })
        .await;
    };
    let quiet = async || {
        until("nothing more to be told", async || {
            let seen = rig.cluster.json(&["explain", SERVICE_NAME])["instances"].to_string();
            seen.contains("tampered") && !seen.contains("synchronous_")
        })
        .await;
    };
    let session = lowered().await;
    until("the word of it", async || {
        let reported = explained(&rig);
        reported.contains("SyncSetTampered")
            && reported.contains("synchronous_commit is off in session")
    })
    .await;
    session.batch_execute("RESET synchronous_commit", PATIENCE).await.unwrap();
    quiet().await;
    session.batch_execute("SET synchronous_commit = local", PATIENCE).await.unwrap();

    let is = |what| move |policy: &mut Policy| policy.on_lowered_sync = what;
    rig.declare(is(OnLoweredSyncSettings::Strict)).await;
    ends(&session).await;
    ends(&lowered().await).await;
    assert!(rig.log(old).contains("lowers synchronous_commit; terminated the session"));
    quiet().await;
    load.progress(100).await;

    // A role's own default: its sessions are ended, and it is not let in until the policy says less.
    let session = rig.access.connect_host_if_writable(old, PATIENCE).await.unwrap();
    let role = session.client().query_one("SELECT quote_ident(current_user)", &[]).await.unwrap();
    let role: String = role.get(0);
    let lower = format!("ALTER ROLE {role} SET synchronous_commit = local");
    session.batch_execute(&lower, PATIENCE).await.unwrap();
    ends(&session).await;
    until("the role to be refused", async || {
        let said = rig.access.connect_host(old, PATIENCE).await.err().map(|why| why.to_string());
        said.is_some_and(|why| why.contains("pg_hba.conf rejects"))
    })
    .await;
    until("the word of it", async || explained(&rig).contains("(refused)")).await;
    rig.declare(is(OnLoweredSyncSettings::Report)).await;
    let mut session = None;
    until("the role to be let in", async || {
        session = rig.access.connect_host_if_writable(old, PATIENCE).await.ok();
        session.is_some()
    })
    .await;
    let reset = format!("ALTER ROLE {role} RESET synchronous_commit");
    session.unwrap().batch_execute(&reset, PATIENCE).await.unwrap();
    // Sessions that began before the reset still have the lowered setting.
    rig.declare(is(OnLoweredSyncSettings::Strict)).await;
    quiet().await;

    // The names of the sync set are changed: no client is let in until they are restored.
    change_names_until_noticed(&rig, old).await;
    until("clients to be shut out", async || rig.log(old).contains("step=Close")).await;
    load.resumed(Instant::now(), None).await;
    quiet().await;
    assert_eq!(rig.redundant().await, old);
    load.progress(100).await;

    let fault = Instant::now();
    rig.kill_host(old);
    let first = load.resumed(fault, Some(old)).await;
    assert_eq!(rig.heal().await, first.host);
    load.all_kept(&rig).await;
}

/// Changes the names as `ALTER SYSTEM` does, until the agent reports the change. Any write of the agent's
/// settings also removes the line, and the agent reports no change that is over within half a second.
async fn change_names_until_noticed(rig: &Rig, at: usize) {
    let auto = rig.instances()[at].data_dir().join("postgresql.auto.conf");
    let postmaster = rig.postmaster(at).await.pid.to_string();
    until("the agent to notice the names", async || {
        // The agent logs the change before it removes the line, so the file is read first.
        let text = std::fs::read_to_string(&auto).unwrap_or_default();
        let is_noticed = rig.log(at).contains("restoring Regent's value");
        if !is_noticed && !text.contains("synchronous_standby_names") {
            std::fs::write(&auto, format!("{text}synchronous_standby_names = ''\n")).unwrap();
            assert!(Command::new("kill").args(["-HUP", &postmaster]).status().unwrap().success());
        }
        is_noticed
    })
    .await;
}

/// Hole 5: the names themselves, as `ALTER SYSTEM` leaves them.
#[tokio::test(flavor = "multi_thread")]
async fn names_changed_by_hand_are_put_back_and_no_promised_row_is_lost_afterwards() {
    let mut rig = Rig::up("names", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let auto = rig.instances()[old].data_dir().join("postgresql.auto.conf");
    change_names_until_noticed(&rig, old).await;
    until("the file to be clean", async || {
        !std::fs::read_to_string(&auto).unwrap().contains("synchronous_standby_names")
    })
    .await;
    assert_eq!(rig.redundant().await, old);
    load.progress(100).await;

    let fault = Instant::now();
    rig.kill_host(old);
    let first = load.resumed(fault, Some(old)).await;
    assert_eq!(rig.heal().await, first.host);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_lowers_the_commits_of_all_sessions_is_removed() {
    let rig = Rig::up("lowered-all", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    rig.resting().await;
    let auto = rig.instances()[primary].data_dir().join("postgresql.auto.conf");
    let text = std::fs::read_to_string(&auto).unwrap_or_default();
    std::fs::write(&auto, format!("{text}\nsynchronous_commit = 'off'\n")).unwrap();
    let postmaster = rig.postmaster(primary).await.pid.to_string();
    assert!(Command::new("kill").args(["-HUP", &postmaster]).status().unwrap().success());
    let is_removed =
        async || !std::fs::read_to_string(&auto).unwrap().contains("\nsynchronous_commit");
    until("the file to be clean", is_removed).await;
    let session = rig.access.connect_host(primary, PATIENCE).await.unwrap();
    let shown = async || session.client().query_one("SHOW synchronous_commit", &[]).await.unwrap();
    until("the setting in force", async || shown().await.get::<_, &str>(0) == "on").await;
}

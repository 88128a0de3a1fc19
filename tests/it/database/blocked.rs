//! Tests a primary that is alive while its commits or its agent are blocked. It must remain the
//! primary, and every status output must show the cause.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::http::get;
use regent_lab::databases::{SERVICE_NAME, signal_host, start_agent};
use regent_lab::process::ProcessSignal;
use regent_lab::writer::DatabaseAccess;

use super::alone::end_agent;
use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// The login of the agent itself. Its role owns the row that the agent commits to, and may change
/// its own password.
pub fn agent(rig: &Rig, at: usize) -> DatabaseAccess {
    let passfile = std::fs::read_to_string(rig.instances()[at].passfile()).unwrap();
    let line = passfile.lines().find_map(|line| line.strip_prefix("*:*:*:regent_agent:"));
    let (user, dbname) = ("regent_agent".to_owned(), "postgres".to_owned());
    DatabaseAccess { user, dbname, password: line.unwrap().to_owned(), ..rig.access.clone() }
}

/// Waits until all four places say that this condition holds, in these words, or that none does.
async fn reported(rig: &Rig, at: usize, condition: Option<(&str, &str)>) {
    let verb = |args: &[&str]| String::from_utf8_lossy(&rig.cluster.verb(args).stdout).into_owned();
    let page = async |path| get(&rig.instances()[at].http, path, PATIENCE).await.unwrap();
    until(&format!("the word of {condition:?}"), async || {
        let primary = page("/primary").await;
        assert_eq!(primary.code, 200, "a balancer would cut its sessions: {}", primary.body);
        let texts = [verb(&["explain", SERVICE_NAME]), verb(&["status"]), primary.body];
        let metrics = page("/metrics").await.body;
        let labels = format!("service=\"{SERVICE_NAME}\",member=\"{}\"", rig.instances()[at].id);
        assert!(metrics.contains(&labels), "{metrics}");
        match condition {
            Some((kind, words)) => {
                let flag = format!("regent_agent_condition_flag{{condition=\"{kind}\"}} 1");
                let named = texts.iter().all(|text| text.contains(kind) && text.contains(words));
                named && metrics.contains(&flag)
            }
            None => !texts.iter().any(|text| {
                ["commits_wait", "login_refused"].iter().any(|kind| text.contains(kind))
            }),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_lives_stays_and_all_name_what_keeps_its_commits_or_its_agent_waiting() {
    let mut rig = Rig::up("blocked", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let before = rig.operations().await.len();
    let load = Load::start(&rig).await;
    let begun = Instant::now();
    let own = agent(&rig, primary);
    let session = own.connect_host(primary, PATIENCE).await.unwrap();

    // A session locks the table that the agent writes to; clients write on.
    session.batch_execute("BEGIN; LOCK TABLE regent.canary", PATIENCE).await.unwrap();
    reported(&rig, primary, Some(("commits_wait", "lock"))).await;
    session.batch_execute("ROLLBACK", PATIENCE).await.unwrap();
    reported(&rig, primary, None).await;

    // The password is changed, on all instances at once.
    let set = |word: &str| format!("ALTER ROLE regent_agent PASSWORD '{word}'");
    session.batch_execute(&set("another"), PATIENCE).await.unwrap();
    reported(&rig, primary, Some(("login_refused", "28P01"))).await;
    load.progress(500).await;
    // A new start of the agent finds no session; clients come and go all the same.
    end_agent(&rig, primary, ProcessSignal::Terminate).await;
    start_agent(&mut rig.cluster.lab, primary).unwrap();
    let page = rig.instances()[primary].http.clone();
    let is_named = async || get(&page, "/primary", PATIENCE).await.is_some_and(|it| it.code == 200);
    until("the new start of the agent", is_named).await;
    reported(&rig, primary, Some(("login_refused", "28P01"))).await;
    rig.access
        .connect_host(primary, PATIENCE)
        .await
        .unwrap()
        .batch_execute("SELECT 1", PATIENCE)
        .await
        .unwrap();
    session.batch_execute(&set(&own.password), PATIENCE).await.unwrap();
    reported(&rig, primary, None).await;
    let gap = load.writer.ledger().longest_gap(begun, Instant::now()).length();
    assert!(gap < Duration::from_secs(1), "{gap:?}");

    // No standby is left that could acknowledge.
    let standbys = (0..rig.instances().len()).filter(|at| *at != primary);
    let standbys: Vec<_> = standbys.map(|at| &rig.instances()[at]).collect();
    for one in &standbys {
        signal_host(&rig.cluster.lab, one, ProcessSignal::Freeze).unwrap();
    }
    reported(&rig, primary, Some(("commits_wait", "commits wait for standbys (pg"))).await;
    for one in &standbys {
        signal_host(&rig.cluster.lab, one, ProcessSignal::Thaw).unwrap();
    }
    reported(&rig, primary, None).await;
    load.progress(100).await;
    assert_eq!(rig.redundant().await, primary);
    assert_eq!(rig.operations().await.len(), before, "no role change");
    load.all_kept(&rig).await;
}

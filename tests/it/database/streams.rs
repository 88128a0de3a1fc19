//! Tests the replication stream identity rule (D18): a WAL receiver that is not an instance of the
//! service must not acknowledge commits.

use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use tokio::process::{Child, Command};

use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// `pg_receivewal` at the primary, with Regent's own role.
fn receiver(rig: &Rig, primary: usize, name: &str, more: &[&str]) -> Child {
    let (one, dir) = (&rig.instances()[primary], rig.dir().join(name));
    std::fs::create_dir(&dir).unwrap();
    let server = format!(
        "host={} port={} user=regent_replication passfile={} application_name={name}",
        one.host,
        one.port,
        one.passfile().display()
    );
    let bin_dir = &rig.cluster.lab.databases.as_ref().unwrap().bin_dir;
    let mut command = Command::new(bin_dir.join("pg_receivewal"));
    command.args(["--synchronous", "--no-loop", "-d", &server, "-D"]).arg(dir).args(more);
    command.kill_on_drop(true).spawn().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_with_the_name_or_the_slot_of_a_standby_acknowledges_nothing_and_is_ended() {
    let rig = Rig::up("foreign", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let session = rig.access.connect_host_if_writable(primary, PATIENCE).await.unwrap();
    let standbys = [1, 2].map(|more| (primary + more) % 3);
    let [first, second] = standbys.map(|at| rig.name(at).to_string());
    let names = async || rig.access.replication_status(primary, PATIENCE).await.unwrap();
    until("names with tags", async || names().await.1.matches(':').count() == 2).await;
    standbys.iter().for_each(|at| rig.kill_host(*at));
    until("the end of their streams", async || names().await.0 == 0).await;

    // PostgreSQL compares names without regard to case.
    let mut twin = receiver(&rig, primary, &first.to_uppercase(), &[]);
    let mut thief = receiver(&rig, primary, "backup", &["--slot", &format!("regent_{second}")]);
    until("their streams", async || names().await.0 == 2).await;
    let commit = session.batch_execute("CREATE TABLE alone (n int)", Duration::from_secs(2)).await;
    assert!(commit.is_err(), "a commit has returned without a standby");
    until("their end", async || {
        [&mut twin, &mut thief].iter_mut().all(|it| it.try_wait().unwrap().is_some())
    })
    .await;
    until("the condition", async || {
        rig.cluster.json(&["explain", SERVICE_NAME])["instances"]
            .to_string()
            .contains("foreign_stream")
    })
    .await;
}

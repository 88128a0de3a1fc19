//! Tests two things that happen to an instance in a Kubernetes pod: initialization runs before
//! every start, and a volume may be restored from a snapshot.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::start_agent;

use super::rig::Rig;
use crate::cluster::{PATIENCE, REGENT, until};
use crate::own::edit;

/// What `agent init --if-new` prints, after `true` or `false` for its success.
async fn init(rig: &Rig, at: usize, user: &str) -> String {
    let databases = rig.cluster.lab.databases.as_ref().unwrap();
    let password = rig.dir().join("given-password");
    fs::write(&password, &databases.password).unwrap();
    let mut command = tokio::process::Command::new(REGENT);
    command.args(["agent", "init", "--if-new", "--config"]).arg(rig.instances()[at].config_file());
    command.args(["--app-user", user, "--app-database", &databases.dbname]);
    command.arg("--app-password-file").arg(password).kill_on_drop(true);
    let out = tokio::time::timeout(4 * PATIENCE, command.output()).await.unwrap().unwrap();
    format!(
        "{} {}",
        out.status.success(),
        String::from_utf8_lossy(&[out.stdout, out.stderr].concat())
    )
}

#[track_caller]
fn says(said: &str, is_success: bool, words: &str) {
    assert!(said.starts_with(&is_success.to_string()) && said.contains(words), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_gets_one_database_and_a_copy_of_a_volume_never_serves_it() {
    let (mut rig, _) = Rig::laid_out("pod", ReplicationMode::Quorum).await;
    let (all, given) = (rig.instances().to_vec(), rig.dir().join("given-passfile"));
    let user = rig.cluster.lab.databases.as_ref().unwrap().user.clone();
    fs::write(&given, "*:*:*:*:given\n").unwrap();
    for one in &all {
        let table = format!("[postgres]\npassfile_source = {given:?}");
        edit(&one.config_file(), |text| {
            format!("volume_id = \"uid-1\"\n{}", text.replace("[postgres]", &table))
        });
    }
    for at in [1, 2] {
        says(&init(&rig, at, &user).await, true, "another instance is listed first");
        start_agent(&mut rig.cluster.lab, at).unwrap();
    }
    // This user exists, so the init stops half-way.
    says(&init(&rig, 0, "postgres").await, false, "already exists");
    says(&init(&rig, 0, &user).await, true, "an earlier initialization was interrupted");
    says(&init(&rig, 0, &user).await, true, "the data directory is not empty");
    fs::set_permissions(all[0].data_dir(), fs::Permissions::from_mode(0o2770)).unwrap();
    start_agent(&mut rig.cluster.lab, 0).unwrap();
    assert_eq!(rig.redundant().await, 0);
    rig.access.connect_host_if_writable(0, PATIENCE).await.unwrap();

    // The boot counter of this copy is the recorded one.
    rig.kill_host(2);
    rig.host_gone(2).await;
    let server_log = || fs::read(all[2].data_dir().with_extension("log")).unwrap();
    let before = server_log();
    edit(&all[2].config_file(), |text| text.replace("uid-1", "uid-2"));
    start_agent(&mut rig.cluster.lab, 2).unwrap();
    until("the quarantine", async || {
        let rows = rig.role().await.instances;
        rows.iter().any(|row| row.instance == all[2].id && !row.quarantined.is_empty())
    })
    .await;
    assert!(server_log() == before, "PostgreSQL has started on the copy");

    rig.kill_host(0);
    rig.host_gone(0).await;
    for lost in [all[0].data_dir(), all[0].state_dir()] {
        fs::remove_dir_all(lost).unwrap();
    }
    says(&init(&rig, 0, &user).await, true, "the service has already had a primary");
    assert!(!all[0].data_dir().exists());
}

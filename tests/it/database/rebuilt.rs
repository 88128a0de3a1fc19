//! Tests that a standby with an unusable data directory is automatically cloned again.

use std::os::unix::fs::PermissionsExt;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// What an agent says when it has a new copy.
const COPIED: &str = "the clone is complete";

/// These cases judge no time, and each ends with a whole service. So they share one lab.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_comes_back_from_each_kind_of_damage() {
    let mut rig = Rig::up("rebuilt", ReplicationMode::Quorum).await;
    a_directory_that_was_left_half_rewound_is_copied_anew(&rig).await;
    a_standby_that_ends_at_each_start_says_why_until_it_starts_again(&rig).await;
    a_standby_with_a_wrong_mode_says_so_and_goes_on_without_a_clone_once_it_is_corrected(&mut rig)
        .await;
    a_standby_whose_wal_is_gone_from_the_primary_is_copied_anew(&mut rig).await;
}

async fn a_directory_that_was_left_half_rewound_is_copied_anew(rig: &Rig) {
    let primary = rig.redundant().await;
    let load = Load::start(rig).await;
    let standby = (primary + 1) % 3;
    let copies = rig.log(standby).matches(COPIED).count();
    // An interrupted rewind leaves this mark. The agent has not noticed it yet.
    let engine = rig.instances()[standby].state_dir().join("engine");
    std::fs::create_dir_all(&engine).unwrap();
    let mark = engine.join("regent.incomplete");
    std::fs::write(&mark, "rewind\n").unwrap();
    rig.kill_postmaster(standby).await;

    until("a new copy", async || rig.log(standby).matches(COPIED).count() > copies).await;
    assert_eq!(rig.redundant().await, primary);
    assert!(!mark.exists(), "the mark of the old directory is still there");
    load.progress(100).await;
    load.all_kept(rig).await;
}

async fn a_standby_whose_wal_is_gone_from_the_primary_is_copied_anew(rig: &mut Rig) {
    let primary = rig.redundant().await;
    let load = Load::start(rig).await;
    let standby = (primary + 1) % 3;
    let copies = rig.log(standby).matches(COPIED).count();
    rig.kill_host(standby);
    rig.host_gone(standby).await;

    // More WAL than two segments hold; then what is before the newest is removed.
    let session = rig.access.connect_host_if_writable(primary, PATIENCE).await.unwrap();
    let fill = "CREATE TABLE fill AS SELECT repeat(n::text, 100) FROM generate_series(1, 100000) n";
    session.batch_execute(fill, PATIENCE).await.unwrap();
    let newest = session.client().query_one("SELECT pg_walfile_name(pg_current_wal_lsn())", &[]);
    let newest: String = newest.await.unwrap().get(0);
    let wal = rig.instances()[primary].data_dir().join("pg_wal");
    let mut removed = 0;
    for entry in std::fs::read_dir(&wal).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        if name.len() == newest.len() && name < newest {
            std::fs::remove_file(entry.path()).unwrap();
            removed += 1;
        }
    }
    assert!(removed > 0, "nothing was gone");
    load.progress(100).await;

    assert_eq!(rig.heal().await, primary);
    let log = rig.log(standby);
    assert!(
        log.contains("no longer has the WAL starting at") && log.matches(COPIED).count() > copies
    );
    load.progress(100).await;
    load.all_kept(rig).await;
}

async fn a_standby_that_ends_at_each_start_says_why_until_it_starts_again(rig: &Rig) {
    let primary = rig.redundant().await;
    let standby = (primary + 1) % 3;
    let label = rig.instances()[standby].data_dir().join("backup_label");
    std::fs::write(&label, "damaged\n").unwrap();
    rig.kill_postmaster(standby).await;

    let explained = || {
        let out = rig.cluster.verb(&["explain", SERVICE_NAME]);
        String::from_utf8_lossy(&out.stdout).into_owned()
    };
    let said = "PostgreSQL exits every time it is started (invalid data in file \"backup_label\")";
    until("the reason", async || explained().contains(said)).await;
    std::fs::remove_file(&label).unwrap();
    assert_eq!(rig.redundant().await, primary);
    until("the end of the condition", async || !explained().contains(said)).await;
}

async fn a_standby_with_a_wrong_mode_says_so_and_goes_on_without_a_clone_once_it_is_corrected(
    rig: &mut Rig,
) {
    let primary = rig.redundant().await;
    let standby = (primary + 1) % 3;
    let (copies, dir) =
        (rig.log(standby).matches(COPIED).count(), rig.instances()[standby].data_dir());
    let set_mode = |mode| std::fs::set_permissions(&dir, PermissionsExt::from_mode(mode)).unwrap();
    rig.kill_host(standby);
    rig.host_gone(standby).await;
    set_mode(0o755);
    regent_lab::databases::start_agent(&mut rig.cluster.lab, standby).unwrap();
    until("the reason", async || {
        let reported = rig.cluster.json(&["explain", SERVICE_NAME])["instances"].to_string();
        reported.contains("refusing to replace the data directory")
            && reported.contains("has mode 755")
    })
    .await;
    set_mode(0o700);
    assert_eq!(rig.redundant().await, primary);
    assert_eq!(rig.log(standby).matches(COPIED).count(), copies);
}

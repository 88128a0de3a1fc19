//! Tests restores and upgrades of data directories that are mount points. Needs root.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;

use super::site::{Site, give, programs, well, without_archive};
use super::upgrades::upgrade;
use crate::cluster::until;
use crate::database::cut::can_cut;

#[derive(Default)]
struct Mounts(Mutex<Vec<PathBuf>>);

impl Drop for Mounts {
    fn drop(&mut self) {
        self.0
            .lock()
            .unwrap()
            .iter()
            .for_each(|dir| _ = Command::new("umount").arg("-l").arg(dir).status());
    }
}

fn kept(site: &Site) -> usize {
    let inside = |one: &regent_lab::databases::LabInstance| {
        fs::read_dir(one.data_dir().join("regent.cutovers/pgsql_tmp"))
    };
    site.rig.instances().iter().flat_map(inside).flatten().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_point_is_restored_and_upgraded_and_keeps_its_way_back_through_a_rewind_and_a_clone()
 {
    let Some(new) = programs("18").filter(|_| can_cut()) else { return };
    let (mounts, more) = (Mounts::default(), format!("[postgres]\nother_bin_dirs = [{new:?}]\n"));
    let mut site = Site::up("mounts", ReplicationMode::Quorum, |text, home| {
        let dir = home.join("data");
        fs::create_dir(&dir).unwrap();
        well(
            &Command::new("mount")
                .args(["-t", "tmpfs", "-o", "mode=700", "data"])
                .arg(&dir)
                .output()
                .unwrap(),
        );
        give(&dir, home);
        // `mkfs` makes this directory, and `initdb` refuses it.
        fs::DirBuilder::new().mode(0o700).create(dir.join("lost+found")).unwrap();
        mounts.0.lock().unwrap().push(dir);
        let wal = format!("wal_dir = {:?}\n", home.join("wal"));
        text.replace(
            "[postgres]\n",
            &(more.clone() + if home.ends_with("pg1") { "" } else { &wal }),
        )
    })
    .await;
    let (_mounts, primary) = (mounts, site.rig.redundant().await);
    let rows =
        async |site: &Site| site.sql(site.rig.redundant().await, "SELECT count(*) FROM t").await;
    site.sql(
        primary,
        "CREATE TABLE t AS SELECT generate_series(1, 9) n; ALTER TABLE t ADD PRIMARY KEY (n)",
    )
    .await;
    well(&site.backup(primary, &[]));
    site.sql(primary, "SELECT pg_sleep(2)").await;
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM t WHERE n > 2").await;
    well(&site.database("restore", &format!("--to {moment} --yes --reason mistake")));
    assert_eq!((rows(&site).await.as_str(), kept(&site)), ("9", 3));

    // The primary gets WAL that no standby has.
    let others = [1, 2].map(|it| (primary + it) % 3);
    until("a covered set of two", async || {
        let role = site.rig.role().await;
        role.covered && role.set.unwrap().members.len() == 2
    })
    .await;
    others.iter().for_each(|it| site.rig.kill_host(*it));
    site.sql(primary, "SELECT pg_sleep(0.2); SET synchronous_commit = local; CREATE TABLE lost ()")
        .await;
    site.rig.kill_host(primary);
    for other in others {
        site.rig.host_gone(other).await;
        regent_lab::databases::start_agent(&mut site.rig.cluster.lab, other).unwrap();
    }
    until("another primary", async || {
        site.rig.role().await.holder != site.rig.name(primary).as_str()
    })
    .await;
    site.rig.heal().await;
    assert!(site.rig.log(primary).contains("rewound this instance"));
    well(&site.backup(site.rig.redundant().await, &[]));
    let listed =
        fs::read_to_string(site.store().join("repo/backup/orders/latest/backup.manifest")).unwrap();
    assert!(!listed.contains("data.before-"), "the backup has the kept data");
    well(&site.rig.cluster.verb(&[
        "reinit",
        SERVICE_NAME,
        site.rig.name(primary).as_str(),
        "--yes",
        "--reason",
        "test",
    ]));
    well(&site.database("back", "--yes --reason undo"));
    assert_eq!(rows(&site).await, "2");
    well(&site.database("discard", "--yes --reason room"));
    assert_eq!(kept(&site), 0);

    for at in 0..3 {
        let one = site.rig.instances()[at].clone();
        fs::write(
            one.config_file(),
            without_archive(&fs::read_to_string(one.config_file()).unwrap()),
        )
        .unwrap();
        assert!(signal_agent(&one, ProcessSignal::Kill).unwrap());
        until("the agent's end", async || !signal_agent(&one, ProcessSignal::Kill).unwrap()).await;
        site.rig.heal().await;
    }
    upgrade(&site, "--to 18 --way physical").await;
    assert_eq!(site.versions().await, ["18"; 3]);
    assert_eq!(site.cutover()["notes"].to_string().matches("through hard links").count(), 2);
    assert_eq!((rows(&site).await.as_str(), kept(&site)), ("2", 3));
}

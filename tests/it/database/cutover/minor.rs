//! Tests a minor PostgreSQL upgrade as a package manager performs it, by replacing the program
//! files of running servers.

use std::fs;
use std::path::Path;
use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::site::{Site, programs, well};
use crate::database::dba::{explained, verb};
use crate::database::load::Load;

/// conda-forge keeps its old builds, and Debian does not.
const OLD: &str = "17.2";
const NEW: &str = "17.10";

/// Copies the installation whose programs are in `bin`.
fn copy(bin: &str, to: &Path) {
    fs::create_dir(to).unwrap();
    let parts = ["bin", "lib", "share"].map(|it| Path::new(bin).with_file_name(it));
    well(&Command::new("cp").arg("-a").args(parts).arg(to).output().unwrap());
}

/// Replaces each file by a rename, as dpkg does.
fn unpack(bin: &str, over: &Path) {
    let unpacked = over.with_extension("new");
    copy(bin, &unpacked);
    for part in ["lib", "bin"] {
        for entry in fs::read_dir(unpacked.join(part)).unwrap().flatten() {
            if !entry.file_type().unwrap().is_dir() {
                fs::rename(entry.path(), over.join(part).join(entry.file_name())).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_servers_load_no_new_library_and_a_rolling_restart_ends_the_upgrade() {
    let (Some(old), Some(new)) = (programs(OLD), programs(NEW)) else { return };
    let own_programs = |text: String, dir: &Path| {
        let home = dir.with_file_name("programs");
        if !home.exists() {
            copy(&old, &home);
        }
        let line = text.lines().find(|line| line.starts_with("bin_dir")).unwrap();
        text.replace(line, &format!("bin_dir = {:?}", home.join("bin")))
    };
    let site = Site::up("minor", ReplicationMode::Quorum, own_programs).await;
    let (rig, load) = (&site.rig, Load::start(&site.rig).await);
    let (home, first) = (rig.instances()[0].dir.with_file_name("programs"), rig.redundant().await);
    unpack(&new, &home);
    explained(rig, &[&format!("server_version is {OLD} now, and will be {NEW} after a restart")])
        .await;

    // A role change needs new logins and new streams. It restarts only the old primary.
    verb(rig, "switchover", &[]);
    rig.redundant().await;
    load.progress(50).await;
    for at in (0..3).filter(|at| *at != first) {
        assert_eq!(site.sql(at, "SHOW server_version").await, OLD);
        // Whether a new library would load depends on the two versions. So the test allows none.
        for process in rig.postgres(at) {
            let maps =
                fs::read_to_string(format!("/proc/{}/maps", process.pid)).unwrap_or_default();
            let is_new = |it: &&str| it.contains(home.to_str().unwrap()) && it.ends_with(".so");
            assert_eq!(maps.lines().find(is_new), None);
        }
    }

    well(&rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "minor upgrade"]));
    for at in 0..3 {
        assert_eq!(site.sql(at, "SHOW server_version").await, NEW);
    }
    load.progress(50).await;
    load.all_kept(rig).await;
    assert_eq!(rig.operations().await.len(), 2, "the restart needs one switchover");
}

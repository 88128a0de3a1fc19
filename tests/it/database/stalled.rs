//! Tests a stall of the disk that holds all the primary's files, including the agent state file.
//! The disk is a separate file system, frozen as for a snapshot. A process that writes to it blocks
//! in the kernel, where no signal can kill it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;

fn run(program: &str, args: &[&str]) {
    let out = Command::new(program).args(args).output().unwrap();
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{program} {args:?}: {said}");
}

/// A file system of its own in the place of a directory.
pub struct Disk {
    at: PathBuf,
    image: PathBuf,
    /// Thaws the disk even if the test is killed or hangs. Otherwise the processes that wait for
    /// the disk could not be ended.
    rescue: Option<Child>,
}

impl Disk {
    /// Moves the content of `at` onto a new disk; no process may use `at` meanwhile.
    pub fn below(at: &Path, size: &str) -> Self {
        let image = at.with_extension("image");
        let (place, file) = (at.to_str().unwrap(), image.to_str().unwrap());
        run("truncate", &["-s", size, file]);
        run("mkfs.ext4", &["-q", "-F", file]);
        let aside = at.with_extension("aside");
        std::fs::rename(at, &aside).unwrap();
        std::fs::create_dir(at).unwrap();
        run("mount", &["-o", "loop", file, place]);
        let disk = Self { at: at.to_owned(), image, rescue: None };
        run("cp", &["-a", &format!("{}/.", aside.to_str().unwrap()), place]);
        std::fs::remove_dir_all(&aside).unwrap();
        disk
    }

    fn freeze(&mut self) {
        let place = self.at.to_str().unwrap();
        let thaw = format!("timeout 20 cat; fsfreeze -u '{place}'");
        let rescue = Command::new("sh").args(["-c", &thaw]).stdin(Stdio::piped()).spawn();
        self.rescue = Some(rescue.unwrap());
        run("fsfreeze", &["-f", place]);
    }

    /// The end of its input makes the rescuer thaw, as the end of this test would.
    fn thaw(&mut self) {
        if let Some(mut rescue) = self.rescue.take() {
            drop(rescue.stdin.take());
            rescue.wait().unwrap();
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        let _ = Command::new("umount").arg("-l").arg(&self.at).status();
        // What the lab could not remove while this was in its place.
        let _ = std::fs::remove_file(&self.image);
        let _ = std::fs::remove_dir_all(self.at.ancestors().nth(2).unwrap_or(&self.at));
    }
}

/// A short stall, then a long one, under writers.
async fn stall(what: &str, mode: ReplicationMode) {
    if !rustix::process::geteuid().is_root() {
        eprintln!("NOT RUN: a file system that can be frozen needs root");
        return;
    }
    let rig = Rig::up(what, mode).await;
    let first = rig.redundant().await;
    let old = (first + 1) % rig.instances().len();
    rig.kill_host(old);
    rig.host_gone(old).await;
    let mut disk = Disk::below(&rig.instances()[old].dir, "1G");
    // This way the lab ends before its disk does.
    let mut rig = rig;
    rig.heal().await;
    let to = rig.name(old).to_string();
    let out = rig.cluster.verb(&["switchover", SERVICE_NAME, "--to", &to, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    until("the switchover", async || rig.role().await.holder == to).await;
    assert_eq!(rig.redundant().await, old);
    let (load, before) = (Load::start(&rig).await, rig.operations().await.len());

    // Writes wait from the beginning of the freeze, not from its return.
    let begun = tokio::time::Instant::now();
    disk.freeze();
    // The test needs this time: the stall is almost long enough for a failover.
    tokio::time::sleep_until(begun + Duration::from_millis(2_600)).await;
    disk.thaw();
    load.progress(200).await;
    assert_eq!(rig.operations().await.len(), before, "a short stall is no reason");

    rig.resting().await;
    let fault = Instant::now();
    disk.freeze();
    let next = load.resumed(fault, Some(old)).await;
    let took = next.done - fault;
    assert!(took > Duration::from_secs(3) && took < Duration::from_secs(5), "{took:?}");
    assert_eq!(rig.operations().await.pop().unwrap().verdict, "PrimaryStalled");
    load.progress(200).await;
    disk.thaw();
    // The processes that still waited for the disk are over, and acknowledged nothing.
    assert_eq!(rig.heal().await, next.host);
    load.progress(100).await;
    load.all_kept(&rig).await;
    drop(rig);
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_stall_of_the_disk_changes_nothing_and_after_a_long_one_another_instance_writes() {
    stall("stalled", ReplicationMode::Quorum).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_too_a_short_stall_changes_nothing_and_a_long_one_ends_within_5_seconds() {
    stall("stalled-lease", ReplicationMode::Lease).await;
}

//! Tears down the test environment, leaving no process, namespace or mount behind. The logs are
//! saved in the run's directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use regent_lab::Lab;
use regent_lab::databases::owned;
use regent_lab::process::{Process, ProcessSignal as Signal};
use regent_report::records::{self, LOGS};

use super::{HOLDERS, Stage};
use crate::error::Result;

/// The file with the processes that the lab's own file does not name.
pub(super) const OTHERS: &str = "others.json";
/// A server maps its segments when it starts, so the first look may come too early.
const POLL_COUNT: u32 = 2;

impl Stage {
    /// Shows each new process to the lab, which notes the shared memory of servers. A killed server leaves
    /// that behind, and a rewind or a power cut makes its next start forget it.
    ///
    /// `polls` counts the looks at each process. A look at all of them would take a tenth of a slow core.
    pub fn note_shared_memory(&self, polls: &mut BTreeMap<u32, u32>) -> Result {
        let pids = fs::read_dir("/proc")?.flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        *polls = pids.map(|pid| (pid, polls.get(&pid).map_or(1, |count| count + 1))).collect();
        let (lab, instances) = (self.lab(), self.databases().instances);
        let young = polls.iter().filter(|(_, count)| **count <= POLL_COUNT).map(|(pid, _)| *pid);
        let of_lab = |pid| {
            instances.iter().find_map(|instance| owned::instance_process(&lab, instance, pid))
        };
        young.filter_map(of_lab).for_each(drop);
        Ok(())
    }

    /// Ends the holders, so that their histories are complete.
    pub fn end_holders(&self) -> Result {
        HOLDERS.into_iter().try_for_each(|holder| self.kill_all(holder).map(drop))
    }
}

/// Removes what a stage in `base` has left, even if its suite was killed. With `run`, the logs go there
/// first.
pub fn clean(base: &Path, run: Option<&Path>) -> Result {
    let others: BTreeMap<String, Process> = records::read(&base.join(OTHERS)).unwrap_or_default();
    others.values().try_for_each(|process| process.signal(Signal::Kill).map(drop))?;
    let saved = run.map_or(Ok(()), |run| save_logs(base, &run.join(LOGS)));
    if let Ok(lab) = Lab::open(&base.join("lab")) {
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(regent_lab::databases::stop_all(&lab))?;
        for node in &lab.nodes {
            regent_lab::signal_coordinator(node, Signal::Kill)?;
            regent_forgetful::unmount_leftover(&node.data_dir)?;
        }
        for instance in lab.databases.iter().flat_map(|all| &all.instances) {
            regent_forgetful::unmount_leftover(&instance.dir)?;
            // Only the instances of a life have a disk in memory.
            let _ = nix::mount::umount2(&instance.dir, nix::mount::MntFlags::MNT_DETACH);
        }
        runtime.block_on(regent_lab::down(&lab.dir))?;
    }
    fs::remove_dir_all(base)?;
    saved
}

fn save_logs(base: &Path, into: &Path) -> Result {
    fs::create_dir_all(into)?;
    for entry in fs::read_dir(base.join("logs")).into_iter().flatten() {
        let entry = entry?;
        fs::copy(entry.path(), into.join(entry.file_name()))?;
    }
    Ok(())
}

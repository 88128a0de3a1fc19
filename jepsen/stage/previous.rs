//! The operator's remedy for the bugs of the previous release that no choice of faults avoids.
//!
//! An agent of that release can drop its unused replication slots whenever it starts, and does not make them
//! again. After an interrupted rewind it cannot install a new copy, because the lab's disks cannot exchange
//! two directories. The remedy is the one of docs/upgrade.md: that agent gets this release. The suite repairs
//! nothing itself, so the new agent must do that within the usual time.

use std::path::Path;

use regent_lab::process::Fault as Signal;

use super::Stage;
use crate::error::Result;
use crate::plan::Part;

impl Stage {
    /// Upgrades each old agent that shows one of these bugs.
    pub(super) fn upgrade_stuck_agents(&self) -> Result {
        let instances = self.databases().instances;
        for one in instances.iter().filter(|one| self.machine(&one.id).binary().is_none()) {
            let (name, data) = (&one.id, one.data_dir());
            let lacks_slot =
                instances.iter().any(|it| it.id != *name && is_primary_without_slot(&data, &it.id));
            let bug = if lacks_slot && !self.processes(name, Part::Postmaster).is_empty() {
                "lacks a slot"
            } else if ends_with_refused_exchange(&std::fs::read(self.log(name))?) {
                "cannot install its copy"
            } else {
                continue;
            };
            eprintln!("        {name} {bug}: its old agent gets this release");
            self.machine(name).install(Some(&self.binary))?;
            self.restart(name, Signal::Terminate)?;
        }
        Ok(())
    }
}

/// Reads the files, because a primary without standbys may let no client in.
fn is_primary_without_slot(data: &Path, standby: &str) -> bool {
    let slots = data.join("pg_replslot");
    slots.is_dir()
        && !data.join("standby.signal").exists()
        && !slots.join(format!("regent_{standby}")).exists()
}

/// Only the last line counts, because the log also has the lines of the machine's earlier agents.
fn ends_with_refused_exchange(log: &[u8]) -> bool {
    String::from_utf8_lossy(log).lines().next_back().is_some_and(|line| {
        line.contains("cloning: cannot replace") && line.ends_with("(os error 22)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refused_exchange_in_the_last_line_gets_the_remedy() {
        let gets = |end: &str| {
            ends_with_refused_exchange(format!("cloning: cannot replace data: {end}\n").as_bytes())
        };
        assert!(gets("Invalid argument (os error 22)"));
        assert!(!gets("Input/output error (os error 5)"));
        assert!(!gets("Invalid argument (os error 22)\nthe agent runs"));
    }
}

//! The operator's remedy for a bug of the previous release that no choice of faults avoids.
//!
//! An agent of that release can drop its unused replication slots whenever it starts, and does not make them
//! again. The remedy is the one of docs/upgrade.md: that agent gets this release. The suite makes no slot
//! itself, so the new agent must make them within the usual time.

use std::path::Path;

use regent_lab::process::Fault as Signal;

use super::Stage;
use crate::error::Result;
use crate::plan::Part;

impl Stage {
    /// Upgrades an old agent whose primary runs without the slot of a standby.
    pub(super) fn upgrade_agent_without_slots(&self) -> Result {
        let instances = self.databases().instances;
        for one in instances.iter().filter(|one| self.machine(&one.id).binary().is_none()) {
            let (name, data) = (&one.id, one.data_dir());
            let lacks_slot =
                instances.iter().any(|it| it.id != *name && is_primary_without_slot(&data, &it.id));
            if lacks_slot && !self.processes(name, Part::Postmaster).is_empty() {
                eprintln!("        {name} lacks a slot: its old agent gets this release");
                self.machine(name).install(Some(&self.binary))?;
                self.restart(name, Signal::Terminate)?;
            }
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

//! The names of Regent's roles, slots and files in PostgreSQL. Existing clusters store these names,
//! so they must never change.

use crate::engine::PostmasterChild;
use crate::facts::WalSenderProcess;

/// The role with which the agent observes, promotes, and writes Regent's own tables.
pub(crate) const AGENT_ROLE: &str = "regent_agent";

/// The role with which instances stream from each other.
pub const REPLICATION_ROLE: &str = "regent_replication";

/// The role that reads files for `pg_rewind`, and rows for a comparison.
pub(crate) const REWIND_ROLE: &str = "regent_rewind";

/// The `application_name` of a verification's sessions, which are terminated together with client
/// sessions.
pub(crate) const VERIFY_APPLICATION_NAME: &str = "regent verify";

/// The file in the data directory that holds Regent's own settings.
pub(crate) const REGENT_CONF_FILE: &str = "regent.conf";

/// The last line of `postgresql.conf`.
pub(crate) const INCLUDE_LINE: &str = "include_if_exists = 'regent.conf'";

/// The setting that lists the synchronous standbys.
pub(crate) const SYNC_NAMES_SETTING: &str = "synchronous_standby_names";

/// The suffix that marks an `archive_command` as written by Regent.
pub(crate) const ARCHIVE_COMMAND_MARKER: &str = " # regent";

/// The server's `hba_file`, in the data directory.
pub(crate) const ACTIVE_HBA_FILE: &str = "regent.hba";

/// The file in the data directory with the access rules that an adoption kept. Its name does not
/// start with `regent.`, because it is one of the host's own files.
pub(crate) const ADOPTED_HBA_FILE: &str = "adopted_hba.conf";

/// A name that no role has.
pub(crate) const NONEXISTENT_ROLE: &str = "regent_somebody_else";

pub(crate) const SLOT_PREFIX: &str = "regent_";

/// Maximum number of characters of an instance's name that fit into a slot name, besides the prefix
/// and a hash.
pub(crate) const MAX_SLOT_STEM_LEN: usize = 63 - SLOT_PREFIX.len() - 9;

/// Returns the name of an instance's replication slot. Slot names are more restricted than instance
/// names, so a name that has to be altered gets a hash suffix, which keeps two instances from
/// sharing a slot.
pub fn slot_name(instance: &str) -> String {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let kept: String =
        instance.chars().take(MAX_SLOT_STEM_LEN).map(|c| if plain(c) { c } else { '_' }).collect();
    if kept == instance {
        return format!("{SLOT_PREFIX}{kept}");
    }
    // FNV-1a: stable over versions and machines, unlike the standard library's hasher.
    let hash = instance
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{SLOT_PREFIX}{kept}_{hash:08x}")
}

impl WalSenderProcess {
    /// True if the receiver logged in with Regent's replication role.
    pub fn uses_replication_role(&self) -> bool {
        self.user == REPLICATION_ROLE
    }

    /// Whether the receiver uses the slot of this instance.
    pub fn uses_slot_of(&self, instance: &str) -> bool {
        self.slot == Some(slot_name(instance))
    }
}

impl PostmasterChild {
    /// True if this process is the WAL archiver.
    pub fn is_archiver(&self) -> bool {
        self.title.contains(": archiver")
    }

    /// True if this process is a WAL sender whose receiver logged in with Regent's replication
    /// role.
    pub fn streams_to_instance(&self) -> bool {
        self.title.contains(&format!(": walsender {REPLICATION_ROLE} "))
    }

    /// True if this process streams to the other half (site) of an active-active pair.
    pub fn streams_to_site(&self) -> bool {
        self.title.contains(&format!("walsender {SITE_LINK_ROLE} "))
    }
}

/// The role with which one half of an active-active pair reads from the other.
pub const SITE_LINK_ROLE: &str = "regent_link";

//! The names of Regent's roles, slots and files in PostgreSQL. They are stored, so none may change.

use crate::engine::Child;
use crate::facts::Sender;

/// The role with which the agent observes, promotes, and writes Regent's own tables.
pub(crate) const AGENT: &str = "regent_agent";

/// The role with which instances stream from each other.
pub const REPLICATION: &str = "regent_replication";

/// The role that reads files for `pg_rewind`, and rows for a comparison.
pub(crate) const REWIND: &str = "regent_rewind";

/// The `application_name` of a verification. Its sessions end with those of clients.
pub(crate) const VERIFY: &str = "regent verify";

/// Regent's own settings, in the data directory.
pub(crate) const FILE: &str = "regent.conf";

/// The last line of `postgresql.conf`.
pub(crate) const INCLUDE: &str = "include_if_exists = 'regent.conf'";

/// The setting that holds the sync set.
pub(crate) const NAMES: &str = "synchronous_standby_names";

/// The end of an `archive_command` that Regent has written.
pub(crate) const MARK: &str = " # regent";

/// The server's `hba_file`, in the data directory.
pub(crate) const IN_USE: &str = "regent.hba";

/// A name that no role has.
pub(crate) const STRANGER: &str = "regent_somebody_else";

/// What the names of Regent's slots begin with.
pub(crate) const PREFIX: &str = "regent_";

/// Longest name of a slot, less the prefix and a hash.
pub(crate) const MAX_KEPT: usize = 63 - PREFIX.len() - 9;

/// A slot's name for an instance. Slots allow less than names do, so one that had to be changed
/// gets a hash: two instances never share a slot.
pub fn slot_name(instance: &str) -> String {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let kept: String =
        instance.chars().take(MAX_KEPT).map(|c| if plain(c) { c } else { '_' }).collect();
    if kept == instance {
        return format!("{PREFIX}{kept}");
    }
    // FNV-1a: stable over versions and machines, unlike the standard library's hasher.
    let hash = instance
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{PREFIX}{kept}_{hash:08x}")
}

impl Sender {
    /// Whether the receiver has logged in as an instance does.
    pub fn has_role_of_instances(&self) -> bool {
        self.user == REPLICATION
    }

    /// Whether the receiver uses the slot of this instance.
    pub fn uses_slot_of(&self, instance: &str) -> bool {
        self.slot == Some(slot_name(instance))
    }
}

impl Child {
    /// Whether the process streams to a receiver that has logged in as an instance does.
    pub fn streams_to_instance(&self) -> bool {
        self.title.contains(&format!(": walsender {REPLICATION} "))
    }

    /// Whether the process streams to the other site of a pair.
    pub fn streams_to_site(&self) -> bool {
        self.title.contains(&format!("walsender {LINK} "))
    }
}

/// The role with which a site reads from the other one.
pub const LINK: &str = "regent_link";

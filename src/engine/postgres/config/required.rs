//! Lists the settings that Regent overrides, each with the reason shown to operators. All other
//! settings are left to the operator.

use crate::postgres::names::ARCHIVE_COMMAND_MARKER;

const LISTEN_REASON: &str = "the agent's config file sets it at every start (Regent keeps a value that \
    blocks clients in PostgreSQL's own files)";
const DURABILITY_REASON: &str = "a crash could otherwise lose acknowledged commits";
const ROLE_REASON: &str = "it depends on whether the instance is the primary or a standby";
const TLS_REASON: &str = "[postgres.tls] in the agent's config file sets it";
const SENDERS_REASON: &str = "postgres.max_senders in the agent's config file sets it";
const FAILOVER_SPEED_REASON: &str = "a fast failover or switchover needs Regent's value";

/// Settings through which Regent controls replication. Other tools often leave them behind, so
/// overriding them is not reported.
pub(crate) const ROLE_DEPENDENT_SETTINGS: [&str; 5] = [
    "primary_conninfo",
    "primary_slot_name",
    "recovery_target_timeline",
    "sync_replication_slots",
    "synchronized_standby_slots",
];

/// Settings that Regent overrides for as long as it manages the server, each with the reason.
const ALWAYS_REQUIRED: [(&str, &str); 22] = [
    ("fsync", DURABILITY_REASON),
    ("full_page_writes", DURABILITY_REASON),
    ("hot_standby", "the agent must be able to query a standby"),
    ("listen_addresses", LISTEN_REASON),
    ("max_replication_slots", SENDERS_REASON),
    ("max_slot_wal_keep_size", "the service's declaration sets it, or else postgres.slot_keep_mib"),
    ("max_wal_senders", SENDERS_REASON),
    ("port", "postgres.port in the agent's config file sets it"),
    (
        "restart_after_crash",
        "only the agent may restart a crashed primary, after checking that it \
        still holds its lease",
    ),
    ("restore_command", "only postgres.restore_command in the agent's config file may set it"),
    ("ssl", TLS_REASON),
    ("ssl_cert_file", TLS_REASON),
    ("ssl_key_file", TLS_REASON),
    ("synchronous_commit", "a failover could otherwise lose acknowledged commits"),
    ("synchronous_standby_names", "Regent manages the synchronous standbys"),
    (
        "track_activities",
        "a failover or switchover needs to see what PostgreSQL's processes are doing",
    ),
    ("unix_socket_directories", LISTEN_REASON),
    ("wal_keep_size", "postgres.wal_keep_mib in the agent's config file sets it"),
    ("wal_level", "postgres.wal_level in the agent's config file sets it"),
    ("wal_log_hints", "pg_rewind needs it"),
    ("wal_receiver_status_interval", FAILOVER_SPEED_REASON),
    ("wal_retrieve_retry_interval", FAILOVER_SPEED_REASON),
];

/// Values that Regent needs only in certain states of a standby. Only the first two remain in
/// effect beyond a role change.
const TEMPORARILY_REQUIRED: [(&str, &str, Option<&str>); 6] = [
    ("hot_standby_feedback", "on", Some("logical slots synchronized to the standby need it")),
    ("wal_receiver_timeout", "2s", Some("a standby must notice a dead primary")),
    ("default_transaction_isolation", "serializable", None),
    ("max_standby_archive_delay", "0", None),
    ("max_standby_streaming_delay", "0", None),
    ("recovery_min_apply_delay", "0", None),
];

/// Whether Regent requires a value in its managed configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManagedValueRequirement {
    /// The value is not required. It comes from the declaration, or is only a default.
    None,
    /// The value is always required, for the given reason.
    Always(&'static str),
    /// The value is required temporarily. Without a reason, it is required only during a role
    /// change.
    ForNow(Option<&'static str>),
}

/// Returns whether Regent requires `value` for `key`, in a managed file that has the given
/// `archive_command`.
pub(crate) fn requirement_for(
    key: &str,
    value: &str,
    archive_command: &str,
) -> ManagedValueRequirement {
    if ROLE_DEPENDENT_SETTINGS.contains(&key) {
        ManagedValueRequirement::Always(ROLE_REASON)
    } else if matches!(key, "archive_mode" | "archive_command" | "archive_library")
        && archive_command.ends_with(ARCHIVE_COMMAND_MARKER)
    {
        ManagedValueRequirement::Always("[backup] in the agent's config file sets it")
    } else if let Some((_, why)) = ALWAYS_REQUIRED.iter().find(|(name, _)| *name == key) {
        ManagedValueRequirement::Always(why)
    } else {
        let found =
            TEMPORARILY_REQUIRED.iter().find(|(name, needed, _)| (*name, *needed) == (key, value));
        found.map_or(ManagedValueRequirement::None, |(.., why)| {
            ManagedValueRequirement::ForNow(*why)
        })
    }
}

//! The settings that Regent overrides, each with its reason. Every other setting is the site's.

use crate::postgres::names::MARK;

const CLOSED: &str = "the agent's config file sets it at every start (Regent keeps a value that \
    blocks clients in PostgreSQL's own files)";
const DURABLE: &str = "a crash could otherwise lose acknowledged commits";
const ROLE: &str = "it depends on whether the instance is the primary or a standby";
const TLS: &str = "[postgres.tls] in the agent's config file sets it";
const SENDERS: &str = "postgres.max_senders in the agent's config file sets it";
const TIMES: &str = "a fast failover or switchover needs Regent's value";

/// Settings with which Regent steers replication. Other tools leave them behind, and none is worth a report.
pub(crate) const OF_THE_ROLE: [&str; 5] = [
    "primary_conninfo",
    "primary_slot_name",
    "recovery_target_timeline",
    "sync_replication_slots",
    "synchronized_standby_slots",
];

/// Regent needs its own value of these for as long as it manages the server.
const ALWAYS: [(&str, &str); 22] = [
    ("fsync", DURABLE),
    ("full_page_writes", DURABLE),
    ("hot_standby", "the agent must be able to query a standby"),
    ("listen_addresses", CLOSED),
    ("max_replication_slots", SENDERS),
    ("max_slot_wal_keep_size", "the service's declaration sets it, or else postgres.slot_keep_mib"),
    ("max_wal_senders", SENDERS),
    ("port", "postgres.port in the agent's config file sets it"),
    (
        "restart_after_crash",
        "only the agent may restart a crashed primary, after checking that it \
        still holds its lease",
    ),
    ("restore_command", "only postgres.restore_command in the agent's config file may set it"),
    ("ssl", TLS),
    ("ssl_cert_file", TLS),
    ("ssl_key_file", TLS),
    ("synchronous_commit", "a failover could otherwise lose acknowledged commits"),
    ("synchronous_standby_names", "Regent manages the synchronous standbys"),
    (
        "track_activities",
        "a failover or switchover needs to see what PostgreSQL's processes are doing",
    ),
    ("unix_socket_directories", CLOSED),
    ("wal_keep_size", "postgres.wal_keep_mib in the agent's config file sets it"),
    ("wal_level", "postgres.wal_level in the agent's config file sets it"),
    ("wal_log_hints", "pg_rewind needs it"),
    ("wal_receiver_status_interval", TIMES),
    ("wal_retrieve_retry_interval", TIMES),
];

/// Regent needs these values in some states of a standby. Only the first two last beyond a role change.
const AT_TIMES: [(&str, &str, Option<&str>); 6] = [
    ("hot_standby_feedback", "on", Some("logical slots synchronized to the standby need it")),
    ("wal_receiver_timeout", "2s", Some("a standby must notice a dead primary")),
    ("default_transaction_isolation", "serializable", None),
    ("max_standby_archive_delay", "0", None),
    ("max_standby_streaming_delay", "0", None),
    ("recovery_min_apply_delay", "0", None),
];

/// Whether Regent needs a value that stands in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// No: the value is the declaration's, or only a default.
    None,
    /// Yes, for this reason.
    Always(&'static str),
    /// For now. Without a reason, it lasts only as long as a role change.
    ForNow(Option<&'static str>),
}

/// What Regent needs of `key`, which has `value` in a file with this `archive_command`.
pub(crate) fn of(key: &str, value: &str, archive_command: &str) -> Need {
    if OF_THE_ROLE.contains(&key) {
        Need::Always(ROLE)
    } else if matches!(key, "archive_mode" | "archive_command") && archive_command.ends_with(MARK) {
        Need::Always("[backup] in the agent's config file sets it")
    } else if let Some((_, why)) = ALWAYS.iter().find(|(name, _)| *name == key) {
        Need::Always(why)
    } else {
        let found = AT_TIMES.iter().find(|(name, needed, _)| (*name, *needed) == (key, value));
        found.map_or(Need::None, |(.., why)| Need::ForNow(*why))
    }
}

//! Health conditions: problems that impair an instance without stopping it, such as a full disk.
//!
//! Each condition has a stable name that operators, metrics and the Raft leader's decisions can
//! rely on. Agents send conditions in their status reports, which the leader keeps only in memory.
//! Conditions are never written to the Raft log, so no safety check in the replicated state machine
//! depends on them.

/// Maximum number of conditions in one status report. In practice few are active at once.
pub const MAX_CONDITIONS: usize = 16;
/// Maximum length of a condition's description in bytes, which keeps a status report small even
/// with the maximum number of conditions.
pub const MAX_DETAIL_BYTES: usize = 256;

/// The kind of problem that impairs an instance. The string names are a stable interface, because
/// metrics and scripts match on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConditionKind {
    /// The server is running, but answers the agent's login with an error.
    LoginRefused,
    /// The server is running, but has no free connection slot for the agent.
    ConnectionsFull,
    /// The agent's test commits do not complete. The detail says what they are waiting for.
    CommitsWait,
    /// The server rejects the agent's test writes, with the error in the detail, or makes every new
    /// session read-only by default.
    WritesRefused,
    /// Writes to the disk that holds the data directory hang.
    DiskStalled,
    /// The disk that holds the data directory is full.
    DiskFull,
    /// The standby receives WAL but does not replay it.
    ReplayPaused,
    /// A setting that a standby needs at least as high as its primary, such as `max_connections`,
    /// is lower here.
    SettingsTooLow,
    /// The configured access rules are invalid. The last valid rules, if there are any, stay in
    /// effect.
    AccessRulesInvalid,
    /// Clients could not connect if this instance were the primary: it has no valid access rules,
    /// or does not listen on its declared address.
    ClientsShutOut,
    /// Part of the instance's configuration would be rejected at a start or a reload, or by another
    /// instance.
    ConfigInvalid,
    /// The upstream server has no usable replication slot for this standby.
    SlotLost,
    /// A replication slot retains so much WAL that the disk is nearly full, or the agent has just
    /// given up such a slot.
    SlotFillsDisk,
    /// A TLS certificate of the agent or the server expires soon. Lease renewals or replication
    /// will then fail.
    CertificateExpires,
    /// The instance is cloning another instance. The detail shows the progress.
    Copying,
    /// The last clone failed. The detail says why.
    CopyFailed,
    /// Some changed settings take effect only after a restart.
    RestartPending,
    /// The instance's settings differ from those in the service's declaration.
    SettingsDiffer,
    /// The primary fails to archive its WAL.
    ArchiveFails,
    /// The standby delays replay as declared, because no role change needs it. It might not be
    /// streaming during the delay.
    ReplayDelayed,
    /// Every start fails before the server answers a query. The detail contains the last error
    /// output.
    StartsFail,
    /// A WAL receiver that is not an instance of the service uses an instance's replication name or
    /// slot.
    ForeignStream,
    /// The agent overrides a setting from the declaration or the host, because it could change the
    /// instance's role without the coordinators.
    SettingIgnored,
    /// The server is running, but logins are slow. The detail gives the cause.
    LoginsSlow,
    /// An operator has admitted a superuser for a repair, while this primary rejects other clients.
    RepairAdmitted,
    /// The upstream server has removed WAL that this standby needs, so the standby fetches it with
    /// `restore_command`.
    ReadsArchive,
    /// A setting's effective value differs from the requested one. The detail gives the reason.
    SettingOverridden,
    /// The application could not log in to this instance, or the service's custom check fails here.
    ApplicationRefused,
    /// The host lacks an extension that the database uses, or has a different version of a
    /// collation.
    HostDiffers,
    /// The server presents a different TLS certificate from the one in its certificate file, even
    /// after a reload.
    CertificateNotLoaded,
    /// A database driver retains copies of discarded data that may contain acknowledged writes. The
    /// detail lists the copies.
    DiscardedData,
    /// A database is approaching transaction ID wraparound.
    WraparoundNear,
    /// The host is shutting down. A primary hands its role to a standby, and the agent stops the
    /// server.
    HostStops,
    /// A verification found that the data differs from the primary's, or from that of the other
    /// half of an active-active pair.
    DataDiffers,
    /// The WAL archive has no unbroken sequence from a backup to the current data.
    ArchiveGap,
    /// New sessions in one of the databases are read-only by default.
    DatabaseReadOnly,
    /// The backup program found corruption, such as a wrong page checksum, in the newest backup.
    BackupDamaged,
    /// The backup program cannot read part of the archive, such as one of two repositories.
    ArchiveUnreadable,
    /// A server outside the service, such as a restored copy, has written to the service's WAL
    /// archive.
    ArchiveForeign,
    /// A test login to another instance fails on TLS or the password, so this instance could not
    /// replicate from that one.
    PeerRefuses,
    /// A test login to another instance gets no response.
    PeerUnreachable,
    /// The agent blocks commits, because no standby in another region is within the hard RPO.
    RpoBlocks,
    /// The instance cannot replicate from the external primary, which Regent does not manage. The
    /// detail says why.
    SourceFault,
    /// A declared role, database or extension could not be applied on the primary. The detail says
    /// why.
    CatalogDiffers,
    /// A replication slot retains WAL although it has no consumer on this instance. An adoption or
    /// a role change has left it behind.
    SlotLeftBehind,
    /// A condition from a newer release, which this release does not know.
    Other,
}

worded!(ConditionKind {
    LoginRefused = "login_refused",
    ConnectionsFull = "connections_full",
    CommitsWait = "commits_wait",
    WritesRefused = "writes_refused",
    DiskStalled = "disk_stalled",
    DiskFull = "disk_full",
    ReplayPaused = "replay_paused",
    SettingsTooLow = "settings_too_low",
    AccessRulesInvalid = "access_rules_invalid",
    ClientsShutOut = "clients_shut_out",
    ConfigInvalid = "config_invalid",
    SlotLost = "slot_lost",
    SlotFillsDisk = "slot_fills_disk",
    CertificateExpires = "certificate_expires",
    Copying = "copying",
    CopyFailed = "copy_failed",
    RestartPending = "restart_pending",
    SettingsDiffer = "settings_differ",
    ArchiveFails = "archive_fails",
    ReplayDelayed = "replay_delayed",
    StartsFail = "starts_fail",
    ForeignStream = "foreign_stream",
    SettingIgnored = "setting_ignored",
    LoginsSlow = "logins_slow",
    RepairAdmitted = "repair_admitted",
    ReadsArchive = "reads_archive",
    SettingOverridden = "setting_overridden",
    ApplicationRefused = "application_refused",
    HostDiffers = "host_differs",
    CertificateNotLoaded = "certificate_not_loaded",
    DiscardedData = "discarded_data",
    WraparoundNear = "wraparound_near",
    HostStops = "host_stops",
    DataDiffers = "data_differs",
    ArchiveGap = "archive_gap",
    DatabaseReadOnly = "database_read_only",
    BackupDamaged = "backup_damaged",
    ArchiveUnreadable = "archive_unreadable",
    ArchiveForeign = "archive_foreign",
    PeerRefuses = "peer_refuses",
    PeerUnreachable = "peer_unreachable",
    RpoBlocks = "rpo_blocks",
    SourceFault = "source_fault",
    CatalogDiffers = "catalog_differs",
    SlotLeftBehind = "slot_left_behind",
    Other = "other",
});

impl ConditionKind {
    /// Returns the kind with this name, or [`Self::Other`] if this release does not know the name.
    pub fn parse(name: &str) -> Self {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name).unwrap_or(Self::Other)
    }
}

/// A problem that currently impairs an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceCondition {
    pub kind: ConditionKind,
    /// How long the condition has been active, in milliseconds.
    pub since_ms: u64,
    /// One sentence for operators that gives the cause and, if there is one, the fix.
    pub detail: String,
    /// For the `commits_wait` condition: true if a lock blocks the agent's test commit. Clients
    /// write to other tables, so their commits may still succeed.
    pub is_test_commit_locked: bool,
}

/// Prefix of the `commits_wait` detail when a lock blocks the agent's test commit. Release 0.3.0
/// recognises this case by the text alone, so the text must not change.
pub const TEST_COMMIT_LOCKED_PREFIX: &str = "the agent's own commit waits for a lock";

impl InstanceCondition {
    /// Creates a condition from its kind, its age in milliseconds and its description.
    pub fn new(kind: ConditionKind, since_ms: u64, detail: impl Into<String>) -> Self {
        Self { kind, since_ms, detail: detail.into(), is_test_commit_locked: false }
    }
}

/// Returns true if an instance with these conditions should become the primary only when no other
/// instance can. It has the data, but clients could not write to it.
pub fn is_last_resort_candidate(conditions: &[InstanceCondition]) -> bool {
    use ConditionKind::{ApplicationRefused, ClientsShutOut, HostStops};
    conditions
        .iter()
        .any(|condition| matches!(condition.kind, ClientsShutOut | ApplicationRefused | HostStops))
}

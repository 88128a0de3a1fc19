//! Conditions: what keeps an instance from doing its part, each with a name that people, metrics and
//! decisions can rely on.
//!
//! A condition is a hot fact, as all of an observation: it is never in the log, and nothing that
//! `apply` judges rests on it.

/// The most conditions of one observation: few hold at once.
pub const MAX_CONDITIONS: usize = 16;
/// The longest sentence of a condition: with all of them an observation stays a small message.
pub const MAX_DETAIL_BYTES: usize = 256;

/// What is the matter. The names are an interface: metrics and scripts compare them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConditionKind {
    /// The server answers the agent's login with an error: it lives, and refuses Regent.
    LoginRefused,
    /// The server has no free connection for the agent: it lives.
    ConnectionsFull,
    /// The agent's own commits do not return; the detail names what they wait for.
    CommitsWait,
    /// The server refuses writes: the agent's own, in the words of the detail, or those of every new
    /// session by default.
    WritesRefused,
    /// Writes to the disk of the data directory do not return.
    DiskStalled,
    /// The disk of the data directory has no room left.
    DiskFull,
    /// A standby receives WAL and does not replay it.
    ReplayPaused,
    /// A setting is lower than on the primary, where a standby needs at least as much.
    SettingsTooLow,
    /// The configured access rules are not valid: the last valid ones stay in force, if there are any.
    AccessRulesInvalid,
    /// As a primary it would keep clients out: there are no valid access rules, or it does not listen at its
    /// address.
    ClientsShutOut,
    /// A start, a reload or another instance would refuse a part of its configuration.
    ConfigInvalid,
    /// The upstream has no usable replication slot for this standby.
    SlotLost,
    /// A slot keeps WAL for which the disk has little room, or the agent has just given such a slot up.
    SlotFillsDisk,
    /// A certificate of the agent or of the server ends soon: without it the lease, or replication, ends.
    CertificateExpires,
    /// The instance copies the whole database of another one; the detail says how far it is.
    Copying,
    /// The last copy failed; the detail says why.
    CopyFailed,
    /// Settings have changed that only a restart puts in force.
    RestartPending,
    /// The instance does not have the settings of the service's declaration.
    SettingsDiffer,
    /// The primary's WAL does not reach the archive.
    ArchiveFails,
    /// A standby that no role change needs waits for its declared delay. It may not stream meanwhile.
    ReplayDelayed,
    /// The server ends at each start, before it answers; the detail has its last words.
    StartsFail,
    /// A receiver of WAL that is no instance uses an instance's name or slot.
    ForeignStream,
    /// The agent overrides a setting of the declaration or of the host, because it would bypass the log.
    SettingIgnored,
    /// Logins take long, although the server lives; the detail names the cause.
    LoginsSlow,
    /// An operator has let a superuser into this closed primary.
    RepairAdmitted,
    /// The upstream has removed WAL that this standby needs, so the standby runs its `restore_command`.
    ReadsArchive,
    /// A setting is in force otherwise than the site asks; the detail has the reason.
    SettingOverridden,
    /// A login of the application would fail here, or the service's own check does.
    ApplicationRefused,
    /// The host lacks an extension of the data, or has another version of a collation.
    HostDiffers,
    /// The server serves another certificate than its file has, also after a reload.
    CertificateNotLoaded,
    /// A driver keeps copies of discarded data that may hold acknowledged writes; the detail names them.
    DiscardedData,
    /// A database will run out of transaction ids soon.
    WraparoundNear,
    /// The host shuts down: a primary hands its role over, and the agent stops the server.
    HostStops,
    /// A verification has found that the data is not the primary's, or the other site's.
    DataDiffers,
    /// The archive does not lead from a backup to the present data.
    ArchiveGap,
    /// New sessions of one database are read-only by default.
    DatabaseReadOnly,
    /// The backup program has found damage, such as a wrong page checksum, in the newest backup.
    BackupDamaged,
    /// The backup program cannot read a part of the archive, such as one of two repositories.
    ArchiveUnreadable,
    /// A server that is not part of the service, such as a restored copy, has written into its archive.
    ArchiveForeign,
    /// A trial login to another instance fails, by TLS or by its password. This one could not follow it.
    PeerRefuses,
    /// A trial login to another instance gets no answer.
    PeerUnreachable,
    /// Commits wait, because no standby in another region keeps up with the hard RPO.
    RpoBlocks,
    /// The instance cannot follow the outside primary; the detail says why.
    SourceFault,
    /// The primary refuses a declared role, database or extension; the detail says why.
    CatalogDiffers,
    /// A kind that only a later release knows.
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
    Other = "other",
});

impl ConditionKind {
    /// The kind of that name; [`Self::Other`] for one that this release does not know.
    pub fn parse(name: &str) -> Self {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name).unwrap_or(Self::Other)
    }
}

/// One condition that holds now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceCondition {
    /// What is the matter.
    pub kind: ConditionKind,
    /// For how long it has held, in milliseconds.
    pub since_ms: u64,
    /// One sentence for people: the cause, and the way out where there is one.
    pub detail: String,
    /// For `commits_wait`: a lock blocks the agent's test commit. Clients write to other tables, so
    /// their commits may still succeed.
    pub is_test_commit_locked: bool,
}

/// How the detail of `commits_wait` begins when a lock blocks the agent's test commit. Release 0.3.0
/// has no code for that case and recognises this text instead, so the text must not change.
pub const TEST_COMMIT_LOCKED_PREFIX: &str = "the agent's own commit waits for a lock";

impl InstanceCondition {
    /// A condition that needs no more than its kind and its sentence.
    pub fn new(kind: ConditionKind, since_ms: u64, detail: impl Into<String>) -> Self {
        Self { kind, since_ms, detail: detail.into(), is_test_commit_locked: false }
    }
}

/// Whether an instance with these conditions gets the role only when no other instance can have it.
/// It holds the data, but clients could not write to it.
pub fn is_last_resort_candidate(conditions: &[InstanceCondition]) -> bool {
    use ConditionKind::{ApplicationRefused, ClientsShutOut, HostStops};
    conditions.iter().any(|it| matches!(it.kind, ClientsShutOut | ApplicationRefused | HostStops))
}

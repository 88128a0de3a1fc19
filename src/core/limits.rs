//! All size and time limits of the core, each with its reason. Exceeding a limit causes a rejection
//! that names the limit, never a panic or a silent drop.

/// Maximum length of a name: long enough for `<team>/<service>-<site>`, and short enough for a
/// metric label.
pub const MAX_NAME_BYTES: usize = 128;
/// Maximum size of the value that an election's leader publishes. It is meant for an address and a
/// few hints, because it is replicated on every change.
pub const MAX_ELECTION_VALUE_BYTES: usize = 16 * 1024;
/// Maximum size of an encoded command. A renewal batch of 10,000 sessions takes about 300 KiB.
pub const MAX_ENTRY_BYTES: usize = 1024 * 1024;
/// Maximum number of renewals in one log entry, which bounds the time needed to apply it.
pub const MAX_RENEWALS_PER_ENTRY: usize = 10_000;
/// Maximum number of sessions in a cluster, ten times as many as the lease benchmark opens.
pub const MAX_SESSIONS: usize = 1_000_000;
/// Maximum number of sessions of one client or agent. It is more than twice what the lease
/// benchmark opens with one TLS certificate, but prevents one owner from using up the cluster's
/// sessions.
pub const MAX_SESSIONS_PER_OWNER: usize = 250_000;
/// Maximum number of services in a cluster. Routing is sized for 10,000.
pub const MAX_SERVICES: usize = 20_000;
pub const MAX_INSTANCES: usize = 64;
/// Maximum number of partitions of one active-active service.
pub const MAX_PARTITIONS: usize = 4_096;
/// Maximum number of leader elections in a cluster.
pub const MAX_ELECTIONS: usize = 200_000;
/// Maximum number of candidates that wait in one election.
pub const MAX_CANDIDATES: usize = 1_024;
/// Maximum number of idempotency slots, each of which stores a client's last reply. At the limit,
/// the principal with the most slots loses the one that has been idle longest.
pub const MAX_IDEMPOTENCY_SLOTS: usize = 65_536;
/// Number of audit records kept in memory and in snapshots. Older records are in the coordinator's
/// history store.
pub const MAX_AUDIT_RECORDS_IN_MEMORY: usize = 10_000;
/// Maximum number of refused attempts listed in one log entry. Further attempts in the same second
/// are only counted.
pub const MAX_REFUSALS_PER_ENTRY: usize = 64;
/// Maximum length of free text from operators, such as reasons and comments.
pub const MAX_TEXT_BYTES: usize = 1_024;
/// The largest difference in clock rate between two machines that leases tolerate, in parts per
/// million (1%). This is rho in the bounded clock drift assumption (A1).
pub const MAX_CLOCK_DRIFT_PPM: u64 = 10_000;
/// The difference in clock rate (0.2%) above which an alarm is raised, long before
/// [`MAX_CLOCK_DRIFT_PPM`] is reached.
pub const CLOCK_DRIFT_ALARM_PPM: u64 = 2_000;
/// How long a host's clock may stop while other clocks keep running, under the bounded clock drift
/// assumption (A1).
pub const CLOCK_PAUSE_MARGIN_MS: u64 = 250;
/// If no renewal confirms a granted lease within this time, the lease goes to the next candidate
/// (grant confirmation rule, C8).
pub const GRANT_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of election leases granted in one log entry when a new cluster incarnation starts
/// granting. Such an entry applies in a few milliseconds.
pub const MAX_GRANTS_PER_ENTRY: usize = 1_000;
/// The minimum TTL that a new cluster incarnation waits out before it grants any lease. It is 1.5
/// times the default TTL, to allow for sessions that the restored state does not contain.
pub const MIN_INCARNATION_WAIT_MS: u64 = 15_000;
/// How long a primary may keep running after its agent was stopped on purpose (shutdown grace
/// period, E6). It is enough for a package upgrade or a restart on a busy host.
pub const AGENT_SHUTDOWN_GRACE_MS: u64 = 30_000;
/// The longest TTL that a session may request: one day.
pub const MAX_TTL_MS: u64 = 86_400_000;
/// Maximum total size of the values of an election's waiting candidates. It is limited because each
/// change of an election copies and hashes its row.
pub const MAX_CANDIDATE_QUEUE_BYTES: usize = 256 * 1024;
/// Maximum number of elections that one session may lead or wait in, which bounds the cost of
/// ending a session.
pub const MAX_ELECTIONS_PER_SESSION: usize = 4_096;
/// Maximum number of coordinators whose starts are recorded. It is far above any real membership,
/// because ids are never reused and the rows of removed coordinators remain.
pub const MAX_RECORDED_COORDINATORS: usize = 1_024;
/// Number of operations kept per service, enough to review a bad week.
pub const MAX_OPERATIONS_PER_SERVICE: usize = 32;
/// Maximum number of phases in an operation's history. It bounds an operation that keeps requesting
/// approval.
pub const MAX_OPERATION_PHASES: usize = 64;
/// How far above the primary's timeline a timeline of the archive is still skipped. A promotion writes one
/// file for each skipped number, so a stray file with a huge number must not delay a failover.
pub const MAX_SKIPPED_TIMELINES: u32 = 1_000;
/// Maximum number of earlier sets of synchronous standbys whose commits are not yet known to be
/// replicated to the current set. Each change of the set adds one until the primary confirms
/// replication.
pub const MAX_UNCOVERED_SYNC_SETS: usize = 64;
/// Number of a primary's recent WAL positions (watermarks) that are kept. At two renewals per
/// second they span about fifteen seconds of writes, five times the default TTL. A candidate that
/// is further behind lacks more data than an operator would accept without an approval.
pub const MAX_WATERMARKS: usize = 32;
/// Maximum number of earlier policies kept until the primary confirms the new one. Additional ones
/// are merged into a policy that is at least as safe.
pub const MAX_FORMER_POLICIES: usize = 8;
/// Number of a service's recent automatic failovers that are kept to detect flapping.
pub const MAX_FAILOVERS_KEPT: usize = 16;
/// Upper limit (ten minutes) for every duration in a Raft timing profile. It keeps the sums of the
/// lease timing budget (C6) far from overflow.
pub const MAX_TIMING_PROFILE_MS: u64 = 600_000;
/// Number of kinds of refused attempts that are remembered, so that a repeated attempt is counted
/// instead of listed again.
pub const MAX_REFUSAL_KINDS: usize = 128;
/// Number of kinds of refused attempts that are listed for one principal. Further ones are only
/// counted.
pub const MAX_REFUSAL_KINDS_PER_PRINCIPAL: usize = 32;
/// A refused attempt that repeats within this many log entries is counted instead of listed. On a
/// busy cluster that is a few seconds.
pub const REFUSAL_REPEAT_ENTRIES: u64 = 10_000;
/// Maximum number of approvers in a policy, and of votes stored for one approval request.
pub const MAX_APPROVERS: usize = 32;
/// Number of evacuations and failbacks (moves) that are kept, including finished ones.
pub const MAX_EVACUATIONS_AND_FAILBACKS: usize = 64;
/// Maximum number of operations that one evacuation or failback runs concurrently.
pub const MAX_PARALLEL_OPERATIONS: u32 = 64;
/// The total time for which a primary's clock may stop during failsafe mode. The failsafe expiry
/// rule (K6) allows for it.
pub const FAILSAFE_PAUSE_MARGIN_MS: u64 = 1_000;
/// Number of scheduled windows (such as freezes and maintenance) that are kept, including past
/// ones.
pub const MAX_SCHEDULED_WINDOWS: usize = 256;
/// Maximum number of names in a window's service selector, and of tags on a service.
pub const MAX_SELECTOR_NAMES: usize = 64;
/// Number of drills that are kept. The outcomes of older ones remain in the audit chain.
pub const MAX_DRILLS: usize = 256;
pub const MAX_DRILL_STEPS: usize = 32;
/// Number of outages kept per service, enough for a year of weekly drills.
pub const MAX_OUTAGES: usize = 128;
/// Maximum number of active-active pairs in a cluster. Finding the pair that a service belongs to
/// scans all of them.
pub const MAX_ACTIVE_ACTIVE_PAIRS: usize = 256;
/// Maximum number of partitions of one active-active pair. Each instruction to an agent lists all
/// of them.
pub const MAX_PAIR_PARTITIONS: usize = 256;
/// Maximum number of tables that an active-active pair declares as shared, or as local.
pub const MAX_PAIR_TABLES: usize = 1_024;
/// Maximum number of access-control bindings in a cluster. One response lists all of them, and a
/// pattern can bind many identities.
pub const MAX_ACCESS_BINDINGS: usize = 1_024;

//! Mutation testing for safety rules. Tests, the simulator and the fault suite disable one rule at
//! a time, to show that they detect the resulting violation.
//!
//! Without the `mutants` feature, which the product does not enable, [`is_rule_disabled`] always returns
//! `false`. With it, a rule can be disabled for one thread or for a whole test process.

/// A safety rule that tests can disable. Each variant is named after the rule, and its comment
/// describes the faulty behavior without the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Breaks fencing proof (D2): one fence acknowledgement from each set of synchronous standbys
    /// is enough.
    OutCounts,
    /// Breaks candidate completeness (D3): any detached standby counts as having every acknowledged
    /// commit.
    CompleteOverSets,
    /// Breaks candidate eligibility (D4): a candidate needs no fence acknowledgement that states
    /// where its WAL ends. This alone causes no failure, because candidate completeness (D3) and
    /// approval requests require that acknowledgement too.
    FreeReceipt,
    /// Breaks sync set retention (D5): a grant forgets the earlier sets of synchronous standbys.
    UncoveredKept,
    /// The data loss that a grant accepts is forgotten immediately, instead of when the new primary
    /// has replicated to its synchronous standbys.
    LossKept,
    /// Breaks sync set coverage (D6): `synchronous_standby_names` counts as in effect as soon as it
    /// is written.
    CoveredByNewTransaction,
    /// Breaks durable fence acknowledgement (D1): the agent sends the acknowledgement before its
    /// promise, and the instruction that required it, are on disk.
    PromiseSynced,
    /// Breaks directive ordering (B2) and the stale command rule (S4): the agent obeys a desired
    /// role that is older than the newest one.
    LowerDirectiveRefused,
    /// Breaks the start counter rule (B3): every agent start is accepted.
    StartsJudged,
    /// Breaks early holder expiry (C1): the lease holder applies no safety margin to its clock.
    HolderMargin,
    /// Breaks early holder expiry (C1): the lease holder reserves no time for stopping.
    FenceBudget,
    /// Breaks late coordinator expiry (C2): a session may expire after three quarters of the
    /// longest TTL of its epoch.
    LaterClock,
    /// Breaks grant confirmation (C8): a new primary acts on its grant before a renewal has
    /// confirmed it.
    GrantRenewed,
    /// A standby that detaches from the old primary leaves its upstream configured on disk.
    DetachedOnDisk,
    /// A candidate is promoted without setting `synchronous_standby_names` first. This alone causes
    /// no failure, because a standby's setting matches no standby, and a primary admits clients
    /// only after a test commit under the correct setting.
    NamesBeforePromotion,
    /// Breaks sync set transition (D7): one set of synchronous standbys directly replaces another.
    NamesThroughNobody,
    /// Breaks manual start lockout (E3): a stopped instance keeps its previous role on disk.
    ClosedOnDisk,
    /// Breaks in-place restart (E4): any renewal allows a crashed primary to restart, even one sent
    /// before the crash.
    RenewalAfterCrash,
    /// A primary that rejects clients runs without a fencer deadline, in any mode.
    ShutKeepsDeadline,
    /// Lease renewals are still accepted while the primary is being fenced.
    FenceRefusesRenewals,
    /// Breaks the failsafe latch (K2): quorum confirmations count although the agent knows of a
    /// fence. This alone loses no write, because a confirmation is a commit acknowledged by the
    /// synchronous standbys, and the fencing proof (D2) shows that no such commit can succeed. The
    /// latch limits stale reads from a replaced primary.
    CertificatesLatched,
    /// In a switchover, the standbys are detached before the old primary has stepped down.
    CutAfterResign,
    /// Breaks bounded data loss (S7): any loss counts as within the bound.
    LossBound,
    /// The fence acknowledgement of a stopped instance labels its WAL end with the epochs seen
    /// since the agent started, instead of the epochs that the WAL may contain.
    EndCarriesDirective,
    /// Breaks unique timeline (D9, docs/adr/0012): a promotion takes the next timeline number that
    /// its own instance knows of.
    TimelineSetAside,
    /// Breaks maintenance pause (E5): acknowledgements from the synchronous standbys count as
    /// fencing a paused primary, although its commits do not wait for them.
    UnprotectedPauseAsks,
    /// Breaks shutdown grace period (E6): a primary gets the grace period although its lease expiry
    /// may count as a fencing proof.
    GraceNeedsQuorum,
    /// Breaks shutdown grace period (E6): the grace period begins before a renewal has recorded it
    /// in the Raft log.
    GraceAfterCommit,
    /// Breaks shutdown grace period (E6): the next agent reports that its fencer enforces the lease
    /// while the fencer still has the extended deadline.
    WeakUntilShortened,
    /// Breaks shutdown grace period (E6): the wait after a restore of the coordinators is shorter
    /// than the grace period.
    RestoreAwaitsGrace,
    /// Breaks failsafe state persistence (K10): a renewal makes a promise that the record on disk
    /// does not include.
    RecordedFirst,
    /// Breaks failsafe state persistence (K10): the agent assumes that a failed write left the old
    /// record on disk.
    FailedWriteMayLand,
    /// Breaks failsafe state persistence (K10): the failsafe time limit starts again when the agent
    /// restarts.
    LimitOutlastsRestart,
    /// Breaks failsafe state persistence (K10): the agent trusts a record written for an earlier
    /// server or fencer.
    RecordOfSameServer,
    /// Breaks maintenance pause (E5): the agent obeys a pause at a feature level at which renewals
    /// cannot report it.
    PauseNeedsLevel,
    /// Breaks maintenance pause (E5): the fencer drops its deadline before a renewal that reports
    /// the pause is committed.
    PauseCommitted,
    /// Breaks maintenance pause (E5): lease expiry counts as a fencing proof even if the last
    /// renewal reported a pause.
    LapseUnpaused,
    /// Breaks grant confirmation (C8): the lease of an earlier grant counts for a later grant. This
    /// alone causes no failure, because a deposed primary is stopped, and after that no earlier
    /// renewal counts.
    LeaseOfGrant,
    /// Breaks agent takeover (E2): an agent that repeats its start request is treated as entitled
    /// to the existing lease.
    StrangerWaits,
    /// Breaks in-place restart (E4): a primary that the coordinators stopped restarts on the
    /// strength of an earlier renewal.
    RenewalAfterStop,
    /// Breaks fencing proof (D2): what a fencer observed in another boot of the machine counts as
    /// proof for the current boot.
    ProofOfThisBoot,
    /// Breaks fencing proof (D2) and process containment (E1): a fencer without a PID namespace is
    /// trusted like any other.
    WeakProvesNothing,
    /// Breaks route freshness (S8): an agent answers that it is primary from its last known state,
    /// however old that state is.
    NamingEnds,
    /// Breaks promotion client lockout (D8): a standby is promoted while its read-only clients are
    /// still connected.
    ReadersShut,
    /// Breaks bounded staleness (C3): a coordinator counts a renewal from when it applied it,
    /// instead of from when it requested an earlier read index.
    BelievedFromRound,
    /// Breaks route freshness (S8): a coordinator routes clients to the lease holder even if it no
    /// longer considers the lease valid.
    RoutesBelieve,
    /// Breaks failsafe write route (K9): the Raft leader confirms failsafe mode although the
    /// primary is being fenced.
    HeldRouteUnfenced,
    /// Breaks failsafe write route (K9): a confirmation lasts a whole TTL, however old the
    /// standbys' reports are.
    HeldRouteAges,
    /// Breaks failsafe write route (K9): in lease mode a keepalive confirms failsafe mode, although
    /// the witness has flushed no new WAL.
    HeldRouteByFlush,
    /// Breaks route freshness (S8, docs/adr/0015): a switchover fences the primary without waiting
    /// for routers.
    RoutesFirst,
    /// Breaks disruption permit (V1): every voluntary stop passes the safety check.
    StopChecked,
    /// Breaks permit revocation (V2): a permit stays valid after the loss of a standby on which it
    /// relies.
    LossRevokes,
    /// Breaks host replacement (B3a): the replacement of a lost host may bring existing data with
    /// it.
    SuccessorIsEmpty,
    /// Breaks failsafe time limit (K5): quorum confirmations still count after the limit.
    CertificatesEnd,
    /// Breaks failsafe expiry (K6): the Raft leader waits for only half of the failsafe time limit.
    HoldWaited,
    /// Breaks failsafe time limit (K5): the agent drops the limit as soon as the policy drops it.
    PromiseBinds,
    /// Breaks failsafe expiry (K6): the Raft leader relies on a time limit that the agent promised
    /// before it restarted.
    HoldOfThisStart,
    /// Breaks failsafe expiry (K6): failsafe mode counts as expired although an earlier run of the
    /// fencer had no limit.
    HoldOfEachRun,
    /// Breaks distinct approvers (H1): a single vote is enough for any approval.
    VotesCounted,
    /// Breaks distinct approvers (H1): the requester's own vote counts.
    TwoPerson,
    /// Breaks approval scope (H2): an approval allows a candidate that has less data than the
    /// approvers were shown.
    CeilingsBind,
    /// Breaks approval scope (H2): an approval stays valid after its time limit.
    ApprovalExpires,
    /// Breaks cross-region approval (H3): an approval request made before the fence stays open
    /// after the primary renews its lease.
    RenewalWithdraws,
    /// Breaks cross-region approval (H3): the policy allows a loss that the approvers have denied.
    DenialStays,
    /// Breaks freeze window approval (H6): an approval to fail over during a freeze also counts as
    /// an approval of the grant.
    FreezeYesSpent,
    /// Breaks returning primary precedence (H4): an approved lossy failover proceeds although the
    /// old primary is back.
    HolderFirst,
    /// Breaks guarded declaration change (H5): one person can weaken a policy that requires two.
    PolicyGuarded,
    /// Breaks verified fence hook (D14): any exit of a fence hook counts as proof that the host is
    /// off.
    HookVerified,
    /// Breaks verified fence hook (D14): an instance is made primary while a hook may still power
    /// off its host.
    HookEnds,
    /// With `sync_scope = "region"`, standbys in other regions also become synchronous standbys.
    SetOfRegion,
    /// With `sync_scope = "any"`, the standbys near the primary can form a quorum without a remote
    /// one.
    RemoteInEachQuorum,
    /// With `sync_scope = "any"`, the last remote synchronous standby is removed although the
    /// policy requires writes to block.
    LastRemoteStays,
    /// A new primary's synchronous standbys include standbys outside its region.
    SetFollowsCandidate,
    /// Breaks candidate eligibility (D4): a candidate may be outside `primary_regions`.
    PrimaryRegions,
    /// An instance may be declared outside `data_regions`.
    DataRegions,
    /// Any role that may declare services can add a region to their lists of allowed regions.
    AdminWidens,
    /// The Raft voters are assumed to survive the loss of a zone or region that contains half of
    /// them.
    MajorityOutside,
    /// The Raft leader transfers leadership to a preferred region immediately, without waiting for
    /// a quiet period.
    LeaderMovesWhenIdle,
    /// A switchover fences the primary however far its candidate is behind.
    CatchUpFirst,
    /// A switchover to another region does not wait for the standbys in that region to catch up.
    StandbysCatchUp,
    /// The guaranteed loss bound counts writes only until the last renewal, instead of until the
    /// end of failsafe mode.
    LossUntilHoldEnds,
    /// A failover does not avoid instances in an evacuated zone or region.
    FailoverAvoidsClosed,
    /// An evacuation moves primaries into a zone or region that another evacuation has closed.
    MoveAvoidsClosed,
    /// An approval of a whole evacuation allows every tier the highest loss limit of any tier.
    CeilingOfTier,
    /// A planned evacuation or failback begins without first moving one service as a canary.
    CanaryAlone,
    /// A planned evacuation or failback continues after one of its switchovers has failed.
    FailureStopsMove,
    /// Breaks timeline divergence (D16): a running standby follows another instance without
    /// comparing their histories.
    FollowCompares,
    /// Breaks witness confirmation (K7): a quorum confirmation in lease mode does not wait for
    /// every witness to flush.
    EachWitness,
    /// Breaks witness confirmation (K7) and recovery point deadline (H7): the agent stops requiring
    /// a witness while a renewal that listed it can still be the last one in the Raft log.
    WitnessesBind,
    /// Breaks witness fencing (K8): lease expiry alone counts as a fencing proof despite failsafe
    /// mode.
    HoldNeedsWitness,
    /// Breaks witness fencing (K8): the Raft leader does not wait for a TTL after a witness's last
    /// flush.
    WitnessAwaited,
    /// Breaks witness fencing (K8) and recovery point bound (H8): the primary's promise bounds the
    /// loss even if the candidate lacks some of a witness's WAL.
    LossOfWitness,
    /// Breaks recovery point deadline (H7): while commits succeed, the fencer's deadline may exceed
    /// the confirmed instant plus the RPO.
    DeadlineWithinRpo,
    /// Breaks recovery point deadline (H7): writes are unblocked before the other region has caught
    /// up.
    BlockLasts,
    /// Breaks automatic failover approval (H9): a failover proceeds without the approval that the
    /// policy requires.
    PolicyAsks,
    /// Breaks clean source shutdown (O4): an old shutdown checkpoint counts as the end of the
    /// external primary's WAL.
    SourceStayedDown,
    /// Breaks the missing former primary rule (G1): a standby gets the first grant although the
    /// former primary does not report.
    FormerPrimaryFenced,
    /// Breaks post-restore fencing wait (G2): the grant follows immediately after the standbys
    /// detach.
    WaitsAfterDetach,
    /// Breaks post-restore fencing wait (G2): a standby that has not detached is ignored.
    EachStandbyDetached,
    /// Breaks post-restore fencing wait (G2): the wait is assumed to end even a failsafe mode that
    /// needs no witnesses.
    LoneHoldAsks,
    /// Breaks the possible later primary rule (G4): an instance that was removed after a restore
    /// counts as never having been primary.
    LaterPrimaryAsks,
    /// Breaks the missing former primary rule (G1): a copy of the former primary's volume on
    /// another disk counts as that primary.
    CopyIsNoFormerPrimary,
    /// Fence acknowledgements from the synchronous standbys count as proof that nothing is lost,
    /// even for commits that did not wait for them.
    UnprotectedLossUnknown,
    /// Breaks lossless drill (V4): a drill that simulates losing a zone or region may promote a
    /// candidate that lacks commits.
    DrillLosesNothing,
    /// Breaks last copy recovery (B3b): an automatic failover considers quarantined data.
    LastCopyByOperator,
    /// Breaks last copy recovery (B3b): the fence acknowledgement of an instance with untrusted
    /// data counts toward fencing proof and candidate completeness.
    DoubtedReceipt,
    /// Breaks last copy recovery (B3b): an approval request stays valid after its candidate's disk
    /// changes.
    ApprovalBindsDisk,
    /// Breaks last copy recovery (B3b): data that was released from quarantine for a failover stays
    /// released after the failover is aborted.
    AbortQuarantines,
    /// Breaks last copy recovery (B3b): the data is trusted as soon as it is promoted, before it is
    /// replicated to the new synchronous standbys.
    DoubtUntilCovered,
    /// Breaks cascading replication (D20): a standby that could be synchronous streams from another
    /// standby.
    MemberWithoutRelay,
    /// Breaks clone freshness (D21): a synchronous standby or a witness clones a declared source
    /// without proof that the source is current.
    CloneSourceMayLag,
    /// Breaks witness fencing (K8) and recovery point bound (H8): an instance with a new disk
    /// remains a witness.
    NewDiskIsNoWitness,
    /// Breaks witness fencing (K8): after the lease expires, a different fencer may continue
    /// failsafe mode.
    HoldOfSameFencer,
    /// Breaks witness fencing (K8) and unique host identity (A5): an agent start on another host
    /// counts as proof that failsafe mode without witnesses has ended.
    OwnHostProves,
    /// Breaks witness confirmation (K7): a newly declared failsafe mode takes effect before a
    /// renewal that reports it is committed.
    HoldAfterCommit,
    /// Breaks recovery point deadline (H7): renewals promise a newly declared RPO although the
    /// standbys already lag by more.
    RpoNamedWhenKept,
    /// Breaks recovery point deadline (H7): a policy change unblocks writes although the Raft log
    /// still contains the promised RPO.
    RpoOutlastsPolicy,
    /// Breaks recovery point bound (H8): the RPO bounds the loss although the agent has restarted
    /// since it promised the RPO.
    RpoOfThisStart,
    /// Breaks recovery point bound (H8): every promotion in another region suspends the blocking of
    /// writes for the RPO.
    LiftIsChosen,
    /// Breaks recovery point bound (H8): the blocking of writes stays suspended after a renewal has
    /// promised the RPO again.
    LiftEnds,
    /// Breaks standby session keepalive (Q6): reports also keep alive a session that has confirmed
    /// a grant.
    ReportExtendsNoRight,
    /// Breaks standby session keepalive (Q6): a new Raft leader ignores that reports to the former
    /// leader may have kept a session alive.
    NewTermKeepsSessions,
    /// Breaks idle clock check (Q7): an idle primary compares clocks rarely although its lease
    /// expiry can count as a fencing proof.
    ClockComparedOften,
    /// Breaks coordinator overload protection (Q8): the Raft leader expires any number of sessions
    /// at once.
    ExpiriesLimited,
    /// Breaks coordinator overload protection (Q8): the rate limit also delays an expiry that a
    /// failover is waiting for.
    ProofsExpireAtOnce,
    /// Breaks early holder expiry (C1): renewals do not extend the fencer's deadline during a
    /// promotion.
    PromotionExtended,
    /// Breaks monotonic deadline (F2): a renewal sets the fencer's deadline before the promotion
    /// step has done so.
    PromotionArmsFirst,
    /// Breaks agent takeover (E2): a primary with standbys replaces its fencer, and so loses its
    /// lease.
    PrimaryKeepsFencer,
    /// Breaks external source selection (O1): a standby streams although the external primary's
    /// commits would wait for it.
    SourceNeverWaits,
    /// Breaks external source selection (O1): a standby follows an external primary on an older
    /// timeline than its own.
    SourceIsNewest,
    /// Breaks external takeover approval (O2): the first grant promotes a standby of an external
    /// primary.
    NoFirstGrantToCopy,
    /// Breaks external takeover approval (O2): a new declaration can stop following the external
    /// primary without a takeover.
    FollowStaysDeclared,
    /// Breaks external takeover approval (O2): an approval stays valid after the list of external
    /// hosts changes.
    ApprovalNamesHosts,
    /// Breaks external takeover approval (O2): `apply` grants a takeover without an approval.
    TakeoverApproved,
    /// Breaks external primary probe (O3): a probe from before the takeover command counts.
    ProbedSinceCommand,
    /// Breaks external primary probe (O3): a takeover proceeds although an agent has found a
    /// writable host.
    NoWritableSource,
    /// Breaks cascading replication (D20): a standby uses its normal replication name when it
    /// streams from another standby.
    RelayedName,
    /// Breaks clone freshness (D21): a clone of a standby need not contain a checkpoint that the
    /// primary wrote after the clone began.
    CloneHasMark,
    /// Breaks standby file linking (R10): a standby links its relation files regardless of the
    /// checkpoint at which its copy stopped.
    LinksAtCheckpoint,
    /// Breaks takeover role creation (O5): the promoted standby keeps the epochs written by the
    /// Regent cluster that managed the external primary.
    ForeignEpochsRemoved,
    /// Breaks the superseded approval request rule (H10): a request keeps its candidate when a
    /// candidate with more data returns.
    BetterCandidateReplaces,
    /// Breaks the superseded approval request rule (H10): a request stays open when a restart
    /// changes its candidate's data.
    ChangedDataReplaces,
    /// Breaks single-use grant (N2) and new replication history (N6): a primary whose history has
    /// changed continues under its old grant.
    HistoryKept,
    /// Breaks promotion position check (N3): a candidate is promoted with less data than its grant
    /// was based on.
    PromotesAtLeast,
    /// Breaks restarted primary ranking (N4): a driver-managed former primary counts as having
    /// every commit, whatever data it restarted with.
    HolderCompetes,
    /// Breaks write extent evidence (N5): a former primary's position after a restart is taken as
    /// the end of its writes.
    EndByResignation,
    /// Breaks data lineage (N7): the name of a replication history alone determines the epoch, even
    /// for a position before the fork.
    BelowFork,
    /// Breaks the empty candidate rule (N8): a policy that accepts any loss promotes a candidate
    /// without data.
    EmptyAsks,
    /// Breaks standby preservation (N9): a fence kills a candidate that was never instructed to
    /// promote.
    SparesCandidate,
    /// Breaks standby preservation (N9): a candidate that has recorded its grant counts as
    /// instructed to promote, although its driver was never called.
    SparesUntold,
    /// Breaks standby preservation (N9): a fence spares a candidate although its driver was
    /// instructed to promote it.
    KillsPromotingCandidate,
    /// Breaks the stalled primary rule (H11): a primary that still runs is fenced before approval
    /// is requested.
    RunningPrimaryAsks,
    /// Breaks lossless switchover (N12): the candidate of a switchover may lack data within the
    /// loss bound.
    SwitchoverHoldsEnd,
    /// Breaks singleton start (N13): a program starts before a renewal has confirmed its grant.
    ProgramConfirmed,
    /// Breaks the unknown replication position rule (N15): an unknown position is compared as the
    /// number that encodes it.
    UnknownByLastSeen,
    /// Breaks the incomparable servers rule (N16): the first grant needs no approval when positions
    /// are unknown.
    UnknownFirstAsks,
    /// Breaks the outdated wait rule (N18): an agent refuses the restored coordinators' order to
    /// wait, so its server never reports a position.
    OutdatedWait,
    /// Breaks halt precedence (R2): an agent obeys an outdated cutover instruction. The simulator
    /// disables this rule with `--omit`.
    OrdersRise,
    /// Breaks log durability (S10): the Raft log acknowledges an entry before its fdatasync.
    LogSynced,
    /// Breaks linearizable read (S11): the Raft leader answers a read without contacting a quorum.
    ReadIndex,
    /// Breaks ordered watch delivery (S12): a resumed watch skips one event.
    WatchResumes,
    /// Breaks the stale command rule (S4): the epoch guard accepts every epoch.
    GuardCompares,
    /// Breaks verified process termination (F6): a container's fencer treats its kill request as
    /// proof, without waiting for the supervisor's answer.
    SupervisorFindsNone,
    /// Breaks inherited fencer lock (F7): any free lock counts as proof that the earlier fencer has
    /// ended, even a lock file from a volume snapshot.
    SameLock,
    /// Breaks inherited fencer lock (F7): after a container restart, an earlier fencer whose fate
    /// was unknown counts as ended.
    DoubtPassesOn,
    /// Breaks the last primary release rule (G5): a primary that was replaced after the first step
    /// of its release is opened as a primary.
    ReleasesLastPrimary,
    /// The failure forecast ignores the coordinators on a host that stops.
    ForecastSeesHosts,
    /// The failure forecast relies on a standby that does not stream.
    ForecastSeesStreams,
    /// The failure forecast ignores the WAL replay that precedes a new replication stream.
    ForecastSeesReplay,
    /// The failure forecast relies on a standby that is still catching up.
    ForecastSeesLag,
    /// The failure forecast ignores a hard RPO.
    ForecastSeesRpo,
    /// The failure forecast expects failsafe mode to continue after its witnesses are lost.
    ForecastSeesWitnesses,
}

mod lists;
#[cfg(any(test, feature = "mutants"))]
mod switch;

#[cfg(any(test, feature = "mutants"))]
pub use switch::{is_rule_disabled, leave_out_in_this_process, with_rule_disabled};

/// True if the rule is disabled, which is never the case in a production build.
#[cfg(not(any(test, feature = "mutants")))]
pub const fn is_rule_disabled(_rule: Mutant) -> bool {
    false
}

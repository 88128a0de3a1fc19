//! Rules that tests, the simulator and the fault suite leave out, one at a time, to show that they notice.
//!
//! Without the feature `mutants`, which the product does not enable, [`leaves_out`] is `false` and
//! nothing can change that. With it a thread says which rule its own runs leave out, or a test build
//! says so for its whole process.

/// One rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// D, OUT (c): one receipt of each set is enough.
    OutCounts,
    /// D, COMPLETE: any recruit is complete.
    CompleteOverSets,
    /// D, FREE: a candidate needs no receipt that says where its WAL ends. Nothing breaks without
    /// this rule alone. COMPLETE asks for that receipt as well, and people are asked only about a
    /// candidate that has one.
    FreeReceipt,
    /// D, grant: C forgets the sets of before.
    UncoveredKept,
    /// D, H: what a grant excuses is forgotten at once, and not when its holder has covered its set.
    LossKept,
    /// D, Covered: names are in force as soon as they are written.
    CoveredByNewTransaction,
    /// D: a receipt is sent before what it promises is on disk, the order to promise it included.
    PromiseSynced,
    /// B, S4: a directive below the highest is obeyed.
    LowerDirectiveRefused,
    /// B: any start is accepted.
    StartsJudged,
    /// C1: the holder's clock needs no margin.
    HolderMargin,
    /// C1: the time to stop is not planned for.
    FenceBudget,
    /// C2: a session may be taken when three quarters of its time are over, the longest that its epoch
    /// was ever promised.
    LaterClock,
    /// C8: a grant counts before a renewal named it.
    GrantRenewed,
    /// D, detach: the upstream stays on disk.
    DetachedOnDisk,
    /// D: a candidate is promoted without the names of its set. Nothing breaks without this rule
    /// alone. The names on a standby match no standby, and a primary lets clients in only after a
    /// commit was proved under the names of its set.
    NamesBeforePromotion,
    /// D: one set follows another directly.
    NamesThroughNobody,
    /// E3: an instance that is down stays what it was.
    ClosedOnDisk,
    /// E4: any renewal starts a primary again.
    RenewalAfterCrash,
    /// K: a primary that is shut needs no deadline, in whatever mode.
    ShutKeepsDeadline,
    /// D: renewals go on under a fence.
    FenceRefusesRenewals,
    /// K: certificates count though a fence is known. No write breaks without this rule alone: a
    /// certificate is the return of a commit under the committed set, and OUT (c) proves that none
    /// returns any more. What it ends in time is reads of what has been replaced.
    CertificatesLatched,
    /// D: standbys are detached before the old primary has resigned.
    CutAfterResign,
    /// H: any loss is within the bound.
    LossBound,
    /// D, receipts: the end of the WAL of an instance that is down is said with the epochs that this
    /// start of its agent has seen, and not with those that the WAL may carry.
    EndCarriesDirective,
    /// D (docs/adr/0012): a promotion takes the next number that its instance knows of.
    TimelineSetAside,
    /// E5: the receipts of the sync set prove the end of a paused primary whose commits skip that set.
    UnprotectedPauseAsks,
    /// E6: a primary gets a grace period although the expiry of its lease may count as a proof.
    GraceNeedsQuorum,
    /// E6: the grace period begins before a renewal has told the log of it.
    GraceAfterCommit,
    /// E6: the next agent calls its fencer armed while that still has the long deadline.
    WeakUntilShortened,
    /// E6: the wait after a restore of the coordinators is shorter than the grace period.
    RestoreAwaitsGrace,
    /// K10: a renewal makes a promise that the record on disk does not cover.
    RecordedFirst,
    /// K10: the agent assumes that a failed write has left the old record on disk.
    FailedWriteMayLand,
    /// K10: the hold limit counts from the restart of the agent.
    LimitOutlastsRestart,
    /// K10: the record of an earlier server or fencer counts.
    RecordOfSameServer,
    /// E5: a pause is obeyed below the level at which renewals can say so.
    PauseNeedsLevel,
    /// E5: the fencer loses its deadline before a renewal that names the pause is in the log.
    PauseCommitted,
    /// E5: a lapse proves an end, whatever the last renewal said of a pause.
    LapseUnpaused,
    /// C8: a lease of an earlier grant counts under the directive of a later one. Nothing breaks
    /// without this rule alone. An instance that leads no more was ended, and after that no earlier
    /// renewal counts.
    LeaseOfGrant,
    /// E2: a start that is said again is no stranger to the lease.
    StrangerWaits,
    /// E4: a primary that was ended by order is started again by a renewal of before.
    RenewalAfterStop,
    /// D, OUT (a): what a fencer saw in another boot of a machine proves an end in this one.
    ProofOfThisBoot,
    /// D, OUT (a) and (b), E1: a fencer without a namespace proves an end as any other.
    WeakProvesNothing,
    /// S8: an agent is named the primary by what its loop last knew, whenever it is asked.
    NamingEnds,
    /// D: a standby is promoted with its readers in.
    ReadersShut,
    /// C3: a node believes a renewal from when it applied it, and not from when it asked for a read index
    /// below it.
    BelievedFromRound,
    /// S8: a node's routes name the holder of a lease, whatever the node believes.
    RoutesBelieve,
    /// K9: the leader confirms a hold although the primary is fenced.
    HeldRouteUnfenced,
    /// K9: a confirmation lasts a whole ttl, however old the standbys' reports are.
    HeldRouteAges,
    /// K9: in lease mode a keepalive confirms a hold, although the witness has flushed no new WAL.
    HeldRouteByFlush,
    /// S8 (docs/adr/0015): a planned fence waits for no router.
    RoutesFirst,
    /// V1: each stop passes the check.
    StopChecked,
    /// V2: a permit outlasts the loss of a standby on which it relies.
    LossRevokes,
    /// B3a: a new host in the place of a lost one may bring data with it.
    SuccessorIsEmpty,
    /// K5: certificates count beyond the hold limit.
    CertificatesEnd,
    /// K6: a hold lapses after half of its limit.
    HoldWaited,
    /// K5: a limit is dropped as soon as the policy drops it.
    PromiseBinds,
    /// K6: a hold lapses by what an earlier start of the agent promised.
    HoldOfThisStart,
    /// K6: a hold lapses though an earlier run of the fencer had no limit.
    HoldOfEachRun,
    /// H1: one yes grants an approval.
    VotesCounted,
    /// H1: the requester's own yes counts.
    TwoPerson,
    /// H2: an approval allows a candidate that holds less than was shown.
    CeilingsBind,
    /// H2: an approval counts after its time.
    ApprovalExpires,
    /// H3: a question before the fence stays open after a renewal.
    RenewalWithdraws,
    /// H3: the policy allows a loss that people have denied.
    DenialStays,
    /// H6: a yes that lets a failover pass a freeze stays as an approval of the grant.
    FreezeYesSpent,
    /// H4: an approved loss goes before an old primary that is back.
    HolderFirst,
    /// H5: one person can weaken a policy that needs two.
    PolicyGuarded,
    /// D14: each end of a fence hook proves that the host is off.
    HookVerified,
    /// D14: an instance is granted while a hook may still switch its host off.
    HookEnds,
    /// With `sync_scope = "region"`, standbys of each region are members.
    SetOfRegion,
    /// With `sync_scope = "any"`, the standbys near the primary are a quorum.
    RemoteInEachQuorum,
    /// With `sync_scope = "any"`, the last remote member leaves though the policy blocks.
    LastRemoteStays,
    /// The set of a grant takes recruits from outside the candidate's region.
    SetFollowsCandidate,
    /// D, FREE: a candidate may be outside `primary_regions`.
    PrimaryRegions,
    /// An instance may be declared outside `data_regions`.
    DataRegions,
    /// Each role that declares services may add a region to their lists.
    AdminWidens,
    /// The voters survive the loss of an area that has half of them.
    MajorityOutside,
    /// The leader hands over to a preferred region at once.
    LeaderMovesWhenIdle,
    /// A switchover is fenced however far its candidate is behind.
    CatchUpFirst,
    /// A switchover to another region waits for no standby there.
    StandbysCatchUp,
    /// H: the guaranteed loss ends at the last renewal, and not with the hold.
    LossUntilHoldEnds,
    /// A failover takes an instance in a closed area as any other.
    FailoverAvoidsClosed,
    /// An evacuation moves into an area that another one has closed.
    MoveAvoidsClosed,
    /// A yes to a whole move allows each tier the highest of its ceilings.
    CeilingOfTier,
    /// A planned move begins without a canary.
    CanaryAlone,
    /// A planned move goes on after one of its switchovers has failed.
    FailureStopsMove,
    /// D16: a running standby follows another instance without comparing their histories.
    FollowCompares,
    /// K7: a certificate in lease mode needs the flush of each witness.
    EachWitness,
    /// K7, H7: witnesses bind as long as a renewal that named them can be the last one in the log.
    WitnessesBind,
    /// K8: under a hold, a lapse alone proves nothing.
    HoldNeedsWitness,
    /// K8: the leader waits for a ttl after the last flush of a witness.
    WitnessAwaited,
    /// K8, H8: a promise bounds the loss only of a candidate that has all WAL of a witness.
    LossOfWitness,
    /// H7: while commits return, no deadline passes the confirmed instant plus the RPO.
    DeadlineWithinRpo,
    /// H7: a block lasts until the other region has caught up.
    BlockLasts,
    /// H9: an automatic failover for which the policy asks needs a yes.
    PolicyAsks,
    /// O4: an old shutdown checkpoint counts as the end of the source.
    SourceStayedDown,
    /// G1: a standby gets the first grant although the former primary does not report.
    FormerPrimaryFenced,
    /// G2: the grant follows the detach at once.
    WaitsAfterDetach,
    /// G2: a standby that has not detached does not matter.
    EachStandbyDetached,
    /// G2: the wait also ends a hold without witnesses.
    LoneHoldAsks,
    /// G4: an instance that was removed after a restore counts as never having been primary.
    LaterPrimaryAsks,
    /// G1: a copy of the former primary's volume on another disk counts as that primary.
    CopyIsNoFormerPrimary,
    /// D: the receipts of the sync set prove that nothing is lost, also of commits that skipped it.
    UnprotectedLossUnknown,
    /// V4: the loss of an area in a drill grants only a candidate with each commit.
    DrillLosesNothing,
    /// B3b: a fence that the leader opens admits quarantined data.
    LastCopyByOperator,
    /// B3b: the receipt of an instance in doubt counts for OUT and COMPLETE.
    DoubtedReceipt,
    /// B3b: an approval request outlasts the disk of its candidate.
    ApprovalBindsDisk,
    /// B3b: admitted data stays out of quarantine after the failover is aborted.
    AbortQuarantines,
    /// B3b: the doubt ends with the grant, before the new set is covered.
    DoubtUntilCovered,
    /// D20: a standby that could be in the sync set gets a relay.
    MemberWithoutRelay,
    /// D21: a member of the sync set or a witness clones a declared source without a proof.
    CloneSourceMayLag,
    /// K8, H8: an instance with a new disk remains a witness.
    NewDiskIsNoWitness,
    /// K8: after a lapse, any fencer continues the hold.
    HoldOfSameFencer,
    /// K8, A5: a start on another host proves the end of a hold without witnesses.
    OwnHostProves,
    /// K7: a newly declared hold begins before a renewal that names it is in the log.
    HoldAfterCommit,
    /// H7: renewals promise a newly declared RPO although the standbys already lack more.
    RpoNamedWhenKept,
    /// H7: a block ends with the policy, although the log still has the promise.
    RpoOutlastsPolicy,
    /// H8: the RPO bounds the loss although the agent has started again since its promise.
    RpoOfThisStart,
    /// H8: every grant in another region lifts the block.
    LiftIsChosen,
    /// H8: the block stays lifted after a renewal has promised the RPO again.
    LiftEnds,
    /// Q6: reports also keep a session that has named a grant.
    ReportExtendsNoRight,
    /// Q6: a new leader ignores that reports to the former leader may have kept a session.
    NewTermKeepsSessions,
    /// Q7: a resting primary compares its clock rarely although its lapse can be a proof.
    ClockComparedOften,
    /// Q8: the leader expires any number of sessions at once.
    ExpiriesLimited,
    /// Q8: the limit also delays an expiry that a failover waits for.
    ProofsExpireAtOnce,
    /// C1: renewals do not extend the deadline during a promotion.
    PromotionExtended,
    /// F2: a renewal arms the fencer before the step of the promotion has done so.
    PromotionArmsFirst,
    /// E2: a primary with standbys replaces its fencer, and so loses its lease.
    PrimaryKeepsFencer,
    /// O1: a copy streams although the commits of the source would wait for it.
    SourceNeverWaits,
    /// O1: a copy follows a primary on an older timeline than its own.
    SourceIsNewest,
    /// O2: the first grant gives the role to a copy.
    NoFirstGrantToCopy,
    /// O2: a declaration can end the following without a takeover.
    FollowStaysDeclared,
    /// O2: an approval outlasts a change of the listed hosts.
    ApprovalNamesHosts,
    /// O2: `apply` grants a takeover without an approval.
    TakeoverApproved,
    /// O3: a probe from before the command counts.
    ProbedSinceCommand,
    /// O3: a takeover proceeds although an agent has found a writable host.
    NoWritableSource,
    /// D20: a stream from a relay has the standby's own name.
    RelayedName,
    /// D21: a clone of a standby needs no checkpoint that the primary wrote after the clone began.
    CloneHasMark,
    /// R10: a standby links its relation files wherever its copy has stopped.
    LinksAtCheckpoint,
    /// O5: a promoted copy keeps the epochs of the source's own Regent.
    ForeignEpochsRemoved,
    /// H10: an approval request keeps its candidate when one with more data returns.
    BetterCandidateReplaces,
    /// H10: an open approval request stays when a restart changes the data of its candidate.
    ChangedDataReplaces,
    /// N2, N6: a primary whose history has changed goes on under its grant.
    HistoryKept,
    /// N3: a candidate is promoted with less than the position that its grant has judged.
    PromotesAtLeast,
    /// N4: a former primary behind a driver is complete, whatever it has restarted with.
    HolderCompetes,
    /// N5: the position of a former primary after its restart is the end of its writes.
    EndByResignation,
    /// N7: the name of a history alone gives the epoch, even below its fork.
    BelowFork,
    /// N8: a policy that accepts any loss promotes an empty candidate.
    EmptyAsks,
    /// N9: a fence kills a candidate that was never told to promote.
    SparesCandidate,
    /// N9: a candidate that has noted its grant counts as told to promote, although no call was sent.
    SparesUntold,
    /// N9: a candidate is spared although its driver was told to promote it.
    KillsPromotingCandidate,
    /// H11: a primary that still runs is fenced before the approval request.
    RunningPrimaryAsks,
    /// N12: the loss bound excuses the candidate of a switchover.
    SwitchoverHoldsEnd,
    /// N13: a program starts before a renewal has confirmed its grant.
    ProgramConfirmed,
    /// N15: an unknown position is compared as the number that encodes it.
    UnknownByLastSeen,
    /// N16: the first grant needs no approval when positions are unknown.
    UnknownFirstAsks,
    /// R2: an agent obeys an older order of a cutover. The simulator leaves it out with `--omit`.
    OrdersRise,
    /// S10: the log acknowledges an entry before its fdatasync.
    LogSynced,
    /// S11: a leader answers a read without asking a quorum.
    ReadIndex,
    /// S12: a watch goes on one event late.
    WatchResumes,
    /// S4: a guard admits every epoch.
    GuardCompares,
    /// F6: a container's fencer takes its request for a kill as the proof, without the keeper's answer.
    SupervisorFindsNone,
    /// F7: each free lock proves the end of the earlier fencer, also the lock of a snapshot.
    SameLock,
    /// F7: a restart of the container turns a doubt about an earlier fencer into a proof.
    DoubtPassesOn,
    /// The forecast ignores the coordinators on a host that stops.
    ForecastSeesHosts,
    /// The forecast counts on a standby that does not stream.
    ForecastSeesStreams,
    /// The forecast ignores the replay that precedes a new stream.
    ForecastSeesReplay,
    /// The forecast counts on a standby that is still catching up.
    ForecastSeesLag,
    /// The forecast ignores a hard RPO.
    ForecastSeesRpo,
    /// The forecast expects a hold to outlive its witnesses.
    ForecastSeesWitnesses,
}

mod lists;
#[cfg(any(test, feature = "mutants"))]
mod switch;

#[cfg(any(test, feature = "mutants"))]
pub use switch::{leave_out_in_this_process, leaves_out, with};

/// Whether the rule is left out: never.
#[cfg(not(any(test, feature = "mutants")))]
pub const fn leaves_out(_rule: Mutant) -> bool {
    false
}

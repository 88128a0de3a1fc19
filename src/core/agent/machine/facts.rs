//! The current time and the state of the lease session and the fencer. The agent's state machine
//! cannot read these itself, so the I/O layer reads them and passes them in with every event.

use crate::agent::RenewalReports;
use crate::agent::hold::FailsafeLimit;
use crate::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::lease::HolderClock;
use crate::lease::holder::{EpochStatus, VoidReason};
use crate::role::observe::FencerSummary;
use crate::role::{FencerGuarantee, MachineBoot, PrimaryStopInstant};
use crate::time::ClockReading;

/// The clock, session and fencer state at one instant, passed to the agent's state machine with
/// each event.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentFacts {
    /// The current time. It is read after the other fields, so that a lease never appears to have
    /// more time left than it does.
    pub now: ClockReading,
    /// The state of the agent's session with the coordinators, or `None` if no session has been
    /// opened yet.
    pub session: Option<SessionFacts>,
    /// The fencer's state, according to its last answer.
    pub fencer: FencerFacts,
    /// True if a write of the agent state file has timed out and the disk has still not completed
    /// it.
    pub is_disk_stalled: bool,
    /// Milliseconds since the upstream last answered a probe, or `None` if no answer is known.
    pub upstream_answered_ms: Option<u64>,
}

/// The state of the agent's session with the coordinators and of its lease, as measured on the
/// agent's own clock.
#[derive(Clone, Copy, Debug)]
pub struct SessionFacts {
    pub id: SessionId,
    /// The session's TTL, in milliseconds.
    pub ttl_ms: u64,
    /// The revision of the grant whose status is given in [`Self::standing`], or 0 if there is no
    /// grant.
    pub grant: Revision,
    /// Whether the session holds a confirmed lease for `grant`. See the grant confirmation rule
    /// (C8).
    pub standing: EpochStatus,
    /// The renewal that last extended the lease, and the time at which the agent must consider the
    /// lease expired. See the early holder expiry rule (C1).
    pub deadline: Option<(RenewalNumber, ClockReading)>,
    /// Until when the agent may assume that the coordinators still consider its session alive. This
    /// gives no permission to accept writes. See [`HolderClock::session_alive_until`].
    pub heard_until: Option<ClockReading>,
    /// When the lease would expire if a renewal were sent now and acknowledged.
    pub expiry_if_renewed: ClockReading,
    /// When the newest acknowledged lease renewal was sent.
    pub renewed_at: Option<ClockReading>,
    /// The shortest failsafe time limit promised by any renewal that could be the last one in the
    /// Raft log, or `None` if that is unknown. See [`RenewalReports::shortest_failsafe_limit`].
    pub promised_limit: Option<FailsafeLimit>,
    /// The maintenance pause (E5) reported by the newest renewal that is known to be committed, if
    /// any.
    pub committed_pause: Option<Revision>,
    /// True if the newest committed renewal states that the primary may continue in failsafe mode,
    /// under the witness confirmation rule (K7).
    pub is_hold_committed: bool,
    /// True if the newest committed renewal states that the fencer is not guaranteed to kill
    /// PostgreSQL when the lease expires. The shutdown grace period (E6) requires this.
    pub is_weak_committed: bool,
    /// True if every renewal that could be the last one in the Raft log makes the same promises as
    /// the next renewal. See [`RenewalReports::are_promises_settled`].
    pub are_promises_settled: bool,
    /// The reason why the session has ended, or `None` if it has not.
    pub void_reason: Option<VoidReason>,
}

impl SessionFacts {
    /// Captures the state of a session at `now`. `extended` is the last renewal whose
    /// acknowledgement extended the lease.
    pub fn read(
        clock: &mut HolderClock,
        reports: &RenewalReports,
        extended: RenewalNumber,
        grant: Revision,
        now: ClockReading,
    ) -> Self {
        let epoch = Epoch { incarnation: clock.session().incarnation, revision: grant };
        Self {
            id: clock.session().session,
            ttl_ms: clock.session().ttl_ms,
            grant,
            standing: if grant.0 > 0 { clock.epoch_status(now, epoch) } else { EpochStatus::Over },
            deadline: clock.valid_until().map(|until| (extended, until)),
            heard_until: clock.session_alive_until(),
            expiry_if_renewed: clock.valid_until_if_renewed(now),
            renewed_at: clock.renewed_at(),
            promised_limit: reports.shortest_failsafe_limit(),
            committed_pause: reports.last_committed_ref().and_then(|report| report.pause),
            is_hold_committed: reports
                .last_committed_ref()
                .and_then(|it| it.promises.as_ref())
                .is_some_and(|it| it.hold.is_some()),
            is_weak_committed: reports
                .last_committed_ref()
                .is_some_and(|it| it.armed == FencerGuarantee::Weak),
            are_promises_settled: reports.are_promises_settled(),
            void_reason: clock.session_end_reason(),
        }
    }
}

/// The state of the fencer (the process that kills PostgreSQL at a deadline), according to its last
/// answer.
#[derive(Clone, Copy, Debug, Default)]
pub struct FencerFacts {
    /// Identifies this fencer process. Under the agent takeover rule (E2), a new agent inherits the
    /// lease only if the fencer is still the same.
    pub run: Nonce,
    /// Identifies the current boot of the host.
    pub boot: MachineBoot,
    /// True if the database server cannot outlive the fencer. See the process containment rule
    /// (E1).
    pub is_armed: bool,
    /// True if killing the server has taken longer than the time budgeted for it. A lease expiry
    /// then no longer proves that the server has stopped. See the lease timing budget rule (C6).
    pub is_slow: bool,
    /// True if the fencer is running a server, or is stopping one.
    pub is_busy: bool,
    /// When the running server was started, or `None` if no server is running.
    pub started_at: Option<ClockReading>,
    /// True if a server is running and the fencer has no deadline at which to kill it.
    pub runs_without_deadline: bool,
    /// Sequence number of the newest deadline that the fencer has received.
    pub deadline_number: RenewalNumber,
    /// The time at which the fencer will kill the server, or `None` if it has no deadline.
    pub deadline: Option<ClockReading>,
    /// The newest maintenance pause for which the fencer dropped its deadline, or 0 if it never
    /// has.
    pub pause: Revision,
    /// The fencer's newest durable record of a server exit, if any.
    pub last_end: Option<ServerExitRecord>,
    /// The fencer's timing figures and capabilities, for display to operators.
    pub guard: FencerSummary,
}

/// The fencer's durable record that all processes of a server have exited.
#[derive(Clone, Copy, Debug)]
pub struct ServerExitRecord {
    /// Sequence number of the record. It increases with each record on a host.
    pub sequence: u64,
    /// Identifies the fencer process that wrote the record.
    pub written_by: Nonce,
    /// The time by which all of the server's processes had exited.
    pub at: PrimaryStopInstant,
}

impl FencerFacts {
    /// Returns true if the server is guaranteed to have stopped once the fencer's deadline has
    /// passed.
    pub fn guarantees_kill(&self) -> bool {
        self.is_armed && !self.is_slow
    }

    /// Returns the fencer's current deadline with its sequence number, or `None` if it has no
    /// deadline.
    pub fn numbered_deadline(&self) -> Option<(RenewalNumber, ClockReading)> {
        self.deadline.map(|until| (self.deadline_number, until))
    }

    /// Returns when the last server stopped, or `None` if a server is running or the time is not
    /// known. The coordinators use this time to bound the data loss of a failover. `heard` is the
    /// sequence number of the newest server exit that the agent has been notified of.
    ///
    /// A record from an earlier fencer process does not count. That fencer may have started another
    /// server and died with it, leaving no record. A stop time that is too early would understate
    /// the possible loss.
    pub fn server_stopped_at(&self, heard: u64) -> Option<PrimaryStopInstant> {
        let end = self.last_end.filter(|_| self.started_at.is_none())?;
        (end.written_by == self.run && end.sequence >= heard).then_some(end.at)
    }

    /// Returns true if the running server was started after the exit whose record has this sequence
    /// number.
    pub fn has_server_started_since(&self, sequence: u64) -> bool {
        self.started_at.is_some() && self.last_end.map_or(0, |end| end.sequence) >= sequence
    }
}

//! The clock, the session and the fencer, as the shell reads them before each event.

use crate::agent::RenewalReports;
use crate::agent::hold::FailsafeLimit;
use crate::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::lease::HolderClock;
use crate::lease::holder::{EpochStatus, VoidReason};
use crate::role::observe::FencerSummary;
use crate::role::{FencerGuarantee, MachineBoot, StopInstant};
use crate::time::ClockReading;

/// The facts of one instant.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentFacts {
    /// Read after the others, so that no right seems to last longer than it does.
    pub now: ClockReading,
    /// `None`: no session was opened yet.
    pub session: Option<SessionFacts>,
    /// The fencer's last answer.
    pub fencer: FencerFacts,
    /// The disk is still busy with a write of the notebook that timed out.
    pub is_disk_stalled: bool,
    /// The age of the upstream's last answer to a probe.
    pub upstream_answered_ms: Option<u64>,
}

/// The holder clock of the agent's session.
#[derive(Clone, Copy, Debug)]
pub struct SessionFacts {
    /// The session.
    pub id: SessionId,
    /// Its ttl.
    pub ttl_ms: u64,
    /// The mark that [`Self::standing`] is about.
    pub grant: Revision,
    /// Whether the session holds that mark (C8).
    pub standing: EpochStatus,
    /// The end of the session's right, and the renewal that it counts from (C1).
    pub deadline: Option<(RenewalNumber, ClockReading)>,
    /// [`HolderClock::heard_until`].
    pub heard_until: Option<ClockReading>,
    /// The end of the right, if a renewal left now.
    pub expiry_if_renewed: ClockReading,
    /// When the newest acknowledged renewal was sent.
    pub renewed_at: Option<ClockReading>,
    /// [`Reports::promised`].
    pub promised_limit: Option<FailsafeLimit>,
    /// The pause in the newest renewal that is known to be in the log (E5).
    pub committed_pause: Option<Revision>,
    /// That renewal names a hold in lease mode (K7).
    pub is_hold_committed: bool,
    /// That renewal calls the fencer weak (E6).
    pub is_weak_committed: bool,
    /// [`Reports::is_settled`].
    pub are_promises_settled: bool,
    /// Why the session is over.
    pub void_reason: Option<VoidReason>,
}

impl SessionFacts {
    /// Reads a session at `now`. `extended` is the renewal whose acknowledgement extended it last.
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
            promised_limit: reports.shortest_promised_limit(),
            committed_pause: reports.last_committed_ref().and_then(|report| report.pause),
            is_hold_committed: reports
                .last_committed_ref()
                .and_then(|it| it.promises.as_ref())
                .is_some_and(|it| it.hold.is_some()),
            is_weak_committed: reports
                .last_committed_ref()
                .is_some_and(|it| it.armed == FencerGuarantee::Weak),
            are_promises_settled: reports.are_promises_settled(),
            void_reason: clock.void_reason(),
        }
    }
}

/// The fencer, as it answered last.
#[derive(Clone, Copy, Debug, Default)]
pub struct FencerFacts {
    /// Names this run of the fencer (E2).
    pub run: Nonce,
    /// The boot of the machine.
    pub boot: MachineBoot,
    /// The server cannot outlive the fencer (E1).
    pub is_armed: bool,
    /// A kill took longer than its budget, so a lapse proves no end (C6).
    pub is_slow: bool,
    /// The fencer runs a server, or is stopping one.
    pub is_busy: bool,
    /// When the server that runs was started.
    pub started_at: Option<ClockReading>,
    /// A server runs without a deadline.
    pub runs_without_deadline: bool,
    /// The number of the newest deadline.
    pub deadline_number: RenewalNumber,
    /// That deadline; `None`: the fencer is disarmed.
    pub deadline: Option<ClockReading>,
    /// The newest pause that the fencer obeyed; 0: none.
    pub pause: Revision,
    /// The newest receipt on disk.
    pub last_end: Option<ServerExitRecord>,
    /// Figures for operators.
    pub guard: FencerSummary,
}

/// The fencer's receipt of the end of a server.
#[derive(Clone, Copy, Debug)]
pub struct ServerExitRecord {
    /// The receipts of a host have rising numbers.
    pub sequence: u64,
    /// The run of the fencer that wrote the receipt.
    pub written_by: Nonce,
    /// When no process was left.
    pub at: StopInstant,
}

impl FencerFacts {
    /// Whether the server has ended when a deadline has passed.
    pub fn guarantees_kill(&self) -> bool {
        self.is_armed && !self.is_slow
    }

    /// The newest deadline with its number.
    pub fn numbered_deadline(&self) -> Option<(RenewalNumber, ClockReading)> {
        self.deadline.map(|until| (self.deadline_number, until))
    }

    /// H: when the last server ended, if none runs. `heard` is the newest end that the agent has heard of.
    ///
    /// The receipt of an earlier fencer does not count. That fencer may have died with a later server and
    /// without a receipt, and an instant that is too early makes the bound of a loss too small.
    pub fn stopped_at(&self, heard: u64) -> Option<StopInstant> {
        let end = self.last_end.filter(|_| self.started_at.is_none())?;
        (end.written_by == self.run && end.sequence >= heard).then_some(end.at)
    }

    /// Whether the server that runs was started after the end with this receipt.
    pub fn has_started_since(&self, sequence: u64) -> bool {
        self.started_at.is_some() && self.last_end.map_or(0, |end| end.sequence) >= sequence
    }
}

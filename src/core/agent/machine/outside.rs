//! The part of the agent's state machine that follows an external primary, which Regent does not
//! manage (section O of `protocol.md`). It uses the results of probing the external hosts to choose
//! the host to stream from, limits repeated clones, and reports the external primary's state to the
//! coordinators.

use super::AgentMachine;
use crate::agent::outside::{ExternalFollowerState, ExternalPrimaryTracker, ExternalProbeRound};
use crate::agent::snapshot::ExternalFollowAction;
use crate::agent::{DataDirState, LocalInstanceState};
use crate::id::Epoch;
use crate::role::condition::ConditionKind;
use crate::role::outside::ExternalPrimaryReport;

/// Maximum number of consecutive clones after which the standby still could not stream. The agent
/// then gives up, because each clone puts load on the external primary. See the external source
/// selection rule (O1).
const MAX_FAILED_CLONES: u32 = 3;
const WAL_REMOVED_MESSAGE: &str = "after every clone, the source removed WAL before this standby could \
    stream it; not cloning again. Set policy.follow.slot_prefix, or raise wal_keep_size on the \
    source and restart this agent";

/// The state of an instance that replicates from an external primary.
#[derive(Debug, Default)]
pub(super) struct ExternalFollowState {
    pub source: ExternalPrimaryTracker,
    /// The reason why this host cannot be a standby of the external primary, or `None` if it can.
    cannot_follow: Option<String>,
    /// The last decision to follow an external host. It is kept to detect a change of host.
    followed: Option<ExternalFollowAction>,
    /// Number of clones made since the instance last streamed from the external primary.
    pub clone_count: u32,
}

fn describe_own_copy(local: &LocalInstanceState) -> ExternalFollowerState<'_> {
    let system_id = matches!(local.data, DataDirState::Present(_)).then_some(local.system_id);
    ExternalFollowerState {
        instance_name: &local.instance_name,
        system_id,
        wal_end: local.flushed_wal_position(),
    }
}

impl AgentMachine {
    pub(super) fn on_source_probed(&mut self, probe: Result<ExternalProbeRound, String>) {
        let was = self
            .source_report()
            .map(|it| (it.probed_for_takeover, it.writable_host, it.maybe_writable_reason));
        self.outside.cannot_follow = probe
            .map(|probe| {
                self.outside.source.record_probe_round(probe, describe_own_copy(&self.local))
            })
            .err();
        if was
            != self
                .source_report()
                .map(|it| (it.probed_for_takeover, it.writable_host, it.maybe_writable_reason))
        {
            self.outbox.report_now();
        }
    }

    /// Chooses which host of the external primary to follow, and sets a health condition if there
    /// is a problem with that primary.
    pub(super) fn choose_external_source(&mut self) {
        let order = self
            .instruction()
            .filter(|instruction| instruction.external_primary().is_some())
            .and_then(|it| it.outside);
        let (aim, fault) = match (order, &self.outside.cannot_follow) {
            (None, _) => (ExternalFollowAction::None, None),
            // This instance already has an epoch, so its service has taken over from the external
            // primary. The coordinators were restored from a backup that predates the takeover, and
            // will now choose a first primary, so report no fault.
            (Some(_), Some(_)) if self.agent_state.directive_number().epoch != Epoch::NONE => {
                (ExternalFollowAction::None, None)
            }
            (Some(_), Some(why)) => (ExternalFollowAction::None, Some(why.clone())),
            _ if self.outside.clone_count >= MAX_FAILED_CLONES
                && self.local.data == DataDirState::Broken =>
            {
                (ExternalFollowAction::Stay, Some(WAL_REMOVED_MESSAGE.to_owned()))
            }
            (Some(order), None) => {
                self.outside.source.record_received_wal(self.local.flushed_wal_position());
                self.outside
                    .source
                    .choose_action(order.takeover_revision, describe_own_copy(&self.local))
            }
        };
        // The external host has changed. As for a new desired role, discard the divergence check
        // and the step in progress, because they applied to the previous upstream.
        if matches!(aim, ExternalFollowAction::Follow(_))
            && self.outside.followed.replace(aim.clone()).is_some_and(|it| it != aim)
        {
            (self.local.diverged, self.work.failure_count, self.work.next_step_at) =
                (None, 0, None);
            if !self.local.rebuilding {
                self.interrupt_step();
            }
        }
        // Unless a slot is declared, the external primary retains no WAL for this standby. A
        // successful divergence check therefore goes stale quickly, and is repeated while the
        // standby is not streaming.
        if matches!(aim, ExternalFollowAction::Follow(_)) && self.local.is_streamless(self.now()) {
            self.local.diverged.take_if(|has_diverged| !*has_diverged);
        }
        if self.local.streams_from_upstream(&self.view) {
            self.outside.clone_count = 0;
            self.outside.source.record_streaming(self.local.poll_started_at);
        }
        self.view.external_source_action = aim;
        self.set_condition(ConditionKind::SourceFault, fault);
    }

    pub(super) fn source_report(&self) -> Option<ExternalPrimaryReport> {
        let replayed = self
            .local
            .replayed_end
            .filter(|_| self.view.external_source_action == ExternalFollowAction::End);
        self.outside
            .source
            .report(replayed, self.now())
            .filter(|_| self.view.external_source_action != ExternalFollowAction::None)
    }
}

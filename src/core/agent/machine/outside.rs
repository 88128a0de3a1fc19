//! The machine of an instance that follows an outside primary (protocol.md O).

use super::AgentMachine;
use crate::agent::outside::{ExternalSourceTracker, LocalSourceCopy, SourceProbeRound};
use crate::agent::snapshot::ExternalFollowAction;
use crate::agent::{DataDirState, LocalInstanceState};
use crate::id::Epoch;
use crate::role::condition::ConditionKind;
use crate::role::outside::SourceReport;

/// O1: each clone loads the source, so the agent gives up after so many that led to no stream.
const MAX_FAILED_CLONES: u32 = 3;
const WAL_REMOVED_MESSAGE: &str = "after every clone, the source removed WAL before this standby could \
    stream it; not cloning again. Set policy.follow.slot_prefix, or raise wal_keep_size on the \
    source and restart this agent";

#[derive(Debug, Default)]
pub(super) struct ExternalFollowState {
    pub source: ExternalSourceTracker,
    /// Why this host can have no copy of the source.
    cannot_follow: Option<String>,
    /// The last host that the instance has followed.
    followed: Option<ExternalFollowAction>,
    /// The clones since the instance last streamed.
    pub clone_count: u32,
}

fn describe_own_copy(local: &LocalInstanceState) -> LocalSourceCopy<'_> {
    let system_id = matches!(local.data, DataDirState::Present(_)).then_some(local.system_id);
    LocalSourceCopy { instance_name: &local.instance_name, system_id, wal_end: local.position() }
}

impl AgentMachine {
    pub(super) fn on_source_probed(&mut self, probe: Result<SourceProbeRound, String>) {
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

    /// Chooses the host to follow.
    pub(super) fn choose_external_source(&mut self) {
        let order = self
            .instruction()
            .filter(|instruction| instruction.external_primary().is_some())
            .and_then(|it| it.outside);
        let (aim, fault) = match (order, &self.outside.cannot_follow) {
            (None, _) => (ExternalFollowAction::None, None),
            // A restored log does not know of the takeover, and the first grant is due.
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
                self.outside.source.record_received_wal(self.local.position());
                self.outside
                    .source
                    .choose_action(order.takeover_revision, describe_own_copy(&self.local))
            }
        };
        // As for a new directive: the comparison and the steps were for another upstream.
        if matches!(aim, ExternalFollowAction::Follow(_))
            && self.outside.followed.replace(aim.clone()).is_some_and(|it| it != aim)
        {
            (self.local.diverged, self.work.failure_count, self.work.next_step_at) =
                (None, 0, None);
            if !self.local.rebuilding {
                self.interrupt_step();
            }
        }
        // The source keeps no WAL for this copy unless a slot is declared, so a comparison ages at once.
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

    pub(super) fn source_report(&self) -> Option<SourceReport> {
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

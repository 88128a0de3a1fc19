//! Plans the steps for `spec.source`, which initializes a service from a backup or from an external
//! primary. A restore never overwrites existing data.

use regent_rpc::convert::string_enums::InstanceState::Silent;
use regent_rpc::pb::v1::begin_cutover_request::Depth;

use super::{PlanInput, PlanItem, PlanStep};
use crate::postgres::advice::describe_restore_failure;
use crate::postgres::facts::ReportedServiceState;
use crate::postgres::resource::Spec;
use crate::postgres::resource::source::{FromBackup, Takeover};

/// Delay before a failed restore is retried. The retry is automatic because the cause may lie
/// outside the resource, such as a wrong key in a Secret.
const RETRY_AFTER_MS: u64 = 30_000;

/// True if `spec.source.primary` was removed while the service still replicates from that external
/// primary. Applying that change could create a second primary.
pub fn is_source_removed_early(spec: &Spec, nodes: &ReportedServiceState) -> bool {
    nodes.follows_external_primary() && nodes.has_data() && spec.external_primary().is_none()
}

impl PlanInput<'_> {
    pub(super) fn plan_source(&self) -> Option<PlanItem> {
        let spec = self.spec.filter(|_| !self.nodes.is_established)?;
        if self.record.is_started {
            let why = format!(
                "spec.source is ignored, because it applies only to a service that has never had \
                 data; to restore from the archive, run `regent database restore {}`",
                self.nodes.role.service
            );
            let is_empty = self.record.target.pod.awaits_source
                && self.all_agents_report()
                && !self.nodes.has_data();
            return is_empty.then_some(PlanItem::Stall("DataLost", why));
        }
        let restore = spec.source_archive().and_then(|it| self.plan_restore(it));
        restore.or_else(|| self.plan_takeover(spec.external_primary()?.takeover?))
    }

    fn all_agents_report(&self) -> bool {
        self.instances.iter().all(|it| {
            self.nodes.role_instance(&it.name).is_some_and(|row| row.live) && !it.has_state(Silent)
        })
    }

    fn plan_restore(&self, requested: &FromBackup) -> Option<PlanItem> {
        let last = self.nodes.cutover.as_ref();
        if self.nodes.has_data() || last.is_some_and(|it| it.state != "given-up") {
            return None;
        }
        let reason = requested.cutover_reason();
        if let Some(failed) = last.filter(|it| it.reason == reason)
            && self.now_ms < failed.ended_ms + RETRY_AFTER_MS
        {
            let why = describe_restore_failure(&failed.given_up.join("; "));
            let fix = "correct spec.source or spec.backup. The operator will try again";
            return Some(PlanItem::Stall(
                "RestoreFailed",
                format!("the restore has failed: {why}; {fix}"),
            ));
        }
        Some(match self.all_agents_report() && self.is_rolled_out() {
            true => PlanItem::Do(PlanStep::Cutover {
                goal: requested.restore_goal()?,
                depth: Depth::Whole,
                reason,
            }),
            false => {
                PlanItem::Wait("the restore will start when all agents are reporting".to_owned())
            }
        })
    }

    fn plan_takeover(&self, requested: Takeover) -> Option<PlanItem> {
        let outside = self.nodes.external_primary.as_ref().filter(|it| !it.taken)?;
        let answer = outside.approval.as_ref().and_then(|it| it.answer.as_ref());
        if let Some(denial) = answer.filter(|it| !it.granted && outside.begun == 0) {
            let fix = format!(
                "to request approval again, run `regent takeover {}`",
                self.nodes.role.service
            );
            let why =
                format!("spec.source.primary.takeover: {} denied the takeover; {fix}", denial.by);
            return Some(PlanItem::Stall("TakeoverDenied", why));
        }
        match requested {
            Takeover::Prepare => outside
                .approval
                .is_none()
                .then_some(PlanItem::Do(PlanStep::TakeOver { prepare: true })),
            Takeover::Now if outside.begun != 0 => {
                Some(PlanItem::Wait("the takeover is in progress".to_owned()))
            }
            Takeover::Now => Some(PlanItem::Do(PlanStep::TakeOver { prepare: false })),
        }
    }

    /// Reports that the last takeover from the external primary was refused. The stall appears in
    /// the status while the operator retries.
    pub(super) fn check_refused_takeover(&self) -> Option<PlanItem> {
        let outside =
            self.nodes.external_primary.as_ref().filter(|it| !it.taken && it.refused != 0)?;
        let why =
            format!("the takeover was refused: {}. The operator will try again", outside.refusal);
        (self.spec?.external_primary()?.takeover == Some(Takeover::Now) && outside.begun == 0)
            .then_some(PlanItem::Stall("TakeoverRefused", why))
    }
}

//! The steps of the field `source`. No data is ever restored over other data.

use regent_rpc::convert::words::InstanceState::Silent;
use regent_rpc::pb::v1::begin_cutover_request::Depth;

use super::{Facts, Next, Step};
use crate::postgres::facts::Nodes;
use crate::postgres::resource::Spec;
use crate::postgres::resource::source::{FromBackup, Takeover};

/// The cause of a failed restore may be outside of the resource, such as a wrong key in a Secret.
const RETRY_AFTER_MS: u64 = 30_000;

/// Without its source, a copy could become a primary beside it.
pub fn is_abandoned(spec: &Spec, nodes: &Nodes) -> bool {
    nodes.follows() && nodes.has_data() && spec.outside_primary().is_none()
}

impl Facts<'_> {
    pub(super) fn source(&self) -> Option<Next> {
        let spec = self.spec.filter(|_| !self.nodes.is_established)?;
        if self.record.is_started {
            let why = format!(
                "spec.source is ignored, because it applies only to a service that has never had \
                 data; to restore from the archive, run `regent database restore {}`",
                self.nodes.role.service
            );
            let is_empty =
                self.record.target.pod.awaits_source && self.all_report() && !self.nodes.has_data();
            return is_empty.then_some(Next::Stall("DataLost", why));
        }
        let restore = spec.source_archive().and_then(|it| self.restore(it));
        restore.or_else(|| self.take_over(spec.outside_primary()?.takeover?))
    }

    fn all_report(&self) -> bool {
        self.instances
            .iter()
            .all(|it| self.nodes.row(&it.name).is_some_and(|row| row.live) && !it.is(Silent))
    }

    fn restore(&self, wanted: &FromBackup) -> Option<Next> {
        let last = self.nodes.cutover.as_ref();
        if self.nodes.has_data() || last.is_some_and(|it| it.state != "given-up") {
            return None;
        }
        let reason = wanted.request();
        if let Some(failed) = last.filter(|it| it.reason == reason)
            && self.now_ms < failed.ended_ms + RETRY_AFTER_MS
        {
            let why = failed.given_up.join("; ");
            let fix = "correct spec.source or spec.backup. The operator will try again";
            return Some(Next::Stall(
                "RestoreFailed",
                format!("the restore has failed: {why}; {fix}"),
            ));
        }
        Some(match self.all_report() && self.is_rolled_out() {
            true => Next::Do(Step::Cutover { goal: wanted.goal()?, depth: Depth::Whole, reason }),
            false => Next::Wait("the restore will start when all agents are reporting".to_owned()),
        })
    }

    fn take_over(&self, wanted: Takeover) -> Option<Next> {
        let outside = self.nodes.outside.as_ref().filter(|it| !it.taken)?;
        let answer = outside.approval.as_ref().and_then(|it| it.answer.as_ref());
        if let Some(denial) = answer.filter(|it| !it.granted && outside.begun == 0) {
            let fix = format!(
                "to request approval again, run `regent takeover {}`",
                self.nodes.role.service
            );
            let why =
                format!("spec.source.primary.takeover: {} denied the takeover; {fix}", denial.by);
            return Some(Next::Stall("TakeoverDenied", why));
        }
        match wanted {
            Takeover::Prepare => {
                outside.approval.is_none().then_some(Next::Do(Step::TakeOver { prepare: true }))
            }
            Takeover::Now if outside.begun != 0 => {
                Some(Next::Wait("the takeover is in progress".to_owned()))
            }
            Takeover::Now => Some(Next::Do(Step::TakeOver { prepare: false })),
        }
    }

    /// It stands beside the next attempt.
    pub(super) fn refused_takeover(&self) -> Option<Next> {
        let outside = self.nodes.outside.as_ref().filter(|it| !it.taken && it.refused != 0)?;
        let why =
            format!("the takeover was refused: {}. The operator will try again", outside.refusal);
        (self.spec?.outside_primary()?.takeover == Some(Takeover::Now) && outside.begun == 0)
            .then_some(Next::Stall("TakeoverRefused", why))
    }
}

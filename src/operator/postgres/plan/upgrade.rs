//! Plans the steps for `spec.upgrade` (a major version upgrade), and tracks the cutover (restore or
//! upgrade) that is in progress.
//!
//! A manifest can be applied many times, and a step may discard commits. Each step therefore runs
//! only once, and the steps `back` and `discard` touch only data that an earlier step of
//! `spec.upgrade` retained.

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::begin_cutover_request::{Depth, Goal};
use serde_json::json;

use super::{PlanInput, PlanItem, PlanStep};
use crate::object::short_json_digest;
use crate::postgres::facts::describe_cutover;
use crate::postgres::resource::source;
use crate::postgres::resource::upgrade::{Stage, UPGRADE_REASON_PREFIX, Upgrade, Way};

impl PlanInput<'_> {
    /// Waits for the cutover in progress. Aborts it instead if the operator started it, the spec no
    /// longer requests it, and the data swap has not begun.
    pub(super) fn plan_open_cutover(&self) -> Option<PlanItem> {
        let open = self.nodes.cutover_in_progress()?;
        let is_requested = self.spec.is_none_or(|spec| {
            let requests = [
                spec.upgrade.as_ref().map(Upgrade::cutover_reason),
                spec.source_archive().map(|it| it.cutover_reason()),
            ];
            requests.iter().flatten().any(|it| open.reason.starts_with(it))
        });
        let is_own = [UPGRADE_REASON_PREFIX, source::RESTORE_REASON_PREFIX]
            .iter()
            .any(|it| open.reason.starts_with(it));
        let can_abort = open.stages.iter().all(|it| it.name != "swap");
        Some(match is_own && !is_requested && can_abort {
            true => PlanItem::Do(PlanStep::AbortCutover(open.id)),
            false => PlanItem::Wait(describe_cutover(open)),
        })
    }

    pub(super) fn plan_upgrade(&self) -> Option<PlanItem> {
        let is_free = self.nodes.is_established && self.nodes.cutover_in_progress().is_none();
        let requested = self.spec?.upgrade.as_ref().filter(|_| is_free)?;
        let Some(major) = self.major else {
            let why = "spec.upgrade is waiting for the primary's agent to report its PostgreSQL \
                version, which requires Regent 0.3.0";
            return Some(PlanItem::Wait(why.to_owned()));
        };
        let (request, to) = (requested.cutover_reason(), requested.to.unsigned_abs());
        // The reason includes the build and the declaration's revision, so that a corrected image
        // or setting retries a failed step.
        let reason =
            request.clone() + &short_json_digest(&json!([self.record.target, self.nodes.revision]));
        let last = self.record.upgrade.as_ref().filter(|it| it.reason.starts_with(&request));
        let has_succeeded = last.is_some_and(|it| it.failure.is_none());
        let kept = self.nodes.cutover.as_ref().map_or(0, |it| it.kept);
        let stall =
            |why: &str| Some(PlanItem::Stall("UpgradeRefused", format!("spec.upgrade: {why}")));
        let upgrade = Goal::Upgrade(v1::UpgradeGoal {
            version: to,
            physical: requested.way == Way::Physical,
        });
        let (goal, depth) = match requested.step {
            Stage::Rehearse | Stage::Run if major == to => return None,
            Stage::Rehearse | Stage::Run if major > to => {
                return stall(&format!(
                    "the data already has PostgreSQL version {major}; raise spec.upgrade.to, or \
                     remove spec.upgrade"
                ));
            }
            Stage::Run if has_succeeded && self.record.kept_by == Some(kept) => {
                return Some(PlanItem::Wait(format!(
                    "no instance is serving with PostgreSQL version {to} yet"
                )));
            }
            Stage::Run if has_succeeded => {
                return stall(&format!(
                    "the upgrade succeeded earlier, but the data is back at PostgreSQL version \
                     {major}; raise spec.upgrade.attempt to upgrade again, or remove \
                     spec.upgrade"
                ));
            }
            _ if has_succeeded => return None,
            Stage::Rehearse => (upgrade, Depth::Rehearsal),
            Stage::Run => (upgrade, Depth::Whole),
            Stage::Back if major != to => return None,
            Stage::Discard if self.record.kept_major.is_none() => return None,
            Stage::Back | Stage::Discard if self.record.kept_by != Some(kept) => {
                return stall(
                    "the data kept from before the upgrade is gone, or belongs to a different \
                     upgrade; see `regent database show`",
                );
            }
            Stage::Back => (Goal::Back(v1::KeptData {}), Depth::Whole),
            Stage::Discard => (Goal::Discard(v1::KeptData {}), Depth::Whole),
        };
        if let Some(why) = last.filter(|it| it.reason == reason).and_then(|it| it.failure.as_ref())
        {
            let why =
                format!("spec.upgrade: {why}; fix the cause, then raise spec.upgrade.attempt");
            return Some(PlanItem::Stall("UpgradeFailed", why));
        }
        let begin = PlanItem::Do(PlanStep::Cutover { goal, depth, reason });
        Some(match requested.step {
            // Do not wait for a stable service here, because the new version may be the cause of
            // the instability.
            Stage::Back | Stage::Discard => begin,
            _ if self.is_rolled_out() => self.when_stable(&[], begin),
            _ => PlanItem::Wait("spec.upgrade is waiting for the new pods".to_owned()),
        })
    }
}

//! Chooses the first primary of a new service, and of every service after the coordinators have
//! been restored or recovered.
//!
//! In both cases the Raft log cannot say which instance has the newest data. The Raft leader
//! therefore waits until the agents of all declared instances have reported, and compares their
//! data. If the data had a primary that no longer reports, the leader fences that primary instead,
//! under the missing former primary rule (G1). Otherwise a standby could be promoted while its
//! former primary still accepts writes.

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{Epoch, InstanceName};
use crate::reason::Reason;
use crate::role::DataDirectoryIdentity;
use crate::role::lineage::DataExtent;
use crate::spec::{EngineKind, OnLossBoundViolation};
use crate::state::version::STRICT_EVIDENCE_LEVEL;

impl ReconcilePass<'_> {
    /// Proposes the first primary, or explains what the choice is waiting for. Prefers the instance
    /// that is not in recovery, then the one with the most recent data, then the highest priority.
    pub(super) fn choose_first_primary(&mut self) -> ReconcileAction {
        self.remember_writer();
        // A pause forbids changing the primary. But after a restore of the coordinators, choosing
        // the only instance that has a primary's data changes nothing, and that instance would stop
        // if it were not confirmed as primary.
        let leading = self
            .role
            .instances
            .iter()
            .filter(|(_, row)| row.data.is_some_and(|data| data.out_of_recovery));
        let leading: Vec<_> = leading.map(|(name, _)| self.spec.instance(name)).collect();
        let keeps_role = self.role.epoch != Epoch::NONE
            && matches!(leading[..], [Some(one)] if one.is_promotable());
        if self.role.paused.is_some() && !keeps_role {
            return ReconcileAction::Wait("no first primary yet: the service is paused".to_owned());
        }
        let mut missing = Vec::new();
        let mut reported = Vec::new();
        for declared in &self.spec.instances {
            let row = self.role.instances.get(&declared.name);
            let is_here = row.is_some_and(|row| {
                row.quarantined.is_none() && self.view.state.sessions().contains_key(&row.session)
            });
            match row.filter(|_| is_here) {
                Some(row) => reported.push((declared, row.data)),
                None => missing.push(declared.name.as_str()),
            }
        }
        if !missing.is_empty() {
            return ReconcileAction::Wait(self.missing_agents_message(&missing));
        }
        if let Some(action) = self.fence_former_primary() {
            return action;
        }
        if let Some(text) = self.several_primaries_message() {
            return ReconcileAction::Wait(text);
        }
        // If some replication positions are unknown, the last primary in the Raft log is the best
        // guess. See the unknown replication position rule (N15).
        let mut granted =
            self.view.state.role_operations_of(self.name).filter_map(|(_, it)| it.to.as_ref());
        let last_primary = granted.next_back().filter(|_| {
            let mut positions = reported.iter().filter_map(|(_, data)| data.as_ref()?.position);
            self.engine() == EngineKind::Driver
                && positions
                    .any(|position| DataExtent::from_position(position) == DataExtent::Unknown)
        });
        let by_timeline = self.evidence(None).is_some_and(|case| case.must_choose_by_timeline());
        let electable = reported
            .iter()
            .filter(|(declared, data)| declared.is_promotable() && data.is_some())
            .max_by_key(|(declared, data)| {
                let data = data.as_ref();
                let at = data.map(|data| data_recency_key(data, by_timeline));
                let was_primary = last_primary == Some(&declared.name);
                (at, was_primary, declared.priority, std::cmp::Reverse(&declared.name))
            });
        let Some((declared, data)) = electable else {
            return ReconcileAction::Wait(
                "no first primary yet: no instance has a database".to_owned(),
            );
        };
        let copies = reported.iter().filter_map(|(declared, data)| Some((declared, (*data)?)));
        let mut unknown = copies.filter(|(_, data)| data.position.is_none());
        let is_rivalled = reported.iter().filter(|(_, data)| data.is_some()).count() > 1;
        let compares = (is_rivalled || self.engine() == EngineKind::Driver)
            && data.is_some_and(|data| !data.out_of_recovery);
        if let Some((which, _)) = unknown.next().filter(|_| compares) {
            let why = format!("the replication position of {} is unknown", which.name);
            return ReconcileAction::Wait(format!("no first primary yet: {why}"));
        }
        let doubt =
            self.evidence(None).and_then(|case| case.first_primary_data_risk(&declared.name));
        if let Some(wait) = doubt.as_ref().and_then(|why| self.wait_if_approval_unavailable(why)) {
            return wait;
        }
        let text = format!(
            "all agents have reported; choosing the first primary: {}",
            match self.engine() {
                EngineKind::Postgres => describe_choice(&declared.name, data.as_ref()),
                EngineKind::Driver if doubt.is_some() => format!(
                    "{}, provisionally, because the servers' data cannot be compared",
                    declared.name
                ),
                EngineKind::Driver if self.role.epoch != Epoch::NONE => format!(
                    "{}, although any number of a former primary's writes may be lost",
                    declared.name
                ),
                _ => declared.name.to_string(),
            }
        );
        let candidate = declared.name.clone();
        ReconcileAction::Do(
            StateCommand::Role(self.name.clone(), RoleCommand::GrantFirst { candidate }),
            text,
        )
    }

    /// Returns the status message for a service that waits for the agents in `missing`. It warns
    /// the operator if standbys still stream from a primary whose agent does not report.
    fn missing_agents_message(&self, missing: &[&str]) -> String {
        let text =
            format!("no first primary yet: waiting for the agents of {}", missing.join(", "));
        match &self.streaming_from_unreported()[..] {
            [] => text,
            standbys => format!(
                "{text}. The former primary is still running and streaming to {}, so connect its \
                 agent instead of removing it",
                standbys.join(", ")
            ),
        }
    }

    /// Returns the status message for restored coordinators that find the data of a primary on
    /// several instances, typically because the host of an earlier primary has returned.
    ///
    /// The epochs suggest which data is outdated, but cannot prove it: the older primary may have
    /// kept running after a failover without proof of fencing. The operator therefore decides.
    fn several_primaries_message(&self) -> Option<String> {
        let mut primaries: Vec<_> = (self.role.instances.iter())
            .filter_map(|(name, row)| Some((row.data.filter(|it| it.out_of_recovery)?.epoch, name)))
            .collect();
        if primaries.len() < 2 || self.role.epoch == Epoch::NONE {
            return None;
        }
        primaries.sort();
        let listed = primaries.iter().map(|(epoch, name)| format!("{name} (epoch {epoch})"));
        let text = format!(
            "no first primary yet: {} each have the data of a primary",
            Vec::from_iter(listed).join(" and ")
        );
        Some(match primaries[..] {
            [(epoch, oldest), (next, _), ..] if Epoch::NONE < epoch && epoch < next => format!(
                "{text}. {oldest} was the primary earlier, so if you do not need its data, run \
                 `regent instances remove {} {oldest}`",
                self.name
            ),
            _ => format!("{text}. Remove the outdated instance with `regent instances remove`"),
        })
    }

    /// Returns a wait that tells the operator what to change, if the incomparable servers rule
    /// (N16) requires an approval that the policy or the feature level does not let Regent request.
    /// Returns `None` if the choice can proceed.
    fn wait_if_approval_unavailable(&self, why: &Reason) -> Option<ReconcileAction> {
        let remedy = match self.spec.policy.loss_bound.on_violation {
            OnLossBoundViolation::Accept => return None,
            OnLossBoundViolation::Ask
                if self.view.state.feature_level() >= STRICT_EVIDENCE_LEVEL =>
            {
                return None;
            }
            OnLossBoundViolation::Ask => {
                "upgrade all coordinators and raise the feature level, so that Regent can ask an \
                 operator to approve a primary"
            }
            OnLossBoundViolation::Refuse => {
                "set loss_bound.on_violation = \"ask\", so that Regent asks an operator to approve \
                 a primary"
            }
        };
        Some(ReconcileAction::Wait(format!("no first primary yet: {why}; {remedy}")))
    }
}

/// Returns a sort key that is higher for more recent data. A primary's data sorts highest. Other
/// data is compared by timeline and LSN if `by_timeline` is set, and otherwise by epoch and
/// position.
fn data_recency_key(data: &DataDirectoryIdentity, by_timeline: bool) -> impl Ord + use<> {
    let on_timeline =
        data.position.filter(|_| by_timeline).map(|position| (position.timeline, position.end));
    let by_epoch = (!by_timeline).then_some((data.epoch, data.position));
    (data.out_of_recovery, on_timeline, by_epoch)
}

/// Describes the chosen instance and its data, for the log message that announces the first
/// primary.
fn describe_choice(name: &InstanceName, data: Option<&DataDirectoryIdentity>) -> String {
    match data {
        Some(data) if data.out_of_recovery => {
            format!("{name}, whose data directory is that of a primary")
        }
        Some(DataDirectoryIdentity { position: Some(position), .. }) => {
            format!("{name}, whose WAL ends at {position}")
        }
        _ => name.to_string(),
    }
}

//! The hosts about which the list of problems can say nothing.

use super::Finding;
use super::finding::Flaw;
use crate::decide::roles::View;
use crate::decide::summary::{InstanceState, InstanceSummary, ServiceSummary, free_bytes};
use crate::role::condition::ConditionKind;

pub(super) fn examine(view: &View<'_>, summary: &ServiceSummary) -> Vec<Finding> {
    let unchecked = |one: &InstanceSummary| {
        let fact = view
            .facts
            .of(&summary.service, &one.name)
            .filter(|_| one.state != InstanceState::Silent);
        let flaw = match fact.map(|it| &it.observation) {
            None => Flaw::Silent,
            Some(seen)
                if free_bytes(seen).is_some()
                    || seen.condition(ConditionKind::DiskFull).is_some() =>
            {
                return None;
            }
            Some(_) => Flaw::DiskUnchecked,
        };
        Some(Finding::Instance(one.name.clone(), flaw))
    };
    summary.instances.iter().filter_map(unchecked).collect()
}

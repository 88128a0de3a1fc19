//! What an agent is told: its row, and what it needs to obey it. Pure.

use regent_core::cutover::CutoverOrder;
use regent_core::decide::roles::expected;
use regent_core::id::{InstanceName, Revision, SessionId};
use regent_core::state::role::plan::is_prepared;
use regent_core::state::version::ANNEX_LEVEL;
use regent_rpc::convert::agent::Instruction;
use regent_rpc::convert::upkeep::InstructedSettings;

use super::service_rows::Rows;

/// The instruction for `instance`, whose agent speaks over `session`; `None`: the log knows of no
/// start of it, or it is declared no more.
pub fn instruction(
    rows: &Rows,
    instance: &InstanceName,
    session: SessionId,
) -> Option<Instruction> {
    let (service, role) = (rows.service.as_ref()?, rows.role.as_ref()?);
    let declared = service.spec.instances.iter().any(|one| one.name == *instance);
    let row = role.instances.get(instance).filter(|_| declared)?;
    // Another session's mark would be named in vain, and one that is over must not be named.
    let lease = role.lease.as_ref().filter(|lease| lease.session == session);
    let holds = role.holder.as_ref() == Some(instance);
    let newest = rows.operation.as_ref().filter(|(_, row)| is_prepared(row, role));
    let upkeep = rows.upkeep.as_deref();
    let work = upkeep.and_then(|row| row.work.as_ref());
    let work = work.filter(|work| work.is_for(instance, role.holder.as_ref()));
    let mut settings = upkeep.map(|row| &row.settings).map(|settings| InstructedSettings {
        parameters: settings.parameters_of(instance),
        access: settings.access.clone(),
        clone_sources: settings.clone_sources().filter(|one| *one != instance).cloned().collect(),
    });
    let cutover = rows.cutover.as_deref();
    if let Some(settings) =
        settings.as_mut().filter(|_| cutover.is_some_and(|it| it.holds_back(instance)))
    {
        // PostgreSQL's highest value: the standby must not pass the moment while it is copied.
        settings.parameters.insert("recovery_min_apply_delay".to_owned(), i32::MAX.to_string());
    }
    let annex = (rows.feature_level >= ANNEX_LEVEL).then(|| rows.annex.clone().unwrap_or_default());
    let names = annex.as_ref().map(|annex| annex.stream_names(rows.at.0, &service.spec, role));
    let history = |id| annex.as_ref()?.history_of(id);
    Some(Instruction {
        cutover: cutover
            .map(|row| CutoverOrder { history: history(row.id), ..row.order_for(instance) }),
        stream_names: names.unwrap_or_default(),
        repeat_start: annex.as_ref().is_some_and(|annex| !annex.is_current(instance)),
        at: rows.at,
        directive: row.directive.clone(),
        epoch: role.epoch,
        holder: role.holder.clone(),
        set: role.set.clone(),
        covered: role.is_covered(),
        mark: lease.filter(|_| holds).map_or(Revision(0), |lease| lease.lease_revision),
        paused: role.pause_to_obey(rows.feature_level),
        fence: role.fence.as_ref().map(|fence| fence.fence),
        prepare: newest.filter(|_| holds).map(|(id, _)| *id),
        expected: expected(&service.spec, role) == Some(instance),
        promoted: role.promoted.is_some(),
        routes_open: role.routes_open,
        timeline: role.timeline,
        spec: service.spec.clone(),
        policy: service.changed,
        settings,
        work: work.map(|work| (work.id, work.kind)),
        site: rows.site.clone(),
        fault: rows
            .drill
            .as_ref()
            .filter(|_| role.fence.is_none())
            .and_then(|row| row.fault_for(instance, role.epoch)),
    })
}

/// Whether two instructions say the same, whatever revision they were read from.
pub fn same(one: &Instruction, other: &Instruction) -> bool {
    let at = one.at;
    *one == Instruction { at, ..other.clone() }
}

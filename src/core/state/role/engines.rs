//! The log's rules for other engines than PostgreSQL (protocol.md N): a program without data, and a database
//! behind a driver, whose data may vanish with each restart.

use super::judge::Case;
use super::row::{Fence, ServiceRole};
use super::{holder_or_cluster, load, no_fence, rule, same_epoch};
use crate::command::{Command, WorkCommand};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::WorkKind;
use crate::role::lineage::{Branch, Extent, HistoryName};
use crate::spec::{Engine, ServiceSpec, Settings};
use crate::state::annex;
use crate::state::journal::Draft;
use crate::state::tables::Tables;
use crate::state::version::ENGINES_LEVEL;

impl ServiceRole {
    /// The engine that the agents run. Earlier releases let PostgreSQL run under `engine = "exec"`, so only
    /// agents that present no database system make a service one without data.
    pub fn engine(&self, spec: &ServiceSpec, level: u32) -> Engine {
        let has_none =
            || self.instances.values().all(|row| row.data.is_some_and(|it| it.system == 0));
        match spec.engine {
            Engine::Exec if level < ENGINES_LEVEL || !has_none() => Engine::Postgres,
            declared => declared,
        }
    }
}

impl Case<'_> {
    pub(crate) fn engine(&self) -> Engine {
        self.role.engine(self.spec, self.level)
    }

    /// Why no loss bound excuses the candidate: it is empty (N8), or a switchover would lose writes (N12).
    pub(crate) fn needs_approval(&self, fence: &Fence, candidate: &InstanceName) -> Option<Reason> {
        let own = fence.receipts.get(candidate).filter(|_| self.engine() == Engine::Driver)?;
        if own.position.map(Extent::of) == Some(Extent::Empty) && !leaves_out(Mutant::EmptyAsks) {
            return Some(reason!(empty_would_wipe, candidate));
        }
        let loses = fence.kind.is_planned()
            && !self.holds_resign(fence, own)
            && !leaves_out(Mutant::SwitchoverHoldsEnd);
        loses.then(|| reason!(switchover_would_lose, candidate))
    }
}

/// N3: records the position for which `candidate` gets this entry's grant.
pub(super) fn granted(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    candidate: &InstanceName,
) {
    if draft.rows().services().get(name).is_none_or(|row| row.spec.engine != Engine::Driver) {
        return;
    }
    let receipt = role.fence.as_ref().and_then(|fence| fence.receipts.get(candidate));
    let base = match receipt.or_else(|| role.doubted_receipt(candidate)) {
        Some(receipt) => receipt.position,
        None => role.instances.get(candidate).and_then(|row| row.data?.position),
    };
    let branch = Branch { epoch: draft.epoch(), base: base.unwrap_or_default(), name: None };
    annex::change(draft, name, |row| row.lineage.get_or_insert_default().learn(branch));
}

/// N6: an epoch has one history, and a history one epoch.
pub(super) fn record_history(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    epoch: Epoch,
    history: HistoryName,
) -> Result<Reply, Rejection> {
    let (_, role) = load(draft, name)?;
    holder_or_cluster(draft, name, &role)?;
    same_epoch(&role, epoch)?;
    no_fence(&role)?;
    let known = draft.rows().annexes().get(name).and_then(|row| row.lineage.clone());
    let mut lineage = known.unwrap_or_default();
    match (lineage.of(epoch).copied(), lineage.named(history)) {
        (_, Some(same)) if same.epoch == epoch => Ok(Reply::Unchanged { revision: role.changed }),
        (Some(branch @ Branch { name: None, .. }), None) => {
            lineage.learn(Branch { name: Some(history), ..branch });
            annex::change(draft, name, |row| row.lineage = Some(lineage));
            let outcome = reason!(history_begun, epoch, base = branch.base.end.0);
            draft.note("role.history", name.as_str(), "", outcome);
            Ok(Reply::Done { revision: draft.revision })
        }
        _ => Err(rule(RoleRule::TooLate, reason!(history_not_new, epoch))),
    }
}

fn engine_of(rows: &Tables, spec: &ServiceSpec) -> Engine {
    let (level, role) = (rows.cluster().feature_level, rows.roles().get(&spec.name));
    let declared = if level < ENGINES_LEVEL { Engine::Postgres } else { spec.engine };
    role.map_or(declared, |role| role.engine(spec, level))
}

fn lacks(engine: Engine, field: &str, fix: Reason) -> Rejection {
    let problem = reason!(engine_lacks, engine = engine.to_string());
    Rejection::Invalid { field: field.to_owned(), problem, fix }
}

/// Refuses a declaration that the service's engine cannot keep, and another engine for running agents.
pub(in crate::state) fn may_declare(
    rows: &Tables,
    spec: &ServiceSpec,
    settings: &Settings,
) -> Result<(), Rejection> {
    let (engine, policy) = (engine_of(rows, spec), &spec.policy);
    let old = rows.services().get(&spec.name).filter(|_| rows.roles().contains_key(&spec.name));
    if old.is_some_and(|old| engine_of(rows, &old.spec) != engine) {
        let (what, name) = ("engine of service".to_owned(), spec.name.to_string());
        return Err(Rejection::InUse { what, name, by: reason!(engine_has_agents) });
    }
    let keys = [
        ("postgresql", *settings != Settings::default()),
        ("policy.follow", policy.follow.is_some()),
        ("policy.verify", policy.verify.is_some()),
        ("policy.check", policy.check.is_some()),
        ("policy.on_rpo", policy.placement.hard_rpo_ms().is_some()),
    ];
    let used = keys.into_iter().find(|(_, is_used)| *is_used && engine != Engine::Postgres);
    used.map_or(Ok(()), |(key, _)| Err(lacks(engine, key, reason!(fix_remove_key))))
}

/// Refuses a command that the service's engine cannot carry out.
pub(in crate::state) fn may_run(rows: &Tables, command: &Command) -> Result<(), Rejection> {
    let (name, what, kind) = match command {
        Command::Cutover(name, _) => (name, "restore or upgrade", None),
        Command::Verify(name, _) => (name, "verify", None),
        Command::Work(name, WorkCommand::Begin { kind, .. } | WorkCommand::Force { kind, .. }) => {
            (name, kind.name(), Some(*kind))
        }
        _ => return Ok(()),
    };
    let Some(spec) = rows.services().get(name).map(|row| &row.spec) else { return Ok(()) };
    let holder = rows.roles().get(name).and_then(|role| role.holder.as_ref());
    let has_heir = holder.is_some_and(|holder| spec.heirs(holder).next().is_some());
    match (engine_of(rows, spec), kind) {
        (Engine::Driver, Some(WorkKind::Restart { in_place })) if in_place || !has_heir => {
            Err(lacks(Engine::Driver, "restart in place", reason!(fix_restart_with_standby)))
        }
        (Engine::Postgres, _) | (_, Some(WorkKind::Restart { .. })) => Ok(()),
        (engine, _) => Err(lacks(engine, what, reason!(fix_own_tools))),
    }
}

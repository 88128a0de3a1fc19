//! An agent comes up (protocol.md B as docs/adr/0010 corrects it): its boot counter, its disk and what
//! it remembers are judged before anything of its instance starts, and its session is bound as the
//! lease if its instance is the holder.
//!
//! ```text
//! presents            recorded       then
//! boot n, new nonce   n              the next start: n + 1
//! boot n or n-1, same nonce  n       the same start (its answer was lost, or a new session)
//! boot 0, new disk, new data, in no uncovered set: a new life of the instance: 1
//! anything else, or a pledge it does not know of: quarantine
//! the same with data, under a fence that admits (B3b): in doubt, above both counters
//! ```
//! A quarantine is written down, so its answer is [`Reply::StartQuarantined`] and no rejection; a
//! start of an instance that is quarantined already is a rejection.

use std::collections::BTreeSet;

use super::grant_checks::FailoverEvidence;
use super::row::{InstanceRow, RoleLease, ServiceRole, UntrustedAdmission};
use super::{
    active_passive_service, fencing_evidence, holder, instance_path, last_copy, not_found,
    replace_host, require_agent_of, rule_violation, save_role,
};
use crate::id::{InstanceName, Nonce, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{AgentStart, DesiredRole, Directive, DirectiveNumber};
use crate::spec::ServiceSpec;
use crate::state::journal::Transaction;
use crate::state::service::ServiceLifecycle;
use crate::state::session::{self, SessionCounters};
use crate::state::version::LEASE_TAKEOVER_CHECK_LEVEL;
use crate::state::{cutover, extras};

/// What a start is, as far as the log can tell.
enum AgentStartKind {
    /// Of an instance that the log knows nothing of, or that was cloned anew.
    New,
    /// The start accepted last, or a new session of it.
    Same,
    /// The next one.
    Next,
    /// Of a disk that went back in time.
    Old(Reason),
    /// The same, or of an instance in quarantine, while an operator asks for the last copy.
    Admitted(Reason),
}

pub(super) fn accept_start(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    start: &AgentStart,
    level: Option<u32>,
) -> Result<Reply, Rejection> {
    let service = active_passive_service(tx, name)?;
    require_agent_of(tx.principal, name, instance)?;
    if !service.spec.instances.iter().any(|declared| declared.name == *instance) {
        return Err(not_found("instance", instance_path(name, instance)));
    }
    session::get_owned(tx, start.session)?;
    let old = tx.tables().roles().get(name).cloned();
    let mut role = old.as_deref().cloned().unwrap_or_else(|| ServiceRole::new(tx.revision));
    let known = role.instances.get(instance).cloned();
    if let Some(row) = &known {
        reject_delayed_start(row, start)?;
    }
    reject_duplicate_agent(tx, name, instance, known.as_ref(), start)?;
    // An instance that was away during a swap has the old data, and must hear that it is to swap.
    if !tx.tables().cutovers().get(name).is_some_and(|row| row.is_swap_pending(instance)) {
        check_system_identifier(service.life, &role, instance, start)?;
    }
    let start_kind = apply_quarantine_rules(
        classify_start(service.life, &role, instance, start),
        &role,
        instance,
        start,
    )?;
    if !matches!(start_kind, AgentStartKind::Same) {
        cutover::abort_on_agent_restart(tx, name, instance);
    }
    let boot = match start_kind {
        AgentStartKind::Old(why) => return Ok(quarantine(tx, name, instance, start, role, why)),
        AgentStartKind::New | AgentStartKind::Next => start.boot.saturating_add(1),
        AgentStartKind::Same => known.as_ref().map_or(0, |row| row.boot),
        // The original of this disk must not fit the counter any more.
        AgentStartKind::Admitted(_) => {
            start.boot.max(known.as_ref().map_or(0, |row| row.boot)).saturating_add(1)
        }
    };
    extras::record_agent_start(tx, name, instance, level);
    let (same, is_new_instance) =
        (matches!(start_kind, AgentStartKind::Same), matches!(start_kind, AgentStartKind::New));
    let row = accepted_instance_row(&role, instance, start, boot, is_new_instance, tx.revision);
    if is_new_instance && let Some(fence) = &mut role.fence {
        fence.receipts.remove(instance);
    }
    role.instances.insert(instance.clone(), row);
    if (is_new_instance || matches!(start_kind, AgentStartKind::Admitted(_)))
        && !leaves_out(Mutant::NewDiskIsNoWitness)
    {
        holder::remove_witness(tx, name, instance);
    }
    if let AgentStartKind::Admitted(why) = start_kind {
        last_copy::admit(tx, name, &mut role, instance, (why, start.boot));
    }
    let former_of = known.map(|row| row.session);
    let former = former_of.filter(|former| *former != start.session);
    let same = same && last_start_owns_lease(tx, &role, former_of.as_ref());
    let lease = lease_for_start(tx, &service.spec, &role, instance, start, same);
    let is_bound = lease.is_some();
    if let Some(lease) = lease {
        let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
        role.confirmed = case.is_grant_confirmed();
        role.lease = Some(lease);
        role.lapsed = None;
    }
    let mine = role.lease.as_ref().filter(|lease| lease.session == start.session);
    let mark = mine.map_or(Revision(0), |lease| lease.lease_revision);
    // Under a fence the lease gives no right, so the agent is not told of it.
    let reported_lease_revision = if role.fence.is_some() { Revision(0) } else { mark };
    let revision = tx.revision;
    if old.as_deref() == Some(&role) {
        return Ok(Reply::StartAccepted {
            boot,
            lease_revision: reported_lease_revision,
            revision,
        });
    }
    let bound = if is_bound { reason!(bound_as_lease) } else { Reason::NONE };
    let outcome = reason!(agent_started, start = boot, session = start.session, bound);
    // A lease that is not this session stays: the old one must end first (E2), or proves by its end
    // that the holder is out.
    let keep = role.lease.as_ref().map(|lease| lease.session);
    if let Some(old) = &old {
        fencing_evidence::record_fencer_change(tx, &service.spec, old, instance, start);
    }
    save_role(tx, name, role);
    notify_session_of_grant(tx, start.session, mark);
    if let Some(former) = former.filter(|former| Some(*former) != keep)
        && tx.tables().sessions().contains_key(&former)
    {
        session::end_sessions(tx, &BTreeSet::from([former]), session::SessionEndCause::Replaced);
    }
    tx.audit("agent.started", &instance_path(name, instance), "", &outcome);
    Ok(Reply::StartAccepted { boot, lease_revision: reported_lease_revision, revision })
}

/// Only a new life ends a quarantine, or a fence that admits.
fn apply_quarantine_rules(
    start_kind: AgentStartKind,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
) -> Result<AgentStartKind, Rejection> {
    let quarantined = role.instances.get(instance).and_then(|row| row.quarantined.clone());
    let is_admitted = role.admits_quarantined() && start.data.is_some();
    match (start_kind, quarantined) {
        (AgentStartKind::New, _) => Ok(AgentStartKind::New),
        (_, Some(why)) | (AgentStartKind::Old(why), None) if is_admitted => {
            Ok(AgentStartKind::Admitted(why))
        }
        (_, Some(why)) => {
            Err(Rejection::InstanceQuarantined { instance: instance.to_string(), why })
        }
        (start_kind, None) => Ok(start_kind),
    }
}

/// Sessions are numbered by the log, so a start with an older session than the recorded one is one
/// that was delayed on its way, not an old disk.
fn reject_delayed_start(row: &InstanceRow, start: &AgentStart) -> Result<(), Rejection> {
    let late = start.session < row.session;
    let other = start.session == row.session && start.nonce != row.nonce;
    // A quarantined row holds the start before; its retries come with sessions of their own.
    if late || other && row.quarantined.is_none() {
        return Err(Rejection::NonceStale { session: start.session });
    }
    Ok(())
}

/// Two agents that speak for one instance: the one whose session is open is the instance, and the
/// other, which comes from another disk, changes nothing. A new disk waits until that session ends.
fn reject_duplicate_agent(
    tx: &Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    known: Option<&InstanceRow>,
    start: &AgentStart,
) -> Result<(), Rejection> {
    let Some(row) = known.filter(|row| row.disk != start.disk) else { return Ok(()) };
    let held = row.session != start.session && row.quarantined.is_none();
    if !held || !tx.tables().sessions().contains_key(&row.session) {
        return Ok(());
    }
    let by = reason!(instance_claimed, session = row.session);
    Err(Rejection::InUse { what: "instance".to_owned(), name: instance_path(name, instance), by })
}

/// The data of another cluster is no copy of this service's: it has no role here, and is left alone.
fn check_system_identifier(
    life: ServiceLifecycle,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
) -> Result<(), Rejection> {
    let holder = role.holder.as_ref().filter(|_| life == ServiceLifecycle::Established);
    let ours = holder.and_then(|holder| role.instances.get(holder)?.data);
    match (start.data, ours) {
        (Some(theirs), Some(ours)) if theirs.system != ours.system => Err(rule_violation(
            RoleRule::OtherCluster,
            reason!(data_of_other_system, instance, theirs = theirs.system, ours = ours.system),
        )),
        _ => Ok(()),
    }
}

fn classify_start(
    life: ServiceLifecycle,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
) -> AgentStartKind {
    let Some(row) = role.instances.get(instance) else {
        // Before the first grant in this incarnation there is nothing that an old disk could have
        // forgotten: the first grant compares what all instances hold.
        if start.boot == 0 || life != ServiceLifecycle::Established {
            return AgentStartKind::New;
        }
        return AgentStartKind::Old(reason!(start_unknown, start = start.boot));
    };
    if is_fresh_instance(role, instance, row, start) {
        return AgentStartKind::New;
    }
    if start.disk != row.disk && !leaves_out(Mutant::StartsJudged) {
        return AgentStartKind::Old(reason!(other_disk));
    }
    let same = start.nonce == row.nonce;
    let is_unanswered =
        |it: &UntrustedAdmission| it.presented == start.boot && it.receipt.is_none();
    if same && row.doubt.as_deref().is_some_and(is_unanswered) {
        return AgentStartKind::Same;
    }
    let fits = start.boot == row.boot || same && start.boot.saturating_add(1) == row.boot;
    if leaves_out(Mutant::StartsJudged) {
        return if same { AgentStartKind::Same } else { AgentStartKind::Next };
    }
    if !fits {
        let (recorded, got) = (row.boot, start.boot);
        return AgentStartKind::Old(reason!(start_out_of_turn, got, recorded));
    }
    if start.seen < row.promised_directive {
        let (promised, seen) = (row.promised_directive.revision, start.seen.revision);
        return AgentStartKind::Old(reason!(pledge_forgotten, pledged = promised, seen));
    }
    if same { AgentStartKind::Same } else { AgentStartKind::Next }
}

/// A new life of an instance: nothing is left of the old disk. What it acknowledged then is gone, so
/// it may not be counted in any set that is not covered yet, unless an operator replaced its host, and
/// it cannot be the holder.
fn is_fresh_instance(
    role: &ServiceRole,
    instance: &InstanceName,
    row: &InstanceRow,
    start: &AgentStart,
) -> bool {
    let new_data = match (&start.data, &row.data) {
        (Some(new), Some(old)) => new.generation != old.generation,
        _ => true,
    };
    start.boot == 0
        && start.disk != row.disk
        && new_data
        // Its WAL is to be compared with that of the other last copies.
        && !(role.admits_quarantined() && start.data.is_some())
        && role.holder.as_ref() != Some(instance)
        && (!role.is_sync_member(instance) || replace_host::is_replacement_host(row, start))
}

fn accepted_instance_row(
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
    boot: u64,
    is_new_instance: bool,
    revision: Revision,
) -> InstanceRow {
    let known = role.instances.get(instance).filter(|_| !is_new_instance);
    let order = match &role.holder {
        Some(holder) if role.fence.is_none() => DesiredRole::Follow { upstream: holder.clone() },
        _ => DesiredRole::Wait,
    };
    let fresh = Directive { epoch: role.epoch, revision, order };
    InstanceRow {
        boot,
        nonce: start.nonce,
        disk: start.disk,
        session: start.session,
        fencer: start.fencer,
        run: start.run,
        data: start.data,
        promised_directive: known.map_or(DirectiveNumber::default(), |row| row.promised_directive),
        quarantined: None,
        directive: known.map_or(fresh, |row| row.directive.clone()),
        doubt: known.and_then(|row| row.doubt.clone()),
    }
}

/// The lease that this start makes, if it makes one: its session is to be the holder's right.
fn lease_for_start(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
    same: bool,
) -> Option<RoleLease> {
    if role.holder.as_ref() != Some(instance) || role.fence.is_some() {
        return None;
    }
    let mode = spec.policy.mode;
    let new = RoleLease {
        session: start.session,
        lease_revision: tx.revision,
        fencer: start.fencer,
        run: start.run,
    };
    match &role.lease {
        Some(lease) if lease.session == start.session => {
            let changed = lease.fencer != start.fencer;
            changed.then_some(RoleLease {
                lease_revision: lease.lease_revision,
                run: lease.run,
                ..new
            })
        }
        // Where a lapse proves something, a stranger takes over nothing that may still run (E2), and
        // what has lapsed is out until it is granted anew.
        Some(lease)
            if role.can_expiry_prove_fencing(mode)
                && !can_inherit_lease(tx, lease, start, same) =>
        {
            None
        }
        None if role.can_expiry_prove_fencing(mode) && role.lapsed.is_some() => {
            can_resume_after_expiry(tx, spec, role, start).then_some(new)
        }
        _ => Some(new),
    }
}

/// Under a hold (K8) or a pause (E5), the expiry of a lease has stopped nothing. The same fencer continues
/// with a new session, which must not expire before that fencer's deadline.
fn can_resume_after_expiry(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    start: &AgentStart,
) -> bool {
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, None);
    let ttl_ms = tx.tables().sessions().get(&start.session).map(|session| session.ttl_ms);
    let is_same = |run| run == start.run && run != Nonce(0) || leaves_out(Mutant::HoldOfSameFencer);
    case.fencer_that_may_continue().is_some_and(is_same)
        && ttl_ms >= case.last_renewal().map(|last| last.ttl_ms)
}

/// Whether the lease is of the start whose session was `newest` so far. A stranger's start may come
/// twice, because its answer was lost or for a new session. It is the same start as before then,
/// and still a stranger to the lease.
fn last_start_owns_lease(
    tx: &Transaction<'_>,
    role: &ServiceRole,
    newest: Option<&SessionId>,
) -> bool {
    let known = tx.tables().cluster().feature_level >= LEASE_TAKEOVER_CHECK_LEVEL;
    let held = role.lease.as_ref().map(|lease| &lease.session);
    !known || held.is_none() || held == newest || leaves_out(Mutant::StrangerWaits)
}

/// E2: whether this start goes on with the lease. Either it is the start that holds the lease. Or
/// the same run of the fencer guards what runs: that fencer obeys only this start, so no other
/// agent can act on the old session.
///
/// Either way the deadline of the old session is in force until the new one raises it. So the new
/// session must not lapse before that (docs/adr/0010, 3).
fn can_inherit_lease(
    tx: &Transaction<'_>,
    lease: &RoleLease,
    start: &AgentStart,
    same: bool,
) -> bool {
    let ttl = |id| tx.tables().sessions().get(id).map(|session| session.ttl_ms);
    let lasts = ttl(&start.session) >= ttl(&lease.session);
    let runs_on = start.run != Nonce(0) && start.run == lease.run;
    // Below that level the ttl of a start's new session was not checked.
    let unasked = tx.tables().cluster().feature_level < LEASE_TAKEOVER_CHECK_LEVEL;
    same && (lasts || unasked) || runs_on && lasts
}

/// Tells a session of its grant, so that its renewals name it (C8).
pub(super) fn notify_session_of_grant(tx: &mut Transaction<'_>, id: SessionId, mark: Revision) {
    let Some(row) = tx.tables().sessions().get(&id) else { return };
    let marks = row.counters();
    if marks.grant < mark {
        tx.set_session_counters(id, SessionCounters { grant: mark, ..marks });
    }
}

/// Keeps what is recorded of the last good start, so that only a new life ends the quarantine.
fn quarantine(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    start: &AgentStart,
    mut role: ServiceRole,
    why: Reason,
) -> Reply {
    let revision = tx.revision;
    let mut row = role.instances.remove(instance).unwrap_or(InstanceRow {
        boot: 0,
        nonce: start.nonce,
        disk: start.disk,
        session: start.session,
        fencer: start.fencer,
        run: start.run,
        data: start.data,
        promised_directive: DirectiveNumber::default(),
        quarantined: None,
        directive: Directive { epoch: role.epoch, revision, order: DesiredRole::Quarantined },
        doubt: None,
    });
    row.directive = Directive { epoch: role.epoch, revision, order: DesiredRole::Quarantined };
    (row.quarantined, row.doubt) = (Some(why.clone()), None);
    if let Some(fence) = &mut role.fence {
        fence.receipts.remove(instance);
    }
    role.instances.insert(instance.clone(), row);
    save_role(tx, name, role);
    tx.audit(
        "agent.quarantined",
        &instance_path(name, instance),
        &why,
        reason!(instance_quarantined_now),
    );
    Reply::StartQuarantined { why, revision }
}

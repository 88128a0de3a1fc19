//! Validates an agent's start before the agent may start its database server (docs/adr/0010).
//!
//! The agent presents its start counter (`boot`), a nonce that identifies this start, its disk id,
//! and the newest directive that it remembers. A mismatch with the Raft log means that the disk may
//! have been rolled back, so the start counter rule (B3) quarantines the instance. Otherwise a
//! standby restored from an old disk image could vouch for commits that it no longer has. If the
//! instance is the primary, a valid start may also bind the agent's session to the primary's lease.
//!
//! With a recorded counter of n, the result depends on what the agent presents:
//!
//! - Counter n and a new nonce: the next start; the counter becomes n + 1.
//! - Counter n or n - 1 and the same nonce: a retry of the same start, after a lost reply or with a
//!   new session.
//! - Counter 0, a new disk and new data, and it is in no outstanding sync set: a fresh instance;
//!   the counter becomes 1.
//! - Anything else, or it has forgotten a durable promise: quarantine.
//! - The same, but with data and during last copy recovery (B3b): admitted as untrusted; the
//!   counter moves above both values.
//!
//! A new quarantine changes the state, so its reply is `Reply::StartQuarantined` and not a
//! rejection. A start of an instance that is already quarantined is rejected.

use std::collections::BTreeSet;

use super::grant_checks::FailoverEvidence;
use super::row::{InstanceRow, QuarantineAdmission, RoleLease, ServiceRole};
use super::{
    active_passive_service, fencing_evidence, holder, instance_path, last_copy, not_found,
    replace_host, require_agent_of, rule_violation, save_role,
};
use crate::id::{InstanceName, Nonce, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{AgentStartReport, DesiredRole, Directive, DirectiveNumber};
use crate::spec::ServiceSpec;
use crate::state::journal::Transaction;
use crate::state::service::ServiceLifecycle;
use crate::state::session::{self, SessionCounters};
use crate::state::version::LEASE_TAKEOVER_CHECK_LEVEL;
use crate::state::{cutover, extras};

/// Classification of an agent start, from comparing it with the instance's record in the Raft log.
enum AgentStartKind {
    /// The instance has no record yet, or it starts over with a new disk and new data.
    New,
    /// A repeat of the last accepted start, possibly with a new session.
    Same,
    /// An ordinary restart, which follows the last accepted start.
    Next,
    /// The disk may have been rolled back or replaced, so the instance must be quarantined for this
    /// reason.
    Old(Reason),
    /// The instance is or would be quarantined, but is admitted because an operator is recovering
    /// the last copy of the data.
    Admitted(Reason),
}

/// Validates and records an agent start. It may quarantine the instance, or bind the agent's
/// session to the primary's lease.
pub(super) fn accept_start(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    start: &AgentStartReport,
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
    // An instance that was unreachable during the data swap of a restore or upgrade still has the
    // old data. Skip the cluster check for it, so that it can be told to swap.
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
        // Move the counter above both values, so that the original disk, if this is a copy, no
        // longer matches.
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
        && !is_rule_disabled(Mutant::NewDiskIsNoWitness)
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
    // While a fence is open, the lease does not permit writes, so do not report the lease to the
    // agent.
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
    // Keep the old session if it still holds the lease. Under the agent takeover rule (E2) that
    // lease must end first, and its expiry may be the proof that the primary is fenced.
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

/// Adjusts the classification of a start for quarantine. A quarantined instance is accepted only if
/// it starts over with a new disk and new data, or during last copy recovery (B3b).
fn apply_quarantine_rules(
    start_kind: AgentStartKind,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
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

/// Rejects a start that arrives out of order. The Raft log numbers sessions in increasing order, so
/// a start with an older session is a delayed message and must not be mistaken for a rolled-back
/// disk.
fn reject_delayed_start(row: &InstanceRow, start: &AgentStartReport) -> Result<(), Rejection> {
    let late = start.session < row.session;
    let other = start.session == row.session && start.nonce != row.nonce;
    // The record of a quarantined instance still describes an earlier start, and the agent's
    // retries use their own sessions.
    if late || other && row.quarantined.is_none() {
        return Err(Rejection::NonceStale { session: start.session });
    }
    Ok(())
}

/// Rejects a start from a different disk while the instance's current agent still has an open
/// session. Otherwise two hosts could answer for one instance. The rejection changes nothing, and
/// the new host can retry once that session has ended.
fn reject_duplicate_agent(
    tx: &Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    known: Option<&InstanceRow>,
    start: &AgentStartReport,
) -> Result<(), Rejection> {
    let Some(row) = known.filter(|row| row.disk != start.disk) else { return Ok(()) };
    let held = row.session != start.session && row.quarantined.is_none();
    if !held || !tx.tables().sessions().contains_key(&row.session) {
        return Ok(());
    }
    let by = reason!(instance_claimed, session = row.session);
    Err(Rejection::InUse { what: "instance".to_owned(), name: instance_path(name, instance), by })
}

/// Rejects a data directory whose system identifier differs from the primary's. Such data belongs
/// to another database cluster, so it gets no role and is left untouched.
fn check_system_identifier(
    life: ServiceLifecycle,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
) -> Result<(), Rejection> {
    let holder = role.holder.as_ref().filter(|_| life == ServiceLifecycle::Established);
    let ours = holder.and_then(|holder| role.instances.get(holder)?.data);
    match (start.data, ours) {
        (Some(theirs), Some(ours)) if theirs.system != ours.system => Err(rule_violation(
            RoleChangeRule::OtherCluster,
            reason!(data_of_other_system, instance, theirs = theirs.system, ours = ours.system),
        )),
        _ => Ok(()),
    }
}

fn classify_start(
    life: ServiceLifecycle,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
) -> AgentStartKind {
    let Some(row) = role.instances.get(instance) else {
        // Until a primary has been chosen in this cluster incarnation, an old disk cannot have
        // forgotten any promise. The choice of the first primary compares the data of all instances
        // anyway.
        if start.boot == 0 || life != ServiceLifecycle::Established {
            return AgentStartKind::New;
        }
        return AgentStartKind::Old(reason!(start_unknown, start = start.boot));
    };
    if is_fresh_instance(role, instance, row, start) {
        return AgentStartKind::New;
    }
    if start.disk != row.disk && !is_rule_disabled(Mutant::StartsJudged) {
        return AgentStartKind::Old(reason!(other_disk));
    }
    let same = start.nonce == row.nonce;
    let is_unanswered = |admission: &QuarantineAdmission| {
        admission.presented == start.boot && admission.receipt.is_none()
    };
    if same && row.doubt.as_deref().is_some_and(is_unanswered) {
        return AgentStartKind::Same;
    }
    let fits = start.boot == row.boot || same && start.boot.saturating_add(1) == row.boot;
    if is_rule_disabled(Mutant::StartsJudged) {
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

/// Returns true if the instance may start over as a fresh instance, with a new disk and without its
/// old data.
///
/// The commits that the old disk acknowledged are gone. The instance must therefore not be the
/// primary. Nor may it belong to a set of synchronous standbys that still matters, unless an
/// operator has declared its old host lost.
fn is_fresh_instance(
    role: &ServiceRole,
    instance: &InstanceName,
    row: &InstanceRow,
    start: &AgentStartReport,
) -> bool {
    let new_data = match (&start.data, &row.data) {
        (Some(new), Some(old)) => new.generation != old.generation,
        _ => true,
    };
    start.boot == 0
        && start.disk != row.disk
        && new_data
        // During last copy recovery, an instance with data is admitted as untrusted instead, so
        // that its WAL is compared with that of the other copies.
        && !(role.admits_quarantined() && start.data.is_some())
        && role.holder.as_ref() != Some(instance)
        && (!role.is_sync_member(instance) || replace_host::is_replacement_host(row, start))
}

/// Builds the instance's record for an accepted start. A fresh instance inherits nothing from the
/// previous record.
fn accepted_instance_row(
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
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

/// Returns the lease that this agent start acquires or updates, or `None` if the primary's lease
/// stays as it is. Only the primary's agent can acquire the lease, and only while no fence is open.
fn lease_for_start(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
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
        // Where lease expiry can prove fencing, the agent takeover rule (E2) applies. An unrelated
        // agent must not take over a lease under which PostgreSQL may still be running. A primary
        // whose lease has expired needs a new grant, unless its fencer was allowed to outlive the
        // lease.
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

/// Returns true if the primary may continue with a new session although its lease has expired.
///
/// In failsafe mode (witness fencing, K8) or during a maintenance pause (E5), the expiry did not
/// stop PostgreSQL. The same fencer process must still be running. The new session's TTL must be at
/// least the old one, so that it cannot expire before that fencer's deadline.
fn can_resume_after_expiry(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    start: &AgentStartReport,
) -> bool {
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, None);
    let ttl_ms = tx.tables().sessions().get(&start.session).map(|session| session.ttl_ms);
    let is_same =
        |run| run == start.run && run != Nonce(0) || is_rule_disabled(Mutant::HoldOfSameFencer);
    case.fencer_that_may_continue().is_some_and(is_same)
        && ttl_ms >= case.last_renewal().map(|last| last.ttl_ms)
}

/// Returns true unless the lease belongs to a session other than `newest`, the instance's most
/// recently recorded session.
///
/// An agent that was refused the lease may repeat its start, after a lost reply or with a new
/// session. The repeat looks like the same start, but it must still not inherit the lease. This is
/// checked from `LEASE_TAKEOVER_CHECK_LEVEL` on.
fn last_start_owns_lease(
    tx: &Transaction<'_>,
    role: &ServiceRole,
    newest: Option<&SessionId>,
) -> bool {
    let known = tx.tables().cluster_row().feature_level >= LEASE_TAKEOVER_CHECK_LEVEL;
    let held = role.lease.as_ref().map(|lease| &lease.session);
    !known || held.is_none() || held == newest || is_rule_disabled(Mutant::StrangerWaits)
}

/// Returns true if this agent start may inherit the existing lease, under the agent takeover rule
/// (E2).
///
/// Either the same start already holds the lease, or the same fencer process still guards
/// PostgreSQL. That fencer obeys only the newest agent, so no other agent can act on the old
/// session.
///
/// In both cases, the fencer keeps the old session's deadline until the new session extends it. The
/// new session must not expire before that deadline, so its TTL must be at least as long
/// (docs/adr/0010, point 3).
fn can_inherit_lease(
    tx: &Transaction<'_>,
    lease: &RoleLease,
    start: &AgentStartReport,
    same: bool,
) -> bool {
    let ttl = |id| tx.tables().sessions().get(id).map(|session| session.ttl_ms);
    let lasts = ttl(&start.session) >= ttl(&lease.session);
    let runs_on = start.run != Nonce(0) && start.run == lease.run;
    // Below `LEASE_TAKEOVER_CHECK_LEVEL`, the TTL was not checked when the same start opened a new
    // session.
    let unasked = tx.tables().cluster_row().feature_level < LEASE_TAKEOVER_CHECK_LEVEL;
    same && (lasts || unasked) || runs_on && lasts
}

/// Notifies a session of the grant that its renewals must cite, under the grant confirmation rule
/// (C8). The session's grant revision never decreases.
pub(super) fn notify_session_of_grant(tx: &mut Transaction<'_>, id: SessionId, mark: Revision) {
    let Some(row) = tx.tables().sessions().get(&id) else { return };
    let marks = row.counters();
    if marks.grant < mark {
        tx.set_session_counters(id, SessionCounters { grant: mark, ..marks });
    }
}

/// Quarantines the instance and discards its fence acknowledgement. The record of its last valid
/// start is kept, so that restarting from the same bad disk cannot end the quarantine.
fn quarantine(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    start: &AgentStartReport,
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

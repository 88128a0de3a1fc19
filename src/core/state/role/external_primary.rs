//! State transitions for a service that replicates from an external primary (the source), which
//! Regent does not manage, and for the takeover that promotes one of the service's own standbys.
//!
//! Regent cannot fence the source. Under the external takeover approval rule (O2), only an approval
//! can therefore establish that the source has stopped. Neither the ordinary choice of a first
//! primary nor a changed declaration may promote a standby, because the source could still be
//! accepting writes.

use xxhash_rust::xxh3::xxh3_64;

use super::approval_request::{ApprovalTerms, VoteChoice};
use super::external_source::{ExternalPrimaryState, ExternalTakeoverRequest};
use super::grant_checks::check_promotable;
use super::row::Approval;
use super::{
    active_passive_service, first_grant, load_role, not_found, require_coordinator, rule_violation,
};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::DataLoss;
use crate::role::outside::{ExternalPrimaryFinalState, ExternalTakeoverCommand};
use crate::spec::{ExternalPrimaryPolicy, ServiceSpec};
use crate::state::approvals::ballot;
use crate::state::audit::ROLE_GRANTED;
use crate::state::describe::{check_reason_length, invalid, truncate_reason};
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

/// Maximum lifetime of a new takeover approval request: one day. An old approval says nothing about
/// whether the source is stopped today.
const MAX_APPROVAL_LIFETIME_MS: u64 = 86_400_000;

fn update_external_primary(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    edit: impl FnOnce(&mut ExternalPrimaryState),
) {
    extras::update(tx, name, |row| row.outside.as_deref_mut().map_or((), edit));
}

/// Checks that a new declaration changes `policy.follow` only when that is safe, as the external
/// takeover approval rule (O2) requires.
///
/// A service that has already had its own primary cannot start to follow an external one. A service
/// that follows an external primary and has a copy of its data cannot stop following, because a
/// standby would then be promoted without an approval.
pub(in crate::state) fn check_follow_change(
    rows: &Tables,
    spec: &ServiceSpec,
) -> Result<(), Rejection> {
    let (service, Some(role)) = (&spec.name, rows.roles().get(&spec.name)) else { return Ok(()) };
    let has_row = rows.extras().get(service).is_some_and(|extras| extras.outside.is_some());
    let has_copy = role.instances.values().any(|row| row.data.is_some());
    let (problem, fix) = match spec.policy.follow {
        Some(_) if !has_row && role.epoch != Epoch::NONE => {
            (reason!(follow_after_primary, service), reason!(fix_follow_in_new_service))
        }
        None if has_copy
            && rows.external_primary(service).is_some()
            && !is_rule_disabled(Mutant::FollowStaysDeclared) =>
        {
            (reason!(follow_removed, service), reason!(fix_take_over_first, service))
        }
        _ => return Ok(()),
    };
    Err(invalid("policy.follow", problem, fix))
}

/// Updates the external primary's record when a new declaration changes the followed hosts.
///
/// An approval covers only the hosts that its request listed, so a change of hosts discards the
/// request and refuses any takeover in progress.
pub(in crate::state) fn apply_declaration(tx: &mut Transaction<'_>, spec: &ServiceSpec) {
    let (name, rows) = (&spec.name, tx.tables());
    let was = rows.services().get(name).and_then(|row| row.spec.policy.follow.as_ref());
    let hosts = |follow: Option<&ExternalPrimaryPolicy>| follow.map(|policy| policy.hosts.clone());
    if hosts(was.map(AsRef::as_ref)) == hosts(spec.policy.follow.as_deref()) {
        return;
    }
    let tag = xxh3_64(format!("{} {}", rows.cluster_row().incarnation.id, tx.revision).as_bytes());
    extras::update(tx, name, |row| match row.outside.as_deref_mut() {
        Some(external) if external.is_taken || is_rule_disabled(Mutant::ApprovalNamesHosts) => {}
        _ if spec.policy.follow.is_none() => row.outside = None,
        Some(external) => {
            external.refused = external.begun.take().map(|id| (id, reason!(source_hosts_changed)));
            external.request = None;
        }
        None => {
            row.outside =
                Some(Box::new(ExternalPrimaryState { tag, ..ExternalPrimaryState::default() }))
        }
    });
}

/// Applies one step of a takeover from the external primary.
pub(super) fn apply_takeover_step(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    step: ExternalTakeoverCommand,
) -> Result<Reply, Rejection> {
    let service = active_passive_service(tx, name)?;
    let Some(row) = tx.tables().external_primary(name).cloned() else {
        let problem = reason!(follows_no_source, service = name);
        return Err(invalid("service", problem, reason!(fix_switchover_instead)));
    };
    // The coordinators were restored from a backup that is older than the takeover. A second one
    // would promote a standby without fencing the primary (missing former primary rule, G1).
    let has_taken_over = tx.tables().roles().get(name).is_some_and(|it| it.has_epoch_in_data());
    if has_taken_over && tx.feature_level() >= STRICT_EVIDENCE_LEVEL {
        let problem = reason!(taken_over_already, service = name);
        return Err(invalid("service", problem, reason!(next_explain, service = name)));
    }
    match step {
        ExternalTakeoverCommand::Prepare(reason) => {
            request_takeover(tx, &service.spec, row, reason, false)
        }
        ExternalTakeoverCommand::Begin(reason) => {
            request_takeover(tx, &service.spec, row, reason, true)
        }
        ExternalTakeoverCommand::Refuse(id, _) | ExternalTakeoverCommand::Conclude(id, _)
            if row.begun != Some(id) =>
        {
            Err(rule_violation(RoleChangeRule::WrongPhase, reason!(takeover_is_over, id)))
        }
        ExternalTakeoverCommand::Refuse(id, why) => {
            require_coordinator(tx)?;
            let why = truncate_reason(why, MAX_TEXT_BYTES);
            tx.audit("takeover.refused", name.as_str(), &why, reason!(takeover_is_over, id));
            update_external_primary(tx, name, |row| {
                (row.begun, row.refused) = (None, Some((id, why)));
                row.discard_lossy_request();
            });
            Ok(Reply::Done { revision: tx.revision })
        }
        ExternalTakeoverCommand::Conclude(_, end) => conclude_takeover(tx, name, &row, end),
    }
}

/// Creates and audits an approval request for a takeover. The request shows a possible data loss if
/// `end` is given and does not prove that the candidate has every commit of the source. Otherwise
/// it allows only a lossless takeover.
fn new_approval_request(
    tx: &mut Transaction<'_>,
    spec: &ServiceSpec,
    end: Option<&ExternalPrimaryFinalState>,
) -> Approval {
    let (id, name) = (tx.revision, &spec.name);
    let hosts =
        spec.policy.follow.iter().flat_map(|follow| &follow.hosts).cloned().collect::<Vec<_>>();
    let mut terms = ApprovalTerms::new(&spec.policy.approvals, tx.proposed_at);
    let latest = WallMs(tx.proposed_at.0.saturating_add(MAX_APPROVAL_LIFETIME_MS));
    terms.expires_at = Some(terms.expires_at.map_or(latest, |at| at.min(latest)));
    let (candidate, loss, outcome) = match end.filter(|end| !end.is_lossless()) {
        None => {
            let any = InstanceName::parse(name.as_str()).expect("all names have the same rules");
            (any, DataLoss { ms: Some(0), bytes: Some(0) }, reason!(takeover_loses_nothing))
        }
        Some(end) => {
            terms.least = Some(end.holds);
            let loss = DataLoss { ms: end.behind_ms, bytes: None };
            (end.candidate.clone(), loss, describe_loss(end))
        }
    };
    let question = truncate_reason(reason!(ask_source_stopped, hosts, outcome), MAX_TEXT_BYTES);
    tx.audit("approval.opened", name.as_str(), "", reason!(about, subject = id, why = question));
    let terms = Some(Box::new(terms));
    Approval { id, candidate, loss, without_out: false, question, answer: None, terms }
}

fn describe_loss(end: &ExternalPrimaryFinalState) -> Reason {
    let (candidate, at) = (&end.candidate, end.holds.end);
    let mut facts = vec![match end.behind_ms {
        Some(ms) => reason!(source_loss_within, seconds = ms.div_ceil(1_000)),
        None => reason!(source_loss_unknown),
    }];
    if end.tip.external_sort_key() > end.holds.external_sort_key() {
        facts.push(reason!(source_had_more, end = end.tip.end, timeline = end.tip.timeline));
    }
    if !end.silent.is_empty() {
        facts.push(reason!(source_hosts_silent, hosts = end.silent));
    }
    reason!(takeover_may_lose, candidate, at, facts)
}

/// Opens an approval request for a takeover, unless a valid one exists. If `begins` is true, also
/// starts the takeover.
fn request_takeover(
    tx: &mut Transaction<'_>,
    spec: &ServiceSpec,
    mut row: ExternalPrimaryState,
    reason: Reason,
    begins: bool,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (name, revision) = (&spec.name, tx.revision);
    let role = tx.tables().roles().get(name);
    if begins && role.is_some_and(|role| role.paused.is_some()) {
        return Err(invalid(
            "service",
            reason!(service_paused),
            reason!(next_resume, service = name),
        ));
    }
    if row.valid_request_for(None, &spec.policy.approvals, tx.proposed_at).is_none() {
        let (by, approval) = (tx.principal.to_string(), new_approval_request(tx, spec, None));
        row.request = Some(ExternalTakeoverRequest { by, reason: reason.clone(), approval });
    }
    if begins {
        // The external primary probe rule (O3): agents must probe the source again after each
        // takeover command, because an older probe could have missed a source that now accepts
        // writes.
        row.begun = Some(revision);
        tx.audit("takeover.begun", name.as_str(), &reason, reason!(source_is_probed));
    }
    update_external_primary(tx, name, |stored| *stored = row);
    Ok(Reply::Done { revision })
}

/// Promotes the candidate if a granted approval covers the source's final state, `end`. If the
/// current request does not cover that state, replaces the request.
fn conclude_takeover(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    row: &ExternalPrimaryState,
    end: ExternalPrimaryFinalState,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, mut role) = load_role(tx, name)?;
    let candidate = end.candidate.clone();
    check_promotable(&service.spec, &role, &candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
    let system_of =
        |name: &InstanceName| role.instances.get(name).and_then(|row| Some(row.data?.system));
    let Some(system) = system_of(&candidate) else {
        return Err(rule_violation(
            RoleChangeRule::NotAdopted,
            reason!(no_data_directory, candidate),
        ));
    };
    if role.paused.is_some() {
        return Err(rule_violation(RoleChangeRule::NotFree, reason!(service_paused)));
    }
    if tx.tables().cluster_row().grants_held_ms > 0 {
        return Err(rule_violation(RoleChangeRule::NotOut, reason!(old_lease_may_hold)));
    }
    let by = match row.valid_request_for(Some(&end), &service.spec.policy.approvals, tx.proposed_at)
    {
        Some(asked) if asked.is_granted() || is_rule_disabled(Mutant::TakeoverApproved) => {
            asked.answer.as_ref().map(|answer| answer.by.clone())
        }
        Some(asked) => return Ok(Reply::Unchanged { revision: asked.id }),
        None => {
            let approval = new_approval_request(tx, &service.spec, Some(&end));
            update_external_primary(tx, name, |row| {
                row.request.iter_mut().for_each(|request| request.approval = approval.clone())
            });
            return Ok(Reply::Done { revision: tx.revision });
        }
    };
    let is_fit = |name: &&InstanceName| {
        let is_sound = role.instances.get(*name).is_some_and(|row| row.quarantined.is_none());
        **name != candidate && is_sound && system_of(name) == Some(system)
    };
    let fit = end.standbys.iter().filter(is_fit).cloned().collect();
    let outcome =
        if end.is_lossless() { reason!(takeover_lost_nothing) } else { describe_loss(&end) };
    crate::state::maintenance::abort_at_takeover(tx, name)?;
    // The unique timeline rule (D9): the new primary must not reuse a timeline number that the
    // source has used.
    role.timeline = role.timeline.max(end.tip.timeline).max(end.holds.timeline);
    let (epoch, by) = (tx.epoch_for_new_grant(), by.unwrap_or_default());
    first_grant::install_first_primary(tx, &service, role, candidate.clone(), fit);
    let outcome = reason!(granted_after_source, candidate, epoch, by, outcome);
    tx.audit(ROLE_GRANTED, name.as_str(), reason!(takeover_from_source), outcome);
    Ok(Reply::Granted { epoch, revision: tx.revision })
}

/// Returns true if the service follows an external primary and its takeover approval request has
/// this id.
pub(in crate::state) fn has_approval_request(
    rows: &Tables,
    name: &ServiceName,
    id: Revision,
) -> bool {
    rows.external_primary(name)
        .and_then(|row| row.request.as_ref())
        .is_some_and(|request| request.approval.id == id)
}

/// Records an approver's vote on the takeover's approval request. A denial also ends the takeover
/// in progress.
pub(in crate::state) fn vote_on_takeover(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    choice: VoteChoice,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let service = active_passive_service(tx, name)?;
    let rules = &service.spec.policy.approvals;
    let stored = tx.tables().external_primary(name).and_then(|row| row.request.clone());
    let mut request = stored.ok_or_else(|| not_found("approval", name))?;
    let asked = &mut request.approval;
    ballot::check_request_current(asked, asked.id, rules, tx.proposed_at)?;
    let expires_at = asked.terms.as_ref().and_then(|terms| terms.expires_at);
    let choice = if choice == VoteChoice::YesUnproven { VoteChoice::Yes } else { choice };
    let outcome = ballot::add_vote(tx, asked, (rules, (&request.by, "takeover")), choice, reason)?;
    let terms = asked.terms.get_or_insert_default();
    terms.expires_at = terms.expires_at.or(expires_at);
    let outcome = reason!(about, subject = asked.id, why = outcome);
    tx.audit("approval.answered", name.as_str(), reason, outcome);
    let why = reason!(denied_by, by = tx.principal, why = reason);
    update_external_primary(tx, name, |row| {
        if let Some(id) = row.begun.take_if(|_| choice == VoteChoice::No) {
            row.refused = Some((id, why));
        }
        row.request = Some(request);
    });
    Ok(Reply::Done { revision: tx.revision })
}

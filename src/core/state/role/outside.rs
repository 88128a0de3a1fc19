//! A service that follows an outside primary, and its takeover (protocol.md O).
//!
//! Regent has no fence at the source. So only an approval stands for the proof OUT, and no path around it
//! may grant the role: neither the first grant, nor a change of the declaration.

use xxhash_rust::xxh3::xxh3_64;

use super::judge::electable;
use super::question::{Say, Terms};
use super::row::Approval;
use super::source::{Outside, Request};
use super::{active, by_cluster, first, load, not_found, rule};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::Loss;
use crate::role::outside::{SourceEnd, TakeoverStep};
use crate::spec::{Follow, ServiceSpec};
use crate::state::annex;
use crate::state::approvals::ballot;
use crate::state::describe::{check_reason, clipped, invalid};
use crate::state::journal::Draft;
use crate::state::tables::Tables;
use crate::time::WallMs;

/// A yes is not kept for another day's takeover.
const LASTS_MS: u64 = 86_400_000;

fn change(draft: &mut Draft<'_>, name: &ServiceName, edit: impl FnOnce(&mut Outside)) {
    annex::change(draft, name, |row| row.outside.as_deref_mut().map_or((), edit));
}

/// O2: a declaration neither ends the following, nor begins it beside a primary.
pub(in crate::state) fn may_change(rows: &Tables, spec: &ServiceSpec) -> Result<(), Rejection> {
    let (service, Some(role)) = (&spec.name, rows.roles().get(&spec.name)) else { return Ok(()) };
    let has_row = rows.annexes().get(service).is_some_and(|it| it.outside.is_some());
    let has_copy = role.instances.values().any(|row| row.data.is_some());
    let (problem, fix) = match spec.policy.follow {
        Some(_) if !has_row && role.epoch != Epoch::NONE => {
            (reason!(follow_after_primary, service), reason!(fix_follow_in_new_service))
        }
        None if has_copy
            && rows.following(service).is_some()
            && !leaves_out(Mutant::FollowStaysDeclared) =>
        {
            (reason!(follow_removed, service), reason!(fix_take_over_first, service))
        }
        _ => return Ok(()),
    };
    Err(invalid("policy.follow", problem, fix))
}

/// Follows a changed declaration. An approval is for the hosts that it has named.
pub(in crate::state) fn declared(draft: &mut Draft<'_>, spec: &ServiceSpec) {
    let (name, rows) = (&spec.name, draft.rows());
    let was = rows.services().get(name).and_then(|row| row.spec.policy.follow.as_ref());
    let hosts = |follow: Option<&Follow>| follow.map(|it| it.hosts.clone());
    if hosts(was.map(AsRef::as_ref)) == hosts(spec.policy.follow.as_deref()) {
        return;
    }
    let tag = xxh3_64(format!("{} {}", rows.cluster().incarnation.id, draft.revision).as_bytes());
    annex::change(draft, name, |row| match row.outside.as_deref_mut() {
        Some(it) if it.is_taken || leaves_out(Mutant::ApprovalNamesHosts) => {}
        _ if spec.policy.follow.is_none() => row.outside = None,
        Some(it) => {
            it.refused = it.begun.take().map(|id| (id, reason!(source_hosts_changed)));
            it.request = None;
        }
        None => row.outside = Some(Box::new(Outside { tag, ..Outside::default() })),
    });
}

pub(super) fn run(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    step: TakeoverStep,
) -> Result<Reply, Rejection> {
    let service = active(draft, name)?;
    let Some(row) = draft.rows().following(name).cloned() else {
        let problem = reason!(follows_no_source, service = name);
        return Err(invalid("service", problem, reason!(fix_switchover_instead)));
    };
    match step {
        TakeoverStep::Prepare(reason) => open(draft, &service.spec, row, reason, false),
        TakeoverStep::Begin(reason) => open(draft, &service.spec, row, reason, true),
        TakeoverStep::Refuse(id, _) | TakeoverStep::Conclude(id, _) if row.begun != Some(id) => {
            Err(rule(RoleRule::WrongPhase, reason!(takeover_is_over, id)))
        }
        TakeoverStep::Refuse(id, why) => {
            by_cluster(draft)?;
            let why = clipped(why, MAX_TEXT_BYTES);
            draft.note("takeover.refused", name.as_str(), &why, reason!(takeover_is_over, id));
            change(draft, name, |row| {
                (row.begun, row.refused) = (None, Some((id, why)));
                row.forget_loss();
            });
            Ok(Reply::Done { revision: draft.revision })
        }
        TakeoverStep::Conclude(_, end) => conclude(draft, name, &row, end),
    }
}

/// The request for a takeover without a loss, or for this end of the source.
fn request(draft: &mut Draft<'_>, spec: &ServiceSpec, end: Option<&SourceEnd>) -> Approval {
    let (id, name) = (draft.revision, &spec.name);
    let hosts = spec.policy.follow.iter().flat_map(|it| &it.hosts).cloned().collect::<Vec<_>>();
    let mut terms = Terms::new(&spec.policy.approvals, draft.at);
    let latest = WallMs(draft.at.0.saturating_add(LASTS_MS));
    terms.expires_at = Some(terms.expires_at.map_or(latest, |at| at.min(latest)));
    let (candidate, loss, outcome) = match end.filter(|it| !it.is_whole()) {
        None => {
            let any = InstanceName::parse(name.as_str()).expect("all names have the same rules");
            (any, Loss { ms: Some(0), bytes: Some(0) }, reason!(takeover_loses_nothing))
        }
        Some(end) => {
            terms.least = Some(end.holds);
            let loss = Loss { ms: end.behind_ms, bytes: None };
            (end.candidate.clone(), loss, loss_of(end))
        }
    };
    let question = clipped(reason!(ask_source_stopped, hosts, outcome), MAX_TEXT_BYTES);
    draft.note("approval.opened", name.as_str(), "", reason!(about, subject = id, why = question));
    let terms = Some(Box::new(terms));
    Approval { id, candidate, loss, without_out: false, question, answer: None, terms }
}

fn loss_of(end: &SourceEnd) -> Reason {
    let (candidate, at) = (&end.candidate, end.holds.end);
    let mut facts = vec![match end.behind_ms {
        Some(ms) => reason!(source_loss_within, seconds = ms.div_ceil(1_000)),
        None => reason!(source_loss_unknown),
    }];
    if end.tip.in_source() > end.holds.in_source() {
        facts.push(reason!(source_had_more, end = end.tip.end, timeline = end.tip.timeline));
    }
    if !end.silent.is_empty() {
        facts.push(reason!(source_hosts_silent, hosts = end.silent));
    }
    reason!(takeover_may_lose, candidate, at, facts)
}

fn open(
    draft: &mut Draft<'_>,
    spec: &ServiceSpec,
    mut row: Outside,
    reason: Reason,
    begins: bool,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let (name, revision) = (&spec.name, draft.revision);
    let role = draft.rows().roles().get(name);
    if begins && role.is_some_and(|role| role.paused.is_some()) {
        return Err(invalid(
            "service",
            reason!(service_paused),
            reason!(next_resume, service = name),
        ));
    }
    if row.request_for(None, &spec.policy.approvals, draft.at).is_none() {
        let (by, approval) = (draft.by.to_string(), request(draft, spec, None));
        row.request = Some(Request { by, reason: reason.clone(), approval });
    }
    if begins {
        // O3: each command asks for new probes.
        row.begun = Some(revision);
        draft.note("takeover.begun", name.as_str(), &reason, reason!(source_is_probed));
    }
    change(draft, name, |stored| *stored = row);
    Ok(Reply::Done { revision })
}

fn conclude(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    row: &Outside,
    end: SourceEnd,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (service, mut role) = load(draft, name)?;
    let candidate = end.candidate.clone();
    electable(&service.spec, &role, &candidate).map_err(|why| rule(RoleRule::NotFree, why))?;
    let system_of =
        |name: &InstanceName| role.instances.get(name).and_then(|row| Some(row.data?.system));
    let Some(system) = system_of(&candidate) else {
        return Err(rule(RoleRule::NotAdopted, reason!(no_data_directory, candidate)));
    };
    if role.paused.is_some() {
        return Err(rule(RoleRule::NotFree, reason!(service_paused)));
    }
    if draft.rows().cluster().grants_held_ms > 0 {
        return Err(rule(RoleRule::NotOut, reason!(old_lease_may_hold)));
    }
    let by = match row.request_for(Some(&end), &service.spec.policy.approvals, draft.at) {
        Some(asked) if asked.is_granted() || leaves_out(Mutant::TakeoverApproved) => {
            asked.answer.as_ref().map(|it| it.by.clone())
        }
        Some(asked) => return Ok(Reply::Unchanged { revision: asked.id }),
        None => {
            let approval = request(draft, &service.spec, Some(&end));
            change(draft, name, |row| {
                row.request.iter_mut().for_each(|it| it.approval = approval.clone())
            });
            return Ok(Reply::Done { revision: draft.revision });
        }
    };
    let is_fit = |name: &&InstanceName| {
        let is_sound = role.instances.get(*name).is_some_and(|row| row.quarantined.is_none());
        **name != candidate && is_sound && system_of(name) == Some(system)
    };
    let fit = end.standbys.iter().filter(is_fit).cloned().collect();
    let outcome = if end.is_whole() { reason!(takeover_lost_nothing) } else { loss_of(&end) };
    crate::state::upkeep::end_at_takeover(draft, name)?;
    // D9: the new timeline is none that the source has used.
    role.timeline = role.timeline.max(end.tip.timeline).max(end.holds.timeline);
    let (epoch, by) = (draft.epoch(), by.unwrap_or_default());
    first::establish(draft, &service, role, candidate.clone(), fit);
    let outcome = reason!(granted_after_source, candidate, epoch, by, outcome);
    draft.note("role.granted", name.as_str(), reason!(takeover_from_source), outcome);
    Ok(Reply::Granted { epoch, revision: draft.revision })
}

/// The request of a service that follows, if it has this id.
pub(in crate::state) fn asks(rows: &Tables, name: &ServiceName, id: Revision) -> bool {
    rows.following(name).and_then(|row| row.request.as_ref()).is_some_and(|it| it.approval.id == id)
}

pub(in crate::state) fn vote(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    say: Say,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let service = active(draft, name)?;
    let rules = &service.spec.policy.approvals;
    let stored = draft.rows().following(name).and_then(|row| row.request.clone());
    let mut request = stored.ok_or_else(|| not_found("approval", name))?;
    let asked = &mut request.approval;
    ballot::may_vote(asked, asked.id, rules, draft.at)?;
    let expires_at = asked.terms.as_ref().and_then(|it| it.expires_at);
    let say = if say == Say::YesUnproven { Say::Yes } else { say };
    let outcome = ballot::add(draft, asked, (rules, (&request.by, "takeover")), say, reason)?;
    let terms = asked.terms.get_or_insert_default();
    terms.expires_at = terms.expires_at.or(expires_at);
    let outcome = reason!(about, subject = asked.id, why = outcome);
    draft.note("approval.answered", name.as_str(), reason, outcome);
    let why = reason!(denied_by, by = draft.by, why = reason);
    change(draft, name, |row| {
        if let Some(id) = row.begun.take_if(|_| say == Say::No) {
            row.refused = Some((id, why));
        }
        row.request = Some(request);
    });
    Ok(Reply::Done { revision: draft.revision })
}

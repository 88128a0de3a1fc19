//! The next epoch (protocol.md D): refused unless OUT, COMPLETE and FREE are in the log.

use std::collections::BTreeSet;

use super::judge::{Case, Missing};
use super::owed::{self, Owed};
use super::row::{OldPrimaryDisk, Operation, RoleLease, ServiceRole};
use super::{
    aftermath, by_cluster, fence, holder, load, operation_in, out, rule, save, start, this_fence,
};
use crate::authz::{Principal, Role};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_FAILOVERS_KEPT, MAX_SKIPPED_TIMELINES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{CompleteProof, FenceKind, HolderInstant, Loss, OutProof, Phase, SyncSet};
use crate::spec::{Mode, Scope, ServiceSpec};
use crate::state::annex;
use crate::state::journal::Draft;
use crate::state::service::{Life, Service};
use crate::state::session;
use crate::state::version::ANNEX_LEVEL;

/// The instance that is to be primary, and what may be lost by it.
pub(super) struct Bid {
    pub candidate: InstanceName,
    pub loss: Loss,
    pub approval: Option<Revision>,
}

pub(super) fn grant(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    fence: Revision,
    bid: Bid,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load(draft, name)?;
    let open = this_fence(&role, fence)?;
    let key = (name.clone(), open.operation);
    let failover = matches!(open.kind, FenceKind::Failover { .. });
    let mut row = operation_in(draft, &key, Phase::Promote)?;
    let Judged { out, complete, out_by, open } = judge(draft, &service.spec, &role, &row, &bid)?;
    let Bid { candidate, loss, approval } = bid;
    let case = Case::in_rows(draft.rows(), name, &service.spec, &role, None);
    let is_abroad = case.is_beyond_former(Scope::Region, &candidate)
        || role.holder.as_ref().is_some_and(|from| !service.spec.is_near(from, &candidate));
    let former_disk = role.holder.is_none().then(|| {
        let known = case.former().zip(row.from.as_ref()).and_then(|(it, from)| it.disk_of(from));
        known.map_or(OldPrimaryDisk::Unknown, OldPrimaryDisk::Known)
    });
    let annex = draft.rows().annexes().get(name).cloned().unwrap_or_default();
    let is_chosen = approval.is_some()
        || leaves_out(Mutant::LiftIsChosen)
        || failover && !row.is_automatic()
        || annex.allowed_region_of(key.1).is_some()
        || annex.staged.as_ref().is_some_and(|it| it.operation == key.1);
    if is_abroad && is_chosen && service.spec.policy.placement.hard_rpo_ms().is_some() {
        annex::lift_rpo(draft, name);
    }
    let epoch = draft.epoch();
    (row.to, row.epoch) = (Some(candidate.clone()), Some(epoch));
    (row.out, row.complete, row.loss) = (Some(out), Some(complete), loss);
    if failover && row.is_automatic() {
        role.failovers.push(draft.at);
        let many = role.failovers.len().saturating_sub(MAX_FAILOVERS_KEPT);
        role.failovers.drain(..many);
    }
    let outcome = reason!(granted, candidate, epoch, out, complete);
    let mut recruits = recruits(&service.spec, &role, &candidate);
    recruits.retain(|one| !annex.keeps_down(&service.spec, &role, one));
    match open {
        Some((owed, sets)) => {
            role.uncovered_sets = sets;
            draft.set_owed(name, Some(owed));
        }
        None => strike(&mut role, complete),
    }
    renew_sets(draft, &service.spec, &mut role, &candidate, recruits);
    holder::followed(draft, name, role.epoch, out_by);
    if role.holder.is_none() {
        mark_established(draft, &service);
    }
    take_role(draft, name, role, candidate);
    let miss = judge_goal(draft, &service.spec, key.1, &mut row);
    aftermath::open(draft, name, (key.1, &row), former_disk);
    draft.set_operation(&key, Some(row));
    draft.note("role.granted", name.as_str(), reason!(fence, fence), &outcome);
    if let Some(miss) = miss {
        draft.note("operation.missed", &format!("{name}/{}", key.1), "", &miss);
    }
    Ok(Reply::Granted { epoch, revision: draft.revision })
}

/// The service has its first primary in this incarnation of the cluster.
pub(super) fn mark_established(draft: &mut Draft<'_>, service: &Service) {
    let name = &service.spec.name;
    annex::end_following(draft, name);
    let (life, changed) = (Life::Established, draft.revision);
    draft.set_service(name, Some(Service { life, changed, ..service.clone() }));
}

/// The audit text of a grant that misses the goal. For a region, each instance there is the goal.
fn judge_goal(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    id: Revision,
    row: &mut Operation,
) -> Option<Reason> {
    let annex = draft.rows().annexes().get(&spec.name);
    let region = annex.and_then(|annex| annex.region_of(id));
    let granted = spec.instance(row.to.as_ref()?)?;
    if region == Some(&granted.locality.region) {
        let (FenceKind::Failover { to, .. } | FenceKind::Switchover { to }) = &mut row.kind;
        *to = Some(granted.name.clone());
    }
    let miss = row.miss_at_level(draft.level()).filter(|_| draft.level() >= ANNEX_LEVEL)?;
    Some(region.map_or(miss.clone(), |region| reason!(not_in_region, region, miss)))
}

/// What a grant rests on.
struct Judged {
    out: OutProof,
    complete: CompleteProof,
    out_by: Option<HolderInstant>,
    /// What it leaves open, and the sets that stay in C until the new one is covered.
    open: Option<(Owed, Vec<SyncSet>)>,
}

fn judge(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    row: &Operation,
    bid: &Bid,
) -> Result<Judged, Rejection> {
    let asked = row.approval.as_ref();
    let asked = asked.filter(|asked| asked.why_stale(&spec.policy.approvals, draft.at).is_none());
    let approval =
        asked.filter(|asked| Some(asked.id) == bid.approval && asked.candidate == bid.candidate);
    let case = Case::in_rows(draft.rows(), &spec.name, spec, role, approval);
    case.free(&bid.candidate).map_err(|why| rule(RoleRule::NotFree, why))?;
    let out = case.out(&bid.candidate).map_err(|why| rule(RoleRule::NotOut, why))?;
    // S7: the figure is the log's, whatever its proposer heard or left out.
    case.is_not_below(&bid.candidate, bid.loss).map_err(|why| rule(RoleRule::LossBound, why))?;
    let complete = case.complete(&bid.candidate, bid.loss);
    let complete = complete.map_err(|Missing { rule: name, why }| rule(name, why))?;
    if out == OutProof::Approved && !case.is_loss_approved(&bid.candidate, bid.loss) {
        let why = reason!(loss_above_approval);
        return Err(rule(RoleRule::LossBound, why));
    }
    if !case.is_lossless_if_staged(&bid.candidate) {
        return Err(rule(RoleRule::LossBound, reason!(drill_loses_nothing)));
    }
    if case.lacks_yes(&bid.candidate) {
        return Err(rule(
            RoleRule::NotFree,
            reason!(policy_asks, when = spec.policy.asks_before()),
        ));
    }
    let open = owed::by_grant(draft.rows(), &case, &bid.candidate, (out, complete));
    Ok(Judged { out, complete, out_by: case.out_by(out), open })
}

/// The declared instances with a receipt of this change, without the candidate and the quarantined.
fn recruits(
    spec: &ServiceSpec,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> BTreeSet<InstanceName> {
    let doubted = role.instances.keys().filter(|name| role.doubted_receipt(name).is_some());
    let receipts = role.fence.iter().flat_map(|fence| fence.receipts.keys()).chain(doubted);
    let usable = |name: &&InstanceName| {
        let row = role.instances.get(*name);
        *name != candidate
            && row.is_some_and(|row| row.quarantined.is_none())
            && spec.instances.iter().any(|declared| declared.name == **name)
    };
    receipts.filter(usable).cloned().collect()
}

/// The members and the k of a new holder's set. The members are the standbys that are fit, of those for
/// which its commits may wait. If these are too few for `k_min`, the members are all of them, and commits
/// wait until enough are back. Raising k above the number of members would not help: no receipts could ever
/// meet that set (docs/adr/0011).
///
/// Instances for which no commit may wait are left out, as long as others are declared.
pub(super) fn first_names(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    holder: &InstanceName,
    fit: BTreeSet<InstanceName>,
) -> (BTreeSet<InstanceName>, u32) {
    let upkeep = draft.rows().upkeep().get(&spec.name);
    let mut barred = upkeep.map(|row| row.settings.never_sync()).unwrap_or_default();
    let mut peers: BTreeSet<_> = spec.peers(holder).map(|one| one.name.clone()).collect();
    if leaves_out(Mutant::SetFollowsCandidate) {
        peers.extend(fit.iter().cloned());
    }
    if !spec.are_enough(
        &spec.policy,
        holder,
        &peers.iter().filter(|it| !barred.contains(it)).cloned().collect(),
    ) {
        barred.clear();
    }
    let usable = |name: &&InstanceName| !barred.contains(name);
    let fit: BTreeSet<_> = fit.intersection(&peers).filter(usable).cloned().collect();
    let members = match spec.are_enough(&spec.policy, holder, &fit) {
        true => fit,
        false => peers.iter().filter(usable).cloned().collect(),
    };
    let (k, _) = spec.acknowledgements(&spec.policy, holder, &members);
    (members, k)
}

/// Below the level of `owed` what an approval or the loss bound excuses is struck from C at the grant.
fn strike(role: &mut ServiceRole, complete: CompleteProof) {
    match complete {
        CompleteProof::Approved => role.uncovered_sets.clear(),
        CompleteProof::WithinBound => role.uncovered_sets.retain(|set| !set.is_degraded()),
        _ => {}
    }
}

/// A = {N}, C = C_old + {N}.
fn renew_sets(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    role: &mut ServiceRole,
    candidate: &InstanceName,
    fit: BTreeSet<InstanceName>,
) {
    if leaves_out(Mutant::UncoveredKept) {
        role.uncovered_sets.clear();
    }
    role.ack_sets.clear();
    role.set = None;
    if spec.policy.mode == Mode::Quorum {
        let (members, k) = first_names(draft, spec, candidate, fit);
        let set = SyncSet { epoch: draft.epoch(), revision: draft.revision, members, k };
        role.ack_sets.push(set.clone());
        role.uncovered_sets.push(set.clone());
        role.set = Some(set);
    }
}

impl ServiceRole {
    /// Whether the next grant could use this timeline, and the log can prevent that now. Between a grant and
    /// its promotion it cannot, because the candidate promotes to whichever number `self.timeline` has.
    pub fn can_skip_timeline(&self, timeline: u32) -> bool {
        let highest = self.promoted.map(|it| it.timeline.saturating_add(MAX_SKIPPED_TIMELINES));
        timeline > self.timeline && highest.is_some_and(|highest| timeline <= highest)
    }
}

/// D9: a restored copy can begin a timeline in the service's archive. A primary with the same number could
/// not archive its WAL, and a restore would replay the copy's WAL in its place.
pub(super) fn skip_timeline(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    timeline: u32,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (_, mut role) = load(draft, name)?;
    if timeline <= role.timeline {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    if !role.can_skip_timeline(timeline) {
        return Err(rule(RoleRule::WrongPhase, reason!(timeline_cannot_be_skipped, timeline)));
    }
    role.timeline = timeline;
    save(draft, name, role);
    draft.note("role.timeline", name.as_str(), "", reason!(timeline_in_archive, timeline));
    Ok(Reply::Done { revision: draft.revision })
}

/// Makes an instance the holder under this entry's epoch. Its session, if it is open, is the lease;
/// else its next start binds one (C8: it acts only when a renewal that names the grant was answered).
pub(super) fn take_role(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    mut role: ServiceRole,
    candidate: InstanceName,
) {
    let revision = draft.revision;
    super::engines::granted(draft, name, &role, &candidate);
    out::forget_former(draft, name);
    let former = role.lease.take().map(|lease| lease.session);
    role.epoch = draft.epoch();
    role.timeline = role.newest_timeline().saturating_add(1);
    role.lease = lease_of(draft, name, &role, &candidate);
    role.holder = Some(candidate);
    role.lapsed = None;
    role.confirmed = false;
    role.promoted = None;
    role.routes_open = false;
    role.fence = None;
    fence::lead(&mut role, revision);
    let session = role.lease.as_ref().map(|lease| lease.session);
    save(draft, name, role);
    if let Some(session) = session {
        start::raise_grant(draft, session, revision);
    }
    // The old holder's session is no lease any more, so nothing refuses its renewals; an answer that
    // extends it could be taken for one that extends the old lease.
    if let Some(former) = former.filter(|former| Some(*former) != session) {
        session::end(draft, &BTreeSet::from([former]), session::End::Replaced);
    }
}

fn lease_of(
    draft: &Draft<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> Option<RoleLease> {
    let row = role.instances.get(candidate)?;
    let session = draft.rows().sessions().get(&row.session)?;
    let own = Principal::new(Role::Agent, format!("{name}/{candidate}"));
    let lease = RoleLease {
        session: row.session,
        lease_revision: draft.revision,
        fencer: row.fencer,
        run: row.run,
    };
    (session.owner == own).then_some(lease)
}

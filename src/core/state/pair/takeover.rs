//! The loss of a site (protocol.md P10): a question with the bound, a fence, a proof, a pledge.
//!
//! The yes that completes the approval fences the site's primary for good. So a renewal of that primary comes
//! either before this entry and outdates the question, or after it and is refused. Each later primary of the
//! site sets its gates before it lets clients in (P3).

use super::row::{Pair, Takeover, TakeoverStage};
use super::{hand_over, not_now};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::reply::{Rejection, RoleRule};
use crate::role::{FenceKind, HolderInstant, Loss};
use crate::site::{Beat, Heard, Side, Stream};
use crate::spec::Approvals;
use crate::state::State;
use crate::state::describe::not_found;
use crate::state::journal::Draft;
use crate::state::role::judge::Case;
use crate::state::role::question::{Say, Terms};
use crate::state::role::row::Approval;
use crate::state::role::{self, vote};
use crate::state::tables::Tables;
use crate::time::{Micros, WallMs};
use crate::timing::TtlAsk;

fn case<'t>(rows: &'t Tables, site: &ServiceName) -> Option<Case<'t>> {
    let (service, role) = (rows.services().get(site)?, rows.roles().get(site)?);
    Some(Case::in_rows(rows, site, &service.spec, role, None))
}

fn rules(rows: &Tables, site: &ServiceName) -> Approvals {
    rows.services().get(site).map(|row| row.spec.policy.approvals.clone()).unwrap_or_default()
}

/// The loss in milliseconds if the other site has `beat`: at most, and if the primary ended when it was heard
/// last. All instants are on that primary's clock.
fn loss_ms(rows: &Tables, site: &ServiceName, beat: Option<Beat>) -> (Option<u64>, Option<u64>) {
    let known = || {
        let (case, beat) = (case(rows, site)?, beat?);
        let last =
            case.last().filter(|it| it.epoch == case.role.epoch && it.report.boot == beat.boot)?;
        let since = |end: HolderInstant| end.since(beat.at).0.div_ceil(1_000);
        let next = Micros::from_ms(TtlAsk::default_interval_ms(last.ttl_ms));
        Some((case.hold_end().map(since), Some(since(last.report.sent.plus(next)))))
    };
    known().unwrap_or_default()
}

/// The same by the newest beat that the other site has reported. There is no bound while the primary renews,
/// or while the other site owes a refill: it may lack whole tables then.
fn loss_now(rows: &Tables, pair: &Pair, lost: Side) -> (Option<u64>, Option<u64>) {
    let site = &pair.spec.sites[lost];
    match rows.stream_of(pair, lost.other()).filter(|_| pair.sites[lost.other()].refill.is_none()) {
        Some(Stream::Stalled { beat, .. }) if !rows.is_serving(site) => loss_ms(rows, site, *beat),
        _ => (None, None),
    }
}

/// Whether the other site could take everything over.
fn may_take_over(rows: &Tables, pair: &Pair, lost: Side) -> Result<(), String> {
    let heir = &pair.spec.sites[lost.other()];
    if let Some(closed) = pair.closed() {
        Err(format!("{} was given up already", pair.spec.sites[closed]))
    } else if !pair.sites[lost.other()].is_whole {
        Err(format!("{heir} has no whole copy"))
    } else if !rows.is_serving(heir) {
        Err(format!("{heir} has no primary now"))
    } else {
        Ok(())
    }
}

/// Why a question does not describe the situation any more.
fn why_outdated(rows: &Tables, pair: &Pair, open: &Takeover, now: WallMs) -> Option<String> {
    let site = &pair.spec.sites[open.lost];
    let (shown, (bound, _)) = (open.asked.loss.ms, loss_now(rows, pair, open.lost));
    if rows.role_epoch(site) != open.role || open.is_automatic() && rows.is_serving(site) {
        Some(format!("{site} has a primary again"))
    } else if open.asked.is_denied() {
        None
    } else if shown.is_some_and(|shown| bound.is_none_or(|bound| bound > shown)) {
        Some("the loss could be above what was shown".to_owned())
    } else {
        open.asked.why_stale(&rules(rows, site), now).map(|why| why.to_string())
    }
}

/// What proves that the lost site's primary has ended.
fn proof(rows: &Tables, pair: &Pair, open: &Takeover) -> Result<String, String> {
    let case = case(rows, &pair.spec.sites[open.lost]).ok_or("it has never had a primary")?;
    // After a restore the log knows no holder, so no fence was opened and nothing is proved.
    if open.role.incarnation != rows.cluster().incarnation.counter {
        return Err("its primary is not known since the restore".to_owned());
    }
    if case.role.epoch > open.role {
        return Ok("another primary was granted, which starts with shut gates".to_owned());
    }
    case.proven_out().map(|proof| proof.to_string())
}

impl State {
    /// Whether people could be asked to give this site up.
    pub fn may_take_over(&self, pair: &Pair, lost: Side) -> bool {
        may_take_over(&self.tables, pair, lost).is_ok()
    }

    /// Why the question of this pair is to be withdrawn.
    pub fn why_question_is_outdated(&self, pair: &Pair, now: WallMs) -> Option<String> {
        why_outdated(&self.tables, pair, pair.question()?, now)
    }

    /// For a takeover that waits for its proof: that proof, or what is missing.
    pub fn proof_of_takeover(&self, pair: &Pair) -> Option<Result<String, String>> {
        let open = pair.takeover.as_ref().filter(|it| it.stage == TakeoverStage::Fenced)?;
        Some(proof(&self.tables, pair, open))
    }
}

fn new(draft: &Draft<'_>, pair: &Pair, lost: Side, reason: String) -> Takeover {
    let (rows, site, heir) = (draft.rows(), &pair.spec.sites[lost], &pair.spec.sites[lost.other()]);
    let (ms, likely_ms) = loss_now(rows, pair, lost);
    let ends_after_ms = case(rows, site).and_then(|case| case.hold_limit_ms().ok());
    let terms = Terms { likely_ms, ends_after_ms, ..Terms::new(&rules(rows, site), draft.at) };
    let warning = match pair.sites[lost.other()].refill {
        Some(_) => " Its refill has not ended, so the lost rows cannot be exported.",
        None => "",
    };
    let asked = Approval {
        id: draft.revision,
        candidate: InstanceName::parse(heir.as_str()).expect("all names have the same rules"),
        loss: Loss { ms, bytes: None },
        without_out: false,
        question: format!("give {site} up, and let {heir} write all partitions?{warning}"),
        answer: None,
        terms: Some(Box::new(terms)),
    };
    let (role, by) = (rows.role_epoch(site), draft.by.to_string());
    Takeover { lost, role, by, reason, asked, stage: TakeoverStage::Asked }
}

pub(super) fn ask(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    lost: Side,
    reason: String,
) -> Result<(), Rejection> {
    may_take_over(draft.rows(), pair, lost).map_err(not_now)?;
    if pair.question().is_some_and(|open| open.lost == lost && !open.asked.is_denied()) {
        return Ok(());
    }
    let takeover = new(draft, pair, lost, reason);
    let Approval { id, question, loss, .. } = &takeover.asked;
    let bound = loss.ms.map_or("is not known".to_owned(), |ms| format!("is at most {ms} ms"));
    let outcome = format!("{id}: {question} The loss {bound}");
    draft.note("approval.asked", pair.spec.name.as_str(), &takeover.reason, &outcome);
    pair.takeover = Some(takeover);
    Ok(())
}

fn end(draft: &mut Draft<'_>, pair: &mut Pair, why: String) {
    let Some(open) = &mut pair.takeover else { return };
    let outcome = format!("{} is not asked any more", open.asked.id);
    draft.note("approval.withdrawn", pair.spec.name.as_str(), &why, &outcome);
    open.stage = TakeoverStage::Withdrawn(why);
}

pub(super) fn withdraw(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    id: Revision,
    reason: String,
) -> Result<(), Rejection> {
    role::by_cluster(draft)?;
    if pair.question().is_some_and(|open| open.asked.id == id) {
        end(draft, pair, reason);
    }
    Ok(())
}

/// The takeover with this number, if people can still decide about it.
fn undecided(draft: &Draft<'_>, pair: &Pair, id: Revision) -> Result<Takeover, Rejection> {
    let open = pair.takeover.as_ref().filter(|it| it.asked.id == id);
    let open = open.ok_or_else(|| not_found("approval", format!("{}/{id}", pair.spec.name)))?;
    let why = match &open.stage {
        TakeoverStage::Asked => why_outdated(draft.rows(), pair, open, draft.at)
            .or_else(|| may_take_over(draft.rows(), pair, open.lost).err()),
        TakeoverStage::Fenced => None,
        TakeoverStage::Withdrawn(why) => Some(why.clone()),
        _ => Some("the takeover has begun".to_owned()),
    };
    why.map_or(Ok(open.clone()), |why| {
        Err(not_now(format!("approval {id} cannot be answered: {why}")))
    })
}

pub(super) fn vote(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    id: Revision,
    say: Say,
    reason: String,
) -> Result<(), Rejection> {
    let mut open = undecided(draft, pair, id)?;
    let site = pair.spec.sites[open.lost].clone();
    let outcome = vote::add(
        draft,
        &mut open.asked,
        (&rules(draft.rows(), &site), (&open.by, "takeover")),
        say,
        &reason,
    )?;
    let (was_fenced, is_granted) = (open.stage == TakeoverStage::Fenced, open.asked.is_granted());
    if is_granted && !was_fenced {
        fence(draft, &site, &reason)?;
        hand_over::give_up(draft, pair, "a site is given up");
        (open.stage, pair.epoch) = (TakeoverStage::Fenced, draft.epoch());
    }
    draft.note("approval.answered", pair.spec.name.as_str(), &reason, &format!("{id}: {outcome}"));
    let (lost, is_waived) = (open.lost, is_granted && open.asked.without_out);
    pair.takeover = Some(open);
    if is_waived {
        out(draft, pair, "people have waived the proof");
    } else if was_fenced && !is_granted {
        end(draft, pair, "a yes was withdrawn".to_owned());
        pair.epoch = draft.epoch();
        let own = pair.grants.iter().filter(|(_, grant)| grant.owner == lost);
        for name in own.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            pair.assign(&name, lost, draft.epoch());
        }
    }
    Ok(())
}

/// Makes sure that the site's primary renews no more.
fn fence(draft: &mut Draft<'_>, site: &ServiceName, reason: &str) -> Result<(), Rejection> {
    let Some(row) = draft.rows().roles().get(site).filter(|row| row.holder.is_some()) else {
        return Ok(());
    };
    match &row.fence {
        Some(open) if open.uncut => Err(not_now(format!("a switchover of {site} is under way"))),
        Some(_) => Ok(()),
        None => {
            let (kind, epoch) =
                (FenceKind::Failover { verdict: "takeover".to_owned(), to: None }, row.epoch);
            role::fence::open(draft, site, kind, epoch, reason.to_owned()).map(drop)
        }
    }
}

/// The primary that people gave up must not renew again: the bound that they saw counts from its last
/// renewal.
pub(in crate::state) fn may_close_fence(
    rows: &Tables,
    site: &ServiceName,
) -> Result<(), Rejection> {
    match rows.pair_of(site).filter(|(pair, side)| pair.closed() == Some(*side)) {
        Some((pair, _)) => Err(Rejection::RoleRule {
            rule: RoleRule::TooLate,
            why: format!("{} has given this site up", pair.spec.name),
        }),
        None => Ok(()),
    }
}

pub(super) fn confirm_out(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    id: Revision,
) -> Result<(), Rejection> {
    role::by_cluster(draft)?;
    let waits = |it: &&Takeover| it.asked.id == id && it.stage == TakeoverStage::Fenced;
    let Some(open) = pair.takeover.as_ref().filter(waits) else { return Ok(()) };
    let proof = proof(draft.rows(), pair, open);
    out(draft, pair, &proof.map_err(|why| Rejection::RoleRule { rule: RoleRule::NotOut, why })?);
    Ok(())
}

pub(super) fn out(draft: &mut Draft<'_>, pair: &mut Pair, why: &str) {
    let Some(open) = &mut pair.takeover else { return };
    (open.stage, pair.epoch) = (TakeoverStage::Out, draft.epoch());
    // People have accepted the loss of whatever the other site lacks.
    pair.grants.values_mut().for_each(|grant| grant.barrier = Epoch::NONE);
    draft.note("site.out", pair.spec.sites[open.lost].as_str(), why, "it writes no more");
}

/// The other site has pledged, and gets everything.
pub(super) fn take(draft: &mut Draft<'_>, pair: &mut Pair, heard: Heard, beat: Option<Beat>) {
    let Some(open) = &mut pair.takeover else { return };
    open.stage = TakeoverStage::Taken(heard);
    let (lost, epoch) = (open.lost, draft.epoch());
    let beat = beat.filter(|_| pair.sites[lost.other()].refill.is_none());
    for name in pair.names() {
        if pair.grants.get(&name).is_none_or(|grant| grant.owner == lost) {
            pair.assign(&name, lost.other(), epoch);
        }
    }
    pair.epoch = epoch;
    for site in &mut pair.sites {
        (site.survey, site.refill, site.stream) = (None, None, None);
    }
    pair.sites[lost].is_whole = false;
    let (site, heir) = (&pair.spec.sites[lost], &pair.spec.sites[lost.other()]);
    let bound =
        loss_ms(draft.rows(), site, beat).0.map_or("unknown".to_owned(), |ms| format!("{ms} ms"));
    let outcome =
        format!("{heir} owns all partitions under epoch {epoch}; the bound of the loss is {bound}");
    let position = heard.position;
    let why = format!("{heir} has the commits of {site} up to {position}, and applies no more");
    draft.note("site.taken_over", pair.spec.name.as_str(), &why, &outcome);
}

/// A restored log learns of a takeover from the pledge that the surviving site has kept.
pub(super) fn resume(draft: &mut Draft<'_>, pair: &mut Pair, lost: Side, heard: Heard) {
    pair.takeover = Some(new(draft, pair, lost, "the other site has pledged before".to_owned()));
    take(draft, pair, heard, None);
}

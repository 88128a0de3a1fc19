//! Changes of a declaration that need approvers (protocol.md H5).
//!
//! A service that asks two people before a loss would be no safer if one person could widen its loss bound,
//! or log in as a superuser. So approvers allow such a change first, and an operator applies it then. An
//! allowance is for exactly what they have seen, and ends with the next change of the service.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::approvals::ballot;
use super::describe::{check_reason, not_found};
use super::journal::Draft;
use super::role::question::{Say, Terms, admitted};
use super::role::row::Approval;
use super::tables::Tables;
use super::version::{APPROVALS_LEVEL, RIGHTS_LEVEL};
use super::{State, declare, service, upkeep};
use crate::authz::Principal;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::Loss;
use crate::spec::{Approvals, Declared, InstanceSpec, KeyChange, Policy, ServiceSpec, Settings};
use crate::time::WallMs;

/// A yes to a change is not kept for a later emergency: it counts for a day.
const LASTS_MS: u64 = 86_400_000;

/// A change that approvers have seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Allowance {
    /// The policy.
    #[n(0)]
    pub policy: Policy,
    /// The people who allowed it, and when.
    #[n(1)]
    pub people: BTreeMap<String, WallMs>,
    /// The approval request, from feature level 18 on. `people` is empty then.
    #[serde(skip)]
    #[n(2)]
    pub approval: Option<Box<Approval>>,
    /// The rest of the declaration, if that needs approvers too.
    #[serde(skip)]
    #[n(3)]
    pub servers: Option<Box<Servers>>,
}

/// The instances of a declaration, and their settings.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Servers {
    /// The instances.
    #[n(0)]
    pub instances: Vec<InstanceSpec>,
    /// Their settings.
    #[n(1)]
    pub settings: Settings,
}

/// What needs approvers in one change.
struct Guarded {
    /// The weaker keys of the policy, without `policy.`.
    weaker: Vec<&'static str>,
    others: Vec<KeyChange>,
    servers: Option<Box<Servers>>,
}

impl Guarded {
    fn of(rows: &Tables, old: Declared<'_>, new: Declared<'_>) -> Self {
        let mut others = old.changes_to(new);
        others.retain(|it| it.is_guarded && rows.cluster().feature_level >= RIGHTS_LEVEL);
        let servers = || {
            Box::new(Servers {
                instances: new.spec.instances.clone(),
                settings: new.settings.clone(),
            })
        };
        let servers = (!others.is_empty()).then(servers);
        Self { weaker: old.spec.policy.weakened_by(&new.spec.policy), others, servers }
    }

    fn keys(&self) -> Vec<String> {
        let weaker = self.weaker.iter().map(|key| (*key).to_owned());
        weaker.chain(self.others.iter().map(|it| it.key.clone())).collect()
    }

    fn is_allowed_by(&self, row: &Allowance, policy: &Policy) -> bool {
        row.policy == *policy && row.servers == self.servers
    }
}

impl Allowance {
    pub(super) fn of(policy: Policy, approval: Approval) -> Self {
        Self { policy, people: BTreeMap::new(), approval: Some(Box::new(approval)), servers: None }
    }

    /// The approvers whose yes counts now.
    fn approvers(&self, rules: &Approvals, now: WallMs) -> Vec<&String> {
        let Some(asked) = &self.approval else {
            return self
                .people
                .iter()
                .filter(|(_, at)| is_recent(**at, now))
                .map(|(name, _)| name)
                .collect();
        };
        let terms = asked
            .terms
            .iter()
            .filter(|_| !asked.is_denied() && asked.why_stale(rules, now).is_none());
        terms.flat_map(|terms| &terms.votes).map(|vote| &vote.by.name).collect()
    }
}

/// A request without votes. It names the new values, because an approver may not have the file.
pub(super) fn request(
    name: &ServiceName,
    (in_force, new): (&Policy, &Policy),
    others: &[KeyChange],
    id: Revision,
    now: WallMs,
) -> Approval {
    let change = |key| {
        reason!(policy_key_changes, key, from = in_force.value_of(key), to = new.value_of(key))
    };
    let others = others.iter().map(|it| declare::key_reason(it, usize::MAX));
    let changes: Vec<_> = in_force.weakened_by(new).into_iter().map(change).chain(others).collect();
    let expires_at = Some(WallMs(now.0.saturating_add(LASTS_MS)));
    Approval {
        id,
        candidate: InstanceName::parse(name.as_str()).expect("all names have the same rules"),
        loss: Loss { ms: None, bytes: None },
        without_out: false,
        question: reason!(ask_policy, changes),
        answer: None,
        terms: Some(Box::new(Terms { expires_at, ..Terms::new(&in_force.approvals, now) })),
    }
}

/// A new request. A service has one at most, so it replaces one whose yeses still count, and says so.
fn replace(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    policies: (&Policy, &Policy),
    others: &[KeyChange],
) -> Approval {
    let mut asked = request(name, policies, others, draft.revision, draft.at);
    let counts = |row: &&Arc<Allowance>| !row.approvers(&policies.0.approvals, draft.at).is_empty();
    let old =
        draft.rows().allowances().get(name).filter(counts).and_then(|row| row.approval.as_ref());
    if let Some(id) = old.map(|old| old.id) {
        let why = reason!(other_policy_requested, by = draft.by);
        draft.note("approval.withdrawn", name.as_str(), &why, reason!(approval_withdrawn, id));
        asked.terms.get_or_insert_default().replaces = Some((id, why));
    }
    asked
}

/// Counts a vote. The operator who applies the policy is not known yet, and `two_person` may discount that
/// yes. So a request that is granted takes further ones.
fn count(
    draft: &Draft<'_>,
    asked: &mut Approval,
    rules: &Approvals,
    say: Say,
    reason: &Reason,
) -> Result<Reason, Rejection> {
    let expires_at = asked.terms.as_ref().and_then(|terms| terms.expires_at);
    asked.answer.take_if(|answer| answer.granted);
    let say = if say == Say::YesUnproven { Say::Yes } else { say };
    let outcome = ballot::add(draft, asked, (rules, ("", "policy")), say, reason)?;
    let terms = asked.terms.get_or_insert_default();
    terms.expires_at = expires_at;
    // The first yes is the request itself.
    if say == Say::Withdraw && terms.votes.is_empty() {
        (terms.withdrawn, terms.expires_at) = (reason!(yes_withdrawn), Some(draft.at));
    }
    Ok(outcome)
}

/// A vote on the request of a service.
pub(super) fn vote(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    say: Say,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let service = service::open(draft, name)?;
    let rules = &service.spec.policy.approvals;
    let row = draft
        .rows()
        .allowances()
        .get(name)
        .and_then(|row| Some((Allowance::clone(row), row.approval.clone()?)));
    let (row, mut asked) = row.ok_or_else(|| not_found("approval", name))?;
    ballot::may_vote(&asked, id, rules, draft.at)?;
    let outcome = count(draft, &mut asked, rules, say, reason)?;
    draft.note(
        "approval.answered",
        name.as_str(),
        reason,
        reason!(about, subject = asked.id, why = outcome),
    );
    draft.set_allowance(name, Some(Allowance { approval: Some(asked), ..row }));
    Ok(Reply::Done { revision: draft.revision })
}

impl State {
    /// Whether enough approvers have allowed what `spec` weakens, if `by` applies it at `now`.
    ///
    /// # Errors
    /// The rejection that its entry would get.
    pub fn allows_policy(
        &self,
        by: &Principal,
        now: WallMs,
        spec: &ServiceSpec,
    ) -> Result<(), Rejection> {
        let Some(old) = self.services().get(&spec.name) else { return Ok(()) };
        let (stored, settings) = upkeep::before_and_after(&self.tables, spec, None);
        let old = Declared { spec: &old.spec, settings: &stored };
        check(&self.tables, (by, now), old, Declared { spec, settings: &settings })
    }

    /// The keys of this declaration that need approvers, if the service is guarded.
    pub fn guarded_keys(&self, spec: &ServiceSpec, settings: Option<&Settings>) -> Vec<String> {
        let old = self.services().get(&spec.name);
        old.map(|old| guarded(&self.tables, &old.spec, spec, settings).keys()).unwrap_or_default()
    }
}

fn guarded(
    rows: &Tables,
    old: &ServiceSpec,
    spec: &ServiceSpec,
    settings: Option<&Settings>,
) -> Guarded {
    let (stored, settings) = upkeep::before_and_after(rows, spec, settings);
    Guarded::of(
        rows,
        Declared { spec: old, settings: &stored },
        Declared { spec, settings: &settings },
    )
}

/// Without `settings`, the approver allows the declaration with the stored ones.
pub(super) fn allow(
    draft: &mut Draft<'_>,
    spec: ServiceSpec,
    settings: Option<&Settings>,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", reason, MAX_TEXT_BYTES)?;
    let old = service::open(draft, &spec.name)?;
    service::first_problem(spec.validate_at(&draft.rows().cluster().timing, draft.level()), "")?;
    service::first_problem(
        settings.map(|it| it.validate_at(&spec, draft.level())).unwrap_or_default(),
        "",
    )?;
    admitted(&old.spec.policy.approvals, draft.by)?;
    let guarded = guarded(draft.rows(), &old.spec, &spec, settings);
    let (ServiceSpec { name, policy, .. }, keys) = (spec, guarded.keys());
    if keys.is_empty() || !old.spec.policy.approvals.is_guarded() {
        return Err(Rejection::Invalid {
            field: "policy".to_owned(),
            problem: reason!(policy_needs_no_approver),
            fix: reason!(fix_apply_service),
        });
    }
    let known = draft
        .rows()
        .allowances()
        .get(&name)
        .cloned()
        .filter(|row| guarded.is_allowed_by(row, &policy));
    let (rules, by) = (&old.spec.policy.approvals, &draft.by.name);
    let row = if draft.level() >= APPROVALS_LEVEL {
        // A request that holds only this person's yes begins anew, and counts for a whole day again.
        let joined =
            known.filter(|row| row.approvers(rules, draft.at).iter().any(|name| *name != by));
        let mut asked = match joined.and_then(|row| row.approval.as_deref().cloned()) {
            Some(asked) => asked,
            None => replace(draft, &name, (&old.spec.policy, &policy), &guarded.others),
        };
        count(draft, &mut asked, rules, Say::Yes, reason)?;
        Allowance { servers: guarded.servers, ..Allowance::of(policy, asked) }
    } else {
        let mut people = known.map(|row| row.people.clone()).unwrap_or_default();
        people.retain(|_, at| is_recent(*at, draft.at));
        people.insert(by.clone(), draft.at);
        if people.len() > MAX_APPROVERS {
            return Err(Rejection::Quota {
                what: reason!(limit_approvers),
                limit: MAX_APPROVERS as u64,
            });
        }
        Allowance { policy, people, approval: None, servers: None }
    };
    draft.set_allowance(&name, Some(row));
    draft.note("policy.allowed", name.as_str(), reason, reason!(policy_change, keys));
    Ok(Reply::Done { revision: draft.revision })
}

pub(super) fn is_recent(at: WallMs, now: WallMs) -> bool {
    now.0.saturating_sub(at.0) < LASTS_MS
}

pub(super) fn check(
    rows: &Tables,
    (by, now): (&Principal, WallMs),
    old: Declared<'_>,
    new: Declared<'_>,
) -> Result<(), Rejection> {
    let rules = &old.spec.policy.approvals;
    if !rules.is_guarded() || leaves_out(Mutant::PolicyGuarded) {
        return Ok(());
    }
    let guarded = Guarded::of(rows, old, new);
    let weaker = guarded.weaker.first().map(|key| format!("policy.{key}"));
    let Some(field) = weaker.or_else(|| guarded.others.first().map(|it| it.key.clone())) else {
        return Ok(());
    };
    let row = rows
        .allowances()
        .get(&new.spec.name)
        .filter(|row| guarded.is_allowed_by(row, &new.spec.policy));
    let people = row.map(|row| row.approvers(rules, now)).unwrap_or_default();
    let counts = |name: &&String| !(rules.two_person && **name == by.name);
    let (have, need) = (people.into_iter().filter(counts).count(), rules.needed);
    if have >= need as usize {
        return Ok(());
    }
    let others = if rules.two_person { reason!(other_than, name = by.name) } else { Reason::NONE };
    Err(Rejection::Invalid {
        field,
        problem: reason!(policy_lacks_approvers, others, have, need),
        fix: reason!(fix_allow_policy),
    })
}

/// A service that is deleted could be declared again with any policy.
pub(super) fn may_delete(spec: &ServiceSpec) -> Result<(), Rejection> {
    if !spec.policy.approvals.is_guarded() {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals".to_owned(),
        problem: reason!(service_guarded, service = spec.name),
        fix: reason!(fix_remove_guard),
    })
}

pub(super) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    if draft.rows().allowances().contains_key(name) {
        draft.set_allowance(name, None);
    }
}

//! Requires approval for dangerous changes to a service's declaration: the guarded declaration
//! change rule (H5).
//!
//! A service is *guarded* if its policy requires more than the vote of any single approver.
//! Requiring two approvers for data loss would be pointless if one operator could raise the loss
//! bound, or change the settings to log in as a superuser. Approvers therefore approve such a
//! change first, and an operator applies it afterwards. The approval covers exactly the values that
//! the approvers saw, and ends with the next change of the service.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::approvals::ballot;
use super::describe::{check_reason_length, not_found};
use super::journal::Transaction;
use super::role::approval_request::{ApprovalTerms, VoteChoice, require_approver};
use super::role::row::Approval;
use super::tables::Tables;
use super::version::{ACCESS_CONTROL_LEVEL, APPROVALS_LEVEL};
use super::{ReplicatedState, declare, maintenance, service};
use crate::authz::Principal;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::DataLoss;
use crate::spec::{
    ApprovalPolicy, DeclarationKeyChange, InstanceSpec, Policy, ServiceDeclaration,
    ServiceSettings, ServiceSpec,
};
use crate::time::WallMs;

/// How long the approval of a declaration change is valid: one day, so that it cannot be saved for
/// a later emergency.
const APPROVAL_VALIDITY_MS: u64 = 86_400_000;

/// A proposed change to a service's declaration, together with the approvals that it has received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ChangeApproval {
    /// The proposed policy.
    #[n(0)]
    pub policy: Policy,
    /// The name of each approver and the time of the approval. Used only below feature level 18.
    #[n(1)]
    #[serde(rename = "people")]
    pub legacy_approvers: BTreeMap<String, WallMs>,
    /// The approval request and its votes. From feature level 18 on, it replaces the plain map of
    /// approver names, which is then empty.
    #[serde(skip)]
    #[n(2)]
    pub approval: Option<Box<Approval>>,
    /// The proposed instances and settings, or `None` if only the policy needs approval.
    #[serde(skip)]
    #[n(3)]
    pub servers: Option<Box<ProposedInstancesAndSettings>>,
}

/// The instances and database settings of a proposed declaration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProposedInstancesAndSettings {
    /// The instances that the declaration lists.
    #[n(0)]
    pub instances: Vec<InstanceSpec>,
    /// The database settings of those instances.
    #[n(1)]
    pub settings: ServiceSettings,
}

/// The parts of a declaration change that need approval.
struct GuardedChanges {
    /// The policy keys that the change weakens, without the `policy.` prefix.
    weakened_policy_keys: Vec<&'static str>,
    other_changes: Vec<DeclarationKeyChange>,
    servers: Option<Box<ProposedInstancesAndSettings>>,
}

impl GuardedChanges {
    fn between(rows: &Tables, old: ServiceDeclaration<'_>, new: ServiceDeclaration<'_>) -> Self {
        let mut other_changes = old.changes_to(new);
        other_changes
            .retain(|it| it.is_guarded && rows.cluster_row().feature_level >= ACCESS_CONTROL_LEVEL);
        let servers = || {
            Box::new(ProposedInstancesAndSettings {
                instances: new.spec.instances.clone(),
                settings: new.settings.clone(),
            })
        };
        let servers = (!other_changes.is_empty()).then(servers);
        Self {
            weakened_policy_keys: old.spec.policy.keys_weakened_by(&new.spec.policy),
            other_changes,
            servers,
        }
    }

    fn keys(&self) -> Vec<String> {
        let weaker = self.weakened_policy_keys.iter().map(|key| (*key).to_owned());
        weaker.chain(self.other_changes.iter().map(|it| it.key.clone())).collect()
    }

    fn matches_approval(&self, row: &ChangeApproval, policy: &Policy) -> bool {
        row.policy == *policy && row.servers == self.servers
    }
}

impl ChangeApproval {
    pub(super) fn from_request(policy: Policy, approval: Approval) -> Self {
        Self {
            policy,
            legacy_approvers: BTreeMap::new(),
            approval: Some(Box::new(approval)),
            servers: None,
        }
    }

    /// Returns the names of the approvers whose approval is still valid at `now`.
    fn valid_approvers(&self, rules: &ApprovalPolicy, now: WallMs) -> Vec<&String> {
        let Some(approval_request) = &self.approval else {
            return self
                .legacy_approvers
                .iter()
                .filter(|(_, at)| is_within_validity(**at, now))
                .map(|(name, _)| name)
                .collect();
        };
        let terms = approval_request.terms.iter().filter(|_| {
            !approval_request.is_denied() && approval_request.stale_reason(rules, now).is_none()
        });
        terms.flat_map(|terms| &terms.votes).map(|vote| &vote.by.name).collect()
    }
}

/// Builds an approval request that has no votes yet. The request lists the new values, because an
/// approver may not have the declaration file.
pub(super) fn new_request(
    name: &ServiceName,
    (in_force, new): (&Policy, &Policy),
    others: &[DeclarationKeyChange],
    id: Revision,
    now: WallMs,
) -> Approval {
    let change = |key| {
        reason!(policy_key_changes, key, from = in_force.value_of(key), to = new.value_of(key))
    };
    let others = others.iter().map(|it| declare::describe_key_change(it, usize::MAX));
    let changes: Vec<_> =
        in_force.keys_weakened_by(new).into_iter().map(change).chain(others).collect();
    let expires_at = Some(WallMs(now.0.saturating_add(APPROVAL_VALIDITY_MS)));
    Approval {
        id,
        candidate: InstanceName::parse(name.as_str()).expect("all names have the same rules"),
        loss: DataLoss { ms: None, bytes: None },
        without_out: false,
        question: reason!(ask_policy, changes),
        answer: None,
        terms: Some(Box::new(ApprovalTerms {
            expires_at,
            ..ApprovalTerms::new(&in_force.approvals, now)
        })),
    }
}

/// Builds a new approval request that replaces the service's previous one, because a service has at
/// most one. If the previous request still had valid approvals, the audit log records its
/// withdrawal.
fn replace_request(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    policies: (&Policy, &Policy),
    others: &[DeclarationKeyChange],
) -> Approval {
    let mut approval_request = new_request(name, policies, others, tx.revision, tx.proposed_at);
    let counts = |row: &&Arc<ChangeApproval>| {
        !row.valid_approvers(&policies.0.approvals, tx.proposed_at).is_empty()
    };
    let old =
        tx.tables().allowances().get(name).filter(counts).and_then(|row| row.approval.as_ref());
    if let Some(id) = old.map(|old| old.id) {
        let why = reason!(other_policy_requested, by = tx.principal);
        tx.audit("approval.withdrawn", name.as_str(), &why, reason!(approval_withdrawn, id));
        approval_request.terms.get_or_insert_default().replaces = Some((id, why));
    }
    approval_request
}

/// Adds a vote to the request. An already approved request accepts further votes, because the
/// operator who will apply the change is not known yet, and `two_person` ignores that operator's
/// own vote.
fn add_vote(
    tx: &Transaction<'_>,
    approval_request: &mut Approval,
    rules: &ApprovalPolicy,
    vote_kind: VoteChoice,
    reason: &Reason,
) -> Result<Reason, Rejection> {
    let expires_at = approval_request.terms.as_ref().and_then(|terms| terms.expires_at);
    approval_request.answer.take_if(|answer| answer.granted);
    let vote_kind = if vote_kind == VoteChoice::YesUnproven { VoteChoice::Yes } else { vote_kind };
    let outcome =
        ballot::add_vote(tx, approval_request, (rules, ("", "policy")), vote_kind, reason)?;
    let terms = approval_request.terms.get_or_insert_default();
    terms.expires_at = expires_at;
    // The first approval created the request, so withdrawing the last remaining vote ends the
    // request.
    if vote_kind == VoteChoice::Withdraw && terms.votes.is_empty() {
        (terms.withdrawn, terms.expires_at) = (reason!(yes_withdrawn), Some(tx.proposed_at));
    }
    Ok(outcome)
}

/// Handles an approver's vote on the pending declaration change of a service.
pub(super) fn vote(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    vote_kind: VoteChoice,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let service = service::get_unquarantined(tx, name)?;
    let rules = &service.spec.policy.approvals;
    let row = tx
        .tables()
        .allowances()
        .get(name)
        .and_then(|row| Some((ChangeApproval::clone(row), row.approval.clone()?)));
    let (row, mut approval_request) = row.ok_or_else(|| not_found("approval", name))?;
    ballot::check_request_current(&approval_request, id, rules, tx.proposed_at)?;
    let outcome = add_vote(tx, &mut approval_request, rules, vote_kind, reason)?;
    tx.audit(
        "approval.answered",
        name.as_str(),
        reason,
        reason!(about, subject = approval_request.id, why = outcome),
    );
    tx.set_allowance(name, Some(ChangeApproval { approval: Some(approval_request), ..row }));
    Ok(Reply::Done { revision: tx.revision })
}

impl ReplicatedState {
    /// Checks that enough approvers have approved the guarded changes in `spec`, assuming that `by`
    /// applies it at `now`.
    ///
    /// # Errors
    /// Returns the rejection that applying the declaration would produce.
    pub fn check_change_approved(
        &self,
        by: &Principal,
        now: WallMs,
        spec: &ServiceSpec,
    ) -> Result<(), Rejection> {
        let Some(old) = self.services().get(&spec.name) else { return Ok(()) };
        let (stored, settings) = maintenance::stored_and_new_settings(&self.tables, spec, None);
        let old = ServiceDeclaration { spec: &old.spec, settings: &stored };
        check_approvals(
            &self.tables,
            (by, now),
            old,
            ServiceDeclaration { spec, settings: &settings },
        )
    }

    /// Returns the keys that this declaration changes and that need approval if the service's
    /// policy requires approvers.
    pub fn changed_keys_needing_approval(
        &self,
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
    ) -> Vec<String> {
        let old = self.services().get(&spec.name);
        old.map(|old| guarded_changes(&self.tables, &old.spec, spec, settings).keys())
            .unwrap_or_default()
    }
}

fn guarded_changes(
    rows: &Tables,
    old: &ServiceSpec,
    spec: &ServiceSpec,
    settings: Option<&ServiceSettings>,
) -> GuardedChanges {
    let (stored, settings) = maintenance::stored_and_new_settings(rows, spec, settings);
    GuardedChanges::between(
        rows,
        ServiceDeclaration { spec: old, settings: &stored },
        ServiceDeclaration { spec, settings: &settings },
    )
}

/// Records the caller's approval of a proposed declaration. If `settings` is `None`, the approval
/// covers the declaration with the currently stored settings.
pub(super) fn approve_change(
    tx: &mut Transaction<'_>,
    spec: ServiceSpec,
    settings: Option<&ServiceSettings>,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let old = service::get_unquarantined(tx, &spec.name)?;
    service::reject_first_problem(
        spec.validate_at_feature_level(&tx.tables().cluster_row().timing, tx.feature_level()),
        "",
    )?;
    service::reject_first_problem(
        settings
            .map(|it| it.validate_at_feature_level(&spec, tx.feature_level()))
            .unwrap_or_default(),
        "",
    )?;
    require_approver(&old.spec.policy.approvals, tx.principal)?;
    let guarded = guarded_changes(tx.tables(), &old.spec, &spec, settings);
    let (ServiceSpec { name, policy, .. }, keys) = (spec, guarded.keys());
    if keys.is_empty() || !old.spec.policy.approvals.is_stricter_than_single_vote() {
        return Err(Rejection::Invalid {
            field: "policy".to_owned(),
            problem: reason!(policy_needs_no_approver),
            fix: reason!(fix_apply_service),
        });
    }
    let known = tx
        .tables()
        .allowances()
        .get(&name)
        .cloned()
        .filter(|row| guarded.matches_approval(row, &policy));
    let (rules, by) = (&old.spec.policy.approvals, &tx.principal.name);
    let row = if tx.feature_level() >= APPROVALS_LEVEL {
        // If the caller is the only approver so far, start a new request, which is valid for a full
        // day again.
        let joined = known.filter(|row| {
            row.valid_approvers(rules, tx.proposed_at).iter().any(|name| *name != by)
        });
        let mut approval_request = match joined.and_then(|row| row.approval.as_deref().cloned()) {
            Some(approval_request) => approval_request,
            None => replace_request(tx, &name, (&old.spec.policy, &policy), &guarded.other_changes),
        };
        add_vote(tx, &mut approval_request, rules, VoteChoice::Yes, reason)?;
        ChangeApproval {
            servers: guarded.servers,
            ..ChangeApproval::from_request(policy, approval_request)
        }
    } else {
        let mut approvers = known.map(|row| row.legacy_approvers.clone()).unwrap_or_default();
        approvers.retain(|_, at| is_within_validity(*at, tx.proposed_at));
        approvers.insert(by.clone(), tx.proposed_at);
        if approvers.len() > MAX_APPROVERS {
            return Err(Rejection::Quota {
                what: reason!(limit_approvers),
                limit: MAX_APPROVERS as u64,
            });
        }
        ChangeApproval { policy, legacy_approvers: approvers, approval: None, servers: None }
    };
    tx.set_allowance(&name, Some(row));
    tx.audit("policy.allowed", name.as_str(), reason, reason!(policy_change, keys));
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn is_within_validity(at: WallMs, now: WallMs) -> bool {
    now.0.saturating_sub(at.0) < APPROVAL_VALIDITY_MS
}

pub(super) fn check_approvals(
    rows: &Tables,
    (by, now): (&Principal, WallMs),
    old: ServiceDeclaration<'_>,
    new: ServiceDeclaration<'_>,
) -> Result<(), Rejection> {
    let rules = &old.spec.policy.approvals;
    if !rules.is_stricter_than_single_vote() || is_rule_disabled(Mutant::PolicyGuarded) {
        return Ok(());
    }
    let guarded = GuardedChanges::between(rows, old, new);
    let weaker = guarded.weakened_policy_keys.first().map(|key| format!("policy.{key}"));
    let Some(field) = weaker.or_else(|| guarded.other_changes.first().map(|it| it.key.clone()))
    else {
        return Ok(());
    };
    let row = rows
        .allowances()
        .get(&new.spec.name)
        .filter(|row| guarded.matches_approval(row, &new.spec.policy));
    let approvers = row.map(|row| row.valid_approvers(rules, now)).unwrap_or_default();
    let counts = |name: &&String| !(rules.two_person && **name == by.name);
    let (have, need) = (approvers.into_iter().filter(counts).count(), rules.needed);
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

/// Rejects the deletion of a service whose policy requires approvers. Otherwise an operator could
/// delete the service and declare it again with a weaker policy.
pub(super) fn check_deletable(spec: &ServiceSpec) -> Result<(), Rejection> {
    if !spec.policy.approvals.is_stricter_than_single_vote() {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals".to_owned(),
        problem: reason!(service_guarded, service = spec.name),
        fix: reason!(fix_remove_guard),
    })
}

pub(super) fn remove_approval(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().allowances().contains_key(name) {
        tx.set_allowance(name, None);
    }
}

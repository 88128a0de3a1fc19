//! Bindings: the services and elections to which an identity is limited (S15).
//!
//! The role says what an identity may do, and its binding says where. An identity without a binding has the
//! rights of its role everywhere. `apply` checks each command, and the nodes check each read.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::cutover::CutoverChange;
use super::describe::{check_text_length, invalid, not_found};
use super::journal::Transaction;
use super::moves::MoveControl;
use super::pair::PairChange;
use super::tables::Tables;
use super::version::BACKUP_SELECTION_LEVEL;
use super::windows::WindowSelector;
use crate::authz::{AccessRole, Permission, Principal, allows};
use crate::command::{
    DrillCommand, ElectionCommand, EntryScope, MoveCommand, SpecCommand, StateCommand,
    WindowCommand,
};
use crate::cutover::CutoverGoal;
use crate::id::{ElectionName, Revision, ServiceName};
use crate::limits::{MAX_BINDINGS, MAX_NAME_BYTES, MAX_SELECTOR_NAMES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};

/// The field of a rejection that a binding causes.
pub const BINDING_REJECTION_FIELD: &str = "binding";
/// An admin changes bindings, an auditor needs the whole chain, and an agent's name already binds it.
const BINDABLE_ROLES: [AccessRole; 5] = [
    AccessRole::Router,
    AccessRole::Client,
    AccessRole::Observer,
    AccessRole::Operator,
    AccessRole::Approver,
];

/// The resources of one identity. A binding without entries grants nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Binding {
    /// Names of services. A `*` at the end stands for any rest.
    #[n(0)]
    pub services: Vec<String>,
    /// Each service with one of these tags.
    #[n(1)]
    pub tags: Vec<String>,
    /// Each election whose name begins with one of these.
    #[n(2)]
    pub elections: Vec<String>,
}

impl Binding {
    fn describe(&self) -> Reason {
        let lists = [
            ("service", &self.services),
            ("tag", &self.tags),
            ("election prefix", &self.elections),
        ];
        let entries = lists
            .into_iter()
            .flat_map(|(kind, names)| names.iter().map(move |name| format!("{kind} {name}")));
        match entries.collect::<Vec<_>>() {
            entries if entries.is_empty() => reason!(bound_to_nothing),
            entries => reason!(bound_to, entries),
        }
    }

    fn covers_service(&self, name: &str, tags: &[String]) -> bool {
        let matches =
            |it: &String| it.strip_suffix('*').map_or(it == name, |it| name.starts_with(it));
        self.services.iter().any(matches) || tags.iter().any(|tag| self.tags.contains(tag))
    }
}

/// The object of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessTarget<'a> {
    /// All services or all elections at once.
    All,
    /// A service, or a pair with both of its sites.
    Service(&'a str),
    /// An election, or each election with this prefix.
    Election(&'a str),
}

impl<'a> AccessTarget<'a> {
    /// The resource that `name` means for this right. `None`: bindings do not limit the right.
    pub fn for_permission(verb: Permission, name: &'a str) -> Option<Self> {
        use Permission as V;
        let named = match verb {
            V::ServicesRead
            | V::ServicesWrite
            | V::OperationsRead
            | V::OperationsRun
            | V::ApprovalsAnswer => Self::Service(name),
            V::ElectionsRead | V::ElectionsLead | V::ElectionsWrite => Self::Election(name),
            V::Internal
            | V::StatusRead
            | V::MembersRead
            | V::MembersWrite
            | V::Sessions
            | V::AuditRead
            | V::Backup
            | V::Recover
            | V::InstanceSpeak => return None,
        };
        Some(if name.is_empty() { Self::All } else { named })
    }

    fn describe(self) -> Reason {
        match self {
            Self::All => reason!(resource_all),
            Self::Service(name) => reason!(resource_service, name),
            Self::Election(name) => reason!(resource_election, name),
        }
    }
}

/// The resources that one identity reaches.
#[derive(Clone, Copy, Debug)]
pub struct AccessScope<'a> {
    rows: &'a Tables,
    principal: &'a Principal,
    /// The identity or pattern of the binding, and the binding.
    binding: Option<(&'a String, &'a Binding)>,
}

impl Tables {
    /// The binding of the identity itself counts, or else that of the longest pattern.
    pub(super) fn access_scope<'a>(&'a self, principal: &'a Principal) -> AccessScope<'a> {
        let all = self.bindings();
        let find = || {
            let mut key = principal.to_string();
            let mut found = all.get_key_value(&key);
            while found.is_none() && !key.is_empty() {
                key.push('*');
                found = all.get_key_value(&key);
                key.pop();
                key.pop();
            }
            found.map(|(key, row)| (key, &**row))
        };
        let may_be_bound = !all.is_empty() && BINDABLE_ROLES.contains(&principal.role);
        AccessScope { rows: self, principal, binding: may_be_bound.then(find).flatten() }
    }
}

impl ReplicatedState {
    /// The resources that `by` reaches.
    pub fn access_scope<'a>(&'a self, by: &'a Principal) -> AccessScope<'a> {
        self.tables.access_scope(by)
    }

    /// Why `by` may use this right on the resource `name`.
    ///
    /// # Errors
    /// Why it may not.
    pub fn explain_access(
        &self,
        by: &Principal,
        verb: Permission,
        name: &str,
    ) -> Result<Reason, Reason> {
        let (role, right) = (by.role.as_str(), verb.as_str());
        if !allows(by.role, verb) {
            return Err(reason!(role_lacks_right, role, right));
        }
        let (reach, has) = (self.access_scope(by), reason!(role_has_right, role, right));
        let Some(resource) = AccessTarget::for_permission(verb, name) else { return Ok(has) };
        if !reach.covers(resource) {
            let is_new = ServiceName::parse(name).is_ok()
                && !self.services().contains_key(name)
                && reach.pair_members(name).is_none();
            return match reach.binding.map(|(_, it)| &it.tags).filter(|tags| !tags.is_empty()) {
                Some(tags) if is_new && verb == Permission::ServicesWrite => {
                    Ok(reason!(new_with_tag, name, tags))
                }
                _ => Err(reach.denial_reason(resource.describe())),
            };
        }
        let rules = self.services().get(name).map(|row| &row.spec.policy.approvals);
        if verb == Permission::ApprovalsAnswer && rules.is_some_and(|it| !it.admits(&by.name)) {
            return Err(reason!(not_among_approvers, person = by.name, service = name));
        }
        let bound = match reach.binding {
            Some((identity, binding)) => {
                reason!(has_binding, identity, binding = binding.describe())
            }
            None => reason!(has_no_binding, by),
        };
        let is_guarded =
            verb == Permission::ServicesWrite && rules.is_some_and(|it| it.is_guarded());
        let parts =
            [has, bound].into_iter().chain(is_guarded.then_some(reason!(some_changes_guarded)));
        Ok(reason!(may_because, parts = parts.collect::<Vec<_>>()))
    }

    /// Why `by` may delete the service `name`.
    ///
    /// # Errors
    /// Why it may not.
    pub fn explain_delete_access(&self, by: &Principal, name: &str) -> Result<Reason, Reason> {
        let why = self.explain_access(by, Permission::ServicesWrite, name)?;
        let checked = self.access_scope(by).check(AccessTarget::Service(name)).and_then(|()| {
            let row = self.services().get(name);
            row.map_or(Ok(()), |row| {
                super::service::check_deletable(by, self.feature_level(), &row.spec)
            })
        });
        checked.map(|()| why).map_err(|refusal| refusal.reason())
    }
}

impl AccessScope<'_> {
    /// Whether the identity reaches `resource`.
    pub fn covers(&self, resource: AccessTarget<'_>) -> bool {
        let Some((_, binding)) = self.binding else { return true };
        let service = |name: &str| {
            let row = self.rows.services().get(name);
            binding.covers_service(name, row.map_or(&[], |row| &row.spec.policy.tags))
        };
        match resource {
            AccessTarget::All => {
                binding.services.iter().any(|it| it == "*")
                    && binding.elections.iter().any(String::is_empty)
            }
            AccessTarget::Election(name) => binding.elections.iter().any(|it| name.starts_with(it)),
            // The routes of a partition have the name `PAIR/PARTITION`.
            AccessTarget::Service(name) => match self.pair_members(name) {
                Some(sites) => sites.iter().all(|site| service(site.as_str())),
                None => service(name),
            },
        }
    }

    fn pair_members(&self, name: &str) -> Option<&[ServiceName; 2]> {
        if self.rows.services().contains_key(name) {
            return None;
        }
        let mut names = name.match_indices('/').map(|(at, _)| &name[..at]).chain([name]);
        names.find_map(|name| self.rows.pairs().get(name)).map(|pair| &pair.spec.sites)
    }

    /// Whether the identity reaches this service or pair.
    pub fn covers_service(&self, service: &ServiceName) -> bool {
        self.covers(AccessTarget::Service(service.as_str()))
    }

    /// Checks that the identity reaches `resource`.
    ///
    /// # Errors
    /// A rejection with the field [`NOT_BOUND`].
    pub fn check(&self, resource: AccessTarget<'_>) -> Result<(), Rejection> {
        if self.covers(resource) { Ok(()) } else { Err(self.rejection(resource.describe())) }
    }

    fn denial_reason(&self, resource: Reason) -> Reason {
        let bound = self
            .binding
            .map(|(identity, it)| reason!(has_binding, identity, binding = it.describe()));
        reason!(not_bound, by = self.principal, resource, bound = bound.unwrap_or_default())
    }

    fn rejection(&self, resource: Reason) -> Rejection {
        invalid(BINDING_REJECTION_FIELD, self.denial_reason(resource), reason!(fix_ask_for_binding))
    }

    /// Checks each resource that `command` touches.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn check_command(&self, command: &StateCommand) -> Result<(), Rejection> {
        let Some((_, binding)) = self.binding else { return Ok(()) };
        let service = |name: &ServiceName| self.check(AccessTarget::Service(name.as_str()));
        // The handler refuses an id that names nothing.
        let drill = |id: &Revision| {
            self.rows.drills().get(id).map_or(Ok(()), |row| service(&row.plan.service))
        };
        match command {
            // A leader whose binding has changed can still step down.
            StateCommand::Election(
                _,
                ElectionCommand::Resign { .. } | ElectionCommand::ResignEpoch { .. },
            ) => Ok(()),
            StateCommand::Spec(SpecCommand::Put { spec, .. }) => {
                if self.rows.services().contains_key(&spec.name) {
                    service(&spec.name)?;
                }
                let stays = binding.covers_service(spec.name.as_str(), &spec.policy.tags);
                stays
                    .then_some(())
                    .ok_or_else(|| self.rejection(reason!(resource_declared, name = spec.name)))
            }
            StateCommand::Pair(name, change) => match &**change {
                PairChange::Declare { spec, .. } => {
                    let stored = self.rows.pairs().contains_key(name).then_some(name);
                    spec.sites.iter().chain(stored).try_for_each(service)
                }
                _ => service(name),
            },
            StateCommand::Cutover(name, change) => match &**change {
                // The restore would hand the rows of `of` to the other service.
                CutoverChange::Begin { goal: CutoverGoal::Restore { of, .. }, .. }
                | CutoverChange::BeginFrom { goal: CutoverGoal::Restore { of, .. }, .. } => {
                    [name, of].into_iter().try_for_each(service)
                }
                CutoverChange::BeginOn { goal: CutoverGoal::Restore { of, .. }, .. }
                    if self.rows.cluster().feature_level >= BACKUP_SELECTION_LEVEL =>
                {
                    [name, of].into_iter().try_for_each(service)
                }
                _ => service(name),
            },
            StateCommand::Window(WindowCommand::Add { spec }) => {
                self.check_selector(binding, &spec.selector)
            }
            StateCommand::Window(WindowCommand::End { id, .. }) => self
                .rows
                .windows()
                .get(id)
                .map_or(Ok(()), |row| self.check_selector(binding, &row.spec.selector)),
            StateCommand::Drill(DrillCommand::Begin { plan, .. }) => service(&plan.service),
            StateCommand::Drill(
                DrillCommand::Measure { id, .. } | DrillCommand::Abort { id, .. },
            ) => drill(id),
            StateCommand::Move(MoveCommand::Steer { steer: MoveControl::Skip(name), .. }) => {
                service(name)
            }
            other => match other.scope() {
                EntryScope::Sessions => Ok(()),
                EntryScope::Cluster => self.check(AccessTarget::All),
                EntryScope::Service(name) => service(&name),
                EntryScope::Election(name) => self.check(AccessTarget::Election(name.as_str())),
            },
        }
    }

    /// A selector takes the services that match each of its parts, so one part within the binding is enough.
    fn check_selector(
        &self,
        binding: &Binding,
        selector: &WindowSelector,
    ) -> Result<(), Rejection> {
        let WindowSelector { services, tags, .. } = selector;
        let is_within = !services.is_empty()
            && services.iter().all(|name| self.covers_service(name))
            || !tags.is_empty() && tags.iter().all(|tag| binding.tags.contains(tag))
            || self.covers(AccessTarget::All);
        is_within.then_some(()).ok_or_else(|| self.rejection(selector.to_string().into()))
    }
}

fn check_identity(identity: &str) -> Result<(), Rejection> {
    check_text_length("identity", identity, MAX_NAME_BYTES + "approver/*".len())?;
    let is_bound = |role: &str| role.parse().is_ok_and(|role| BINDABLE_ROLES.contains(&role));
    let is_name = |name: &str| {
        let fixed = name.strip_suffix('*').unwrap_or(name);
        !name.is_empty()
            && !fixed.contains(|c: char| c == '*' || c.is_control() || c.is_whitespace())
    };
    match identity.split_once('/') {
        Some((role, name)) if is_bound(role) && is_name(name) => Ok(()),
        _ => Err(invalid(
            "identity",
            reason!(bad_bound_identity, identity),
            reason!(fix_bound_identity),
        )),
    }
}

/// Refuses an entry that could match nothing.
fn check_binding(binding: &Binding) -> Result<(), Rejection> {
    let Binding { services, tags, elections } = binding;
    if services.len() + tags.len() + elections.len() > MAX_SELECTOR_NAMES {
        return Err(Rejection::Quota {
            what: reason!(limit_binding_entries),
            limit: MAX_SELECTOR_NAMES as u64,
        });
    }
    // A prefix is good if a name can begin with it.
    let is_service = |it: &str| {
        ServiceName::parse(
            &it.strip_suffix('*').map_or_else(|| it.to_owned(), |it| format!("{it}a")),
        )
        .is_ok()
    };
    let is_prefix = |it: &str| ElectionName::parse(&format!("{it}a")).is_ok();
    let is_tag = |it: &str| {
        (1..=MAX_NAME_BYTES).contains(&it.len())
            && !it.contains(|c: char| c == '*' || c.is_control())
    };
    let check = |field, entries: &[String], is_good: fn(&str) -> bool| {
        let Some(entry) = entries.iter().find(|it| !is_good(it)) else { return Ok(()) };
        check_text_length(field, entry, MAX_NAME_BYTES)?;
        Err(invalid(field, reason!(matches_no_name, entry), reason!(fix_binding_entry)))
    };
    check("services", services, is_service)?;
    check("tags", tags, is_tag)?;
    check("elections", elections, is_prefix)
}

pub(super) fn set_binding(
    tx: &mut Transaction<'_>,
    identity: String,
    binding: Option<Binding>,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_identity(&identity)?;
    let (all, revision) = (tx.tables().bindings(), tx.revision);
    match (all.get(&identity), &binding) {
        (None, None) => return Err(not_found("binding", identity)),
        (Some(was), Some(now)) if **was == *now => return Ok(Reply::Unchanged { revision }),
        (None, Some(_)) if all.len() >= MAX_BINDINGS => {
            return Err(Rejection::Quota {
                what: reason!(limit_bindings),
                limit: MAX_BINDINGS as u64,
            });
        }
        (_, Some(now)) => {
            check_binding(now)?;
            tx.audit("binding.set", &identity, "", now.describe());
        }
        (Some(was), None) => {
            let outcome = reason!(binding_removed, binding = was.describe());
            tx.audit("binding.removed", &identity, "", outcome);
        }
    }
    tx.set_binding(&identity, binding);
    Ok(Reply::Done { revision })
}

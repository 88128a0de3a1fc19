//! Bindings limit an identity to certain services and elections, as part of the access control rule
//! (S15).
//!
//! An identity's role determines which actions it may perform, and its binding determines on which
//! resources. An identity without a binding has the permissions of its role on all resources. The
//! state machine checks every command, and the coordinator that serves a read checks that read.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::cutover::CutoverTransition;
use super::describe::{check_text_length, invalid, not_found};
use super::journal::Transaction;
use super::moves::PrimaryMoveControl;
use super::pair::PairChange;
use super::tables::Tables;
use super::version::BACKUP_SELECTION_LEVEL;
use super::windows::WindowSelector;
use crate::authz::{AccessRole, Permission, Principal, role_has_permission};
use crate::command::{
    DrillCommand, ElectionCommand, EntryScope, PrimaryMoveCommand, ServiceSpecCommand,
    StateCommand, WindowCommand,
};
use crate::cutover::CutoverGoal;
use crate::id::{ElectionName, Revision, ServiceName};
use crate::limits::{MAX_ACCESS_BINDINGS, MAX_NAME_BYTES, MAX_SELECTOR_NAMES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};

/// The `field` value of a rejection caused by a resource outside the caller's binding.
pub const BINDING_REJECTION_FIELD: &str = "binding";
/// The roles that a binding can limit. Admins are excluded because they can change bindings,
/// auditors because they need the whole audit chain, and agents because their name already limits
/// them to one instance.
const BINDABLE_ROLES: [AccessRole; 5] = [
    AccessRole::Router,
    AccessRole::Client,
    AccessRole::Observer,
    AccessRole::Operator,
    AccessRole::Approver,
];

/// The services and elections that one identity may access. An empty binding allows none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AccessBinding {
    /// Names of the accessible services. A trailing `*` matches any suffix.
    #[n(0)]
    pub services: Vec<String>,
    /// Services that have any of these tags are accessible.
    #[n(1)]
    pub tags: Vec<String>,
    /// Elections whose names begin with any of these prefixes are accessible.
    #[n(2)]
    pub elections: Vec<String>,
}

impl AccessBinding {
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

/// The resource that a request wants to access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessTarget<'a> {
    /// All services or all elections at once.
    All,
    /// One service, or an active-active pair including both of its member services.
    Service(&'a str),
    /// One election, or all elections whose names have this prefix.
    Election(&'a str),
}

impl<'a> AccessTarget<'a> {
    /// Interprets `name` as the kind of resource to which the permission `verb` applies. An empty
    /// name means all resources. Returns `None` if bindings do not limit this permission.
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

/// The services and elections that one identity may access, as determined by its binding.
#[derive(Clone, Copy, Debug)]
pub struct AccessScope<'a> {
    rows: &'a Tables,
    principal: &'a Principal,
    /// The binding that applies, with the identity or pattern under which it is stored. `None` if
    /// the identity is unrestricted.
    binding: Option<(&'a String, &'a AccessBinding)>,
}

impl Tables {
    /// Looks up the resources that `by` may access. A binding for the exact identity takes
    /// precedence; otherwise the longest matching pattern applies.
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
    /// Returns the services and elections that the identity `by` may access.
    pub fn access_scope<'a>(&'a self, by: &'a Principal) -> AccessScope<'a> {
        self.tables.access_scope(by)
    }

    /// Checks whether `by` has the permission `verb` on the resource `name`, and returns an
    /// explanation of why access is allowed.
    ///
    /// # Errors
    /// Returns an explanation of why access is denied.
    pub fn explain_access(
        &self,
        by: &Principal,
        verb: Permission,
        name: &str,
    ) -> Result<Reason, Reason> {
        let (role, right) = (by.role.as_str(), verb.as_str());
        if !role_has_permission(by.role, verb) {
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
        if verb == Permission::ApprovalsAnswer
            && rules.is_some_and(|it| !it.allows_vote_from(&by.name))
        {
            return Err(reason!(not_among_approvers, person = by.name, service = name));
        }
        let bound = match reach.binding {
            Some((identity, binding)) => {
                reason!(has_binding, identity, binding = binding.describe())
            }
            None => reason!(has_no_binding, by),
        };
        let is_guarded = verb == Permission::ServicesWrite
            && rules.is_some_and(|it| it.is_stricter_than_single_vote());
        let parts =
            [has, bound].into_iter().chain(is_guarded.then_some(reason!(some_changes_guarded)));
        Ok(reason!(may_because, parts = parts.collect::<Vec<_>>()))
    }

    /// Checks whether `by` may delete the service `name`, and returns an explanation of why that is
    /// allowed.
    ///
    /// # Errors
    /// Returns an explanation of why the deletion is denied.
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
    /// Returns true if the identity may access `resource`.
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
            // The name can also be `PAIR/PARTITION`, which identifies the routes of one partition
            // of an active-active pair.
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

    /// Returns true if the identity may access this service or active-active pair.
    pub fn covers_service(&self, service: &ServiceName) -> bool {
        self.covers(AccessTarget::Service(service.as_str()))
    }

    /// Checks that the identity may access `resource`.
    ///
    /// # Errors
    /// Returns a rejection whose field is [`BINDING_REJECTION_FIELD`].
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

    /// Checks that the identity may access every resource that `command` affects.
    ///
    /// # Errors
    /// Returns a rejection whose field is [`BINDING_REJECTION_FIELD`].
    pub fn check_command(&self, command: &StateCommand) -> Result<(), Rejection> {
        let Some((_, binding)) = self.binding else { return Ok(()) };
        let service = |name: &ServiceName| self.check(AccessTarget::Service(name.as_str()));
        // An unknown drill id passes here, because the command's handler rejects it.
        let drill = |id: &Revision| {
            self.rows.drills().get(id).map_or(Ok(()), |row| service(&row.plan.service))
        };
        match command {
            // Always allow resigning, so that an election leader can step down even after its
            // binding has changed.
            StateCommand::Election(
                _,
                ElectionCommand::Resign { .. } | ElectionCommand::ResignEpoch { .. },
            ) => Ok(()),
            StateCommand::Spec(ServiceSpecCommand::Put { spec, .. }) => {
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
                // The restore copies the data of service `of` into another service, so the caller
                // needs access to both.
                CutoverTransition::Begin { goal: CutoverGoal::Restore { of, .. }, .. }
                | CutoverTransition::BeginFrom { goal: CutoverGoal::Restore { of, .. }, .. } => {
                    [name, of].into_iter().try_for_each(service)
                }
                CutoverTransition::BeginOn { goal: CutoverGoal::Restore { of, .. }, .. }
                    if self.rows.cluster_row().feature_level >= BACKUP_SELECTION_LEVEL =>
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
            StateCommand::Move(PrimaryMoveCommand::Steer {
                steer: PrimaryMoveControl::Skip(name),
                ..
            }) => service(name),
            other => match other.scope() {
                EntryScope::Sessions => Ok(()),
                EntryScope::Cluster => self.check(AccessTarget::All),
                EntryScope::Service(name) => service(&name),
                EntryScope::Election(name) => self.check(AccessTarget::Election(name.as_str())),
            },
        }
    }

    /// Checks that a window's selector matches only services within the binding. A service must
    /// match every part of a selector, so it is enough that one part stays within the binding.
    fn check_selector(
        &self,
        binding: &AccessBinding,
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

/// Rejects a binding that has too many entries, or an entry that could never match a valid name.
fn check_binding(binding: &AccessBinding) -> Result<(), Rejection> {
    let AccessBinding { services, tags, elections } = binding;
    if services.len() + tags.len() + elections.len() > MAX_SELECTOR_NAMES {
        return Err(Rejection::Quota {
            what: reason!(limit_binding_entries),
            limit: MAX_SELECTOR_NAMES as u64,
        });
    }
    // A prefix is valid if appending a letter produces a valid name.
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
    binding: Option<AccessBinding>,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_identity(&identity)?;
    let (all, revision) = (tx.tables().bindings(), tx.revision);
    match (all.get(&identity), &binding) {
        (None, None) => return Err(not_found("binding", identity)),
        (Some(was), Some(now)) if **was == *now => return Ok(Reply::Unchanged { revision }),
        (None, Some(_)) if all.len() >= MAX_ACCESS_BINDINGS => {
            return Err(Rejection::Quota {
                what: reason!(limit_bindings),
                limit: MAX_ACCESS_BINDINGS as u64,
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

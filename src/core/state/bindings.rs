//! Bindings: the services and elections to which an identity is limited (S15).
//!
//! The role says what an identity may do, and its binding says where. An identity without a binding has the
//! rights of its role everywhere. `apply` checks each command, and the nodes check each read.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::State;
use super::cutover::CutoverChange;
use super::describe::{check_text, invalid, not_found};
use super::journal::Draft;
use super::moves::Steer;
use super::pair::PairChange;
use super::tables::Tables;
use super::version::BACKUP_LEVEL;
use super::windows::Selector;
use crate::authz::{Principal, Role, Verb, allows};
use crate::command::{
    Command, DrillCommand, ElectionCommand, MoveCommand, Scope, SpecCommand, WindowCommand,
};
use crate::cutover::Goal;
use crate::id::{ElectionName, Revision, ServiceName};
use crate::limits::{MAX_BINDINGS, MAX_NAME_BYTES, MAX_SELECTED};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};

/// The field of a rejection that a binding causes.
pub const NOT_BOUND: &str = "binding";
/// An admin changes bindings, an auditor needs the whole chain, and an agent's name already binds it.
const BOUND_ROLES: [Role; 5] =
    [Role::Router, Role::Client, Role::Observer, Role::Operator, Role::Approver];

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
    fn reason(&self) -> Reason {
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

    fn covers(&self, name: &str, tags: &[String]) -> bool {
        let matches =
            |it: &String| it.strip_suffix('*').map_or(it == name, |it| name.starts_with(it));
        self.services.iter().any(matches) || tags.iter().any(|tag| self.tags.contains(tag))
    }
}

/// The object of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// All services or all elections at once.
    All,
    /// A service, or a pair with both of its sites.
    Service(&'a str),
    /// An election, or each election with this prefix.
    Election(&'a str),
}

impl<'a> Resource<'a> {
    /// The resource that `name` means for this right. `None`: bindings do not limit the right.
    pub fn of(verb: Verb, name: &'a str) -> Option<Self> {
        use Verb as V;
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

    fn reason(self) -> Reason {
        match self {
            Self::All => reason!(resource_all),
            Self::Service(name) => reason!(resource_service, name),
            Self::Election(name) => reason!(resource_election, name),
        }
    }
}

/// The resources that one identity reaches.
#[derive(Clone, Copy, Debug)]
pub struct Reach<'a> {
    rows: &'a Tables,
    by: &'a Principal,
    /// The identity or pattern of the binding, and the binding.
    bound: Option<(&'a String, &'a Binding)>,
}

impl Tables {
    /// The binding of the identity itself counts, or else that of the longest pattern.
    pub(super) fn reach<'a>(&'a self, by: &'a Principal) -> Reach<'a> {
        let all = self.bindings();
        let find = || {
            let mut key = by.to_string();
            let mut found = all.get_key_value(&key);
            while found.is_none() && !key.is_empty() {
                key.push('*');
                found = all.get_key_value(&key);
                key.pop();
                key.pop();
            }
            found.map(|(key, row)| (key, &**row))
        };
        let may_be_bound = !all.is_empty() && BOUND_ROLES.contains(&by.role);
        Reach { rows: self, by, bound: may_be_bound.then(find).flatten() }
    }
}

impl State {
    /// The resources that `by` reaches.
    pub fn reach<'a>(&'a self, by: &'a Principal) -> Reach<'a> {
        self.tables.reach(by)
    }

    /// Why `by` may use this right on the resource `name`.
    ///
    /// # Errors
    /// Why it may not.
    pub fn can(&self, by: &Principal, verb: Verb, name: &str) -> Result<Reason, Reason> {
        let (role, right) = (by.role.as_str(), verb.as_str());
        if !allows(by.role, verb) {
            return Err(reason!(role_lacks_right, role, right));
        }
        let (reach, has) = (self.reach(by), reason!(role_has_right, role, right));
        let Some(resource) = Resource::of(verb, name) else { return Ok(has) };
        if !reach.covers(resource) {
            let is_new = ServiceName::parse(name).is_ok()
                && !self.services().contains_key(name)
                && reach.sites_of(name).is_none();
            return match reach.bound.map(|(_, it)| &it.tags).filter(|tags| !tags.is_empty()) {
                Some(tags) if is_new && verb == Verb::ServicesWrite => {
                    Ok(reason!(new_with_tag, name, tags))
                }
                _ => Err(reach.why_not(resource.reason())),
            };
        }
        let rules = self.services().get(name).map(|row| &row.spec.policy.approvals);
        if verb == Verb::ApprovalsAnswer && rules.is_some_and(|it| !it.admits(&by.name)) {
            return Err(reason!(not_among_approvers, person = by.name, service = name));
        }
        let bound = match reach.bound {
            Some((identity, binding)) => reason!(has_binding, identity, binding = binding.reason()),
            None => reason!(has_no_binding, by),
        };
        let is_guarded = verb == Verb::ServicesWrite && rules.is_some_and(|it| it.is_guarded());
        let parts =
            [has, bound].into_iter().chain(is_guarded.then_some(reason!(some_changes_guarded)));
        Ok(reason!(may_because, parts = parts.collect::<Vec<_>>()))
    }

    /// Why `by` may delete the service `name`.
    ///
    /// # Errors
    /// Why it may not.
    pub fn can_delete(&self, by: &Principal, name: &str) -> Result<Reason, Reason> {
        let why = self.can(by, Verb::ServicesWrite, name)?;
        let checked = self.reach(by).check(Resource::Service(name)).and_then(|()| {
            let row = self.services().get(name);
            row.map_or(Ok(()), |row| super::service::may_delete(by, self.level(), &row.spec))
        });
        checked.map(|()| why).map_err(|refusal| refusal.reason())
    }
}

impl Reach<'_> {
    /// Whether the identity reaches `resource`.
    pub fn covers(&self, resource: Resource<'_>) -> bool {
        let Some((_, binding)) = self.bound else { return true };
        let service = |name: &str| {
            let row = self.rows.services().get(name);
            binding.covers(name, row.map_or(&[], |row| &row.spec.policy.tags))
        };
        match resource {
            Resource::All => {
                binding.services.iter().any(|it| it == "*")
                    && binding.elections.iter().any(String::is_empty)
            }
            Resource::Election(name) => binding.elections.iter().any(|it| name.starts_with(it)),
            // The routes of a partition have the name `PAIR/PARTITION`.
            Resource::Service(name) => match self.sites_of(name) {
                Some(sites) => sites.iter().all(|site| service(site.as_str())),
                None => service(name),
            },
        }
    }

    fn sites_of(&self, name: &str) -> Option<&[ServiceName; 2]> {
        if self.rows.services().contains_key(name) {
            return None;
        }
        let mut names = name.match_indices('/').map(|(at, _)| &name[..at]).chain([name]);
        names.find_map(|name| self.rows.pairs().get(name)).map(|pair| &pair.spec.sites)
    }

    /// Whether the identity reaches this service or pair.
    pub fn sees(&self, service: &ServiceName) -> bool {
        self.covers(Resource::Service(service.as_str()))
    }

    /// Checks that the identity reaches `resource`.
    ///
    /// # Errors
    /// A rejection with the field [`NOT_BOUND`].
    pub fn check(&self, resource: Resource<'_>) -> Result<(), Rejection> {
        if self.covers(resource) { Ok(()) } else { Err(self.refusal(resource.reason())) }
    }

    fn why_not(&self, resource: Reason) -> Reason {
        let bound =
            self.bound.map(|(identity, it)| reason!(has_binding, identity, binding = it.reason()));
        reason!(not_bound, by = self.by, resource, bound = bound.unwrap_or_default())
    }

    fn refusal(&self, resource: Reason) -> Rejection {
        invalid(NOT_BOUND, self.why_not(resource), reason!(fix_ask_for_binding))
    }

    /// Checks each resource that `command` touches.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn check_command(&self, command: &Command) -> Result<(), Rejection> {
        let Some((_, binding)) = self.bound else { return Ok(()) };
        let service = |name: &ServiceName| self.check(Resource::Service(name.as_str()));
        // The handler refuses an id that names nothing.
        let drill = |id: &Revision| {
            self.rows.drills().get(id).map_or(Ok(()), |row| service(&row.plan.service))
        };
        match command {
            // A leader whose binding has changed can still step down.
            Command::Election(
                _,
                ElectionCommand::Resign { .. } | ElectionCommand::ResignEpoch { .. },
            ) => Ok(()),
            Command::Spec(SpecCommand::Put { spec, .. }) => {
                if self.rows.services().contains_key(&spec.name) {
                    service(&spec.name)?;
                }
                let stays = binding.covers(spec.name.as_str(), &spec.policy.tags);
                stays
                    .then_some(())
                    .ok_or_else(|| self.refusal(reason!(resource_declared, name = spec.name)))
            }
            Command::Pair(name, change) => match &**change {
                PairChange::Declare { spec, .. } => {
                    let stored = self.rows.pairs().contains_key(name).then_some(name);
                    spec.sites.iter().chain(stored).try_for_each(service)
                }
                _ => service(name),
            },
            Command::Cutover(name, change) => match &**change {
                // The restore would hand the rows of `of` to the other service.
                CutoverChange::Begin { goal: Goal::Restore { of, .. }, .. }
                | CutoverChange::BeginFrom { goal: Goal::Restore { of, .. }, .. } => {
                    [name, of].into_iter().try_for_each(service)
                }
                CutoverChange::BeginOn { goal: Goal::Restore { of, .. }, .. }
                    if self.rows.cluster().feature_level >= BACKUP_LEVEL =>
                {
                    [name, of].into_iter().try_for_each(service)
                }
                _ => service(name),
            },
            Command::Window(WindowCommand::Add { spec }) => {
                self.check_selector(binding, &spec.selector)
            }
            Command::Window(WindowCommand::End { id, .. }) => self
                .rows
                .windows()
                .get(id)
                .map_or(Ok(()), |row| self.check_selector(binding, &row.spec.selector)),
            Command::Drill(DrillCommand::Begin { plan, .. }) => service(&plan.service),
            Command::Drill(DrillCommand::Measure { id, .. } | DrillCommand::Abort { id, .. }) => {
                drill(id)
            }
            Command::Move(MoveCommand::Steer { steer: Steer::Skip(name), .. }) => service(name),
            other => match other.scope() {
                Scope::Sessions => Ok(()),
                Scope::Cluster => self.check(Resource::All),
                Scope::Service(name) => service(&name),
                Scope::Election(name) => self.check(Resource::Election(name.as_str())),
            },
        }
    }

    /// A selector takes the services that match each of its parts, so one part within the binding is enough.
    fn check_selector(&self, binding: &Binding, selector: &Selector) -> Result<(), Rejection> {
        let Selector { services, tags, .. } = selector;
        let is_within = !services.is_empty() && services.iter().all(|name| self.sees(name))
            || !tags.is_empty() && tags.iter().all(|tag| binding.tags.contains(tag))
            || self.covers(Resource::All);
        is_within.then_some(()).ok_or_else(|| self.refusal(selector.to_string().into()))
    }
}

fn check_identity(identity: &str) -> Result<(), Rejection> {
    check_text("identity", identity, MAX_NAME_BYTES + "approver/*".len())?;
    let is_bound = |role: &str| role.parse().is_ok_and(|role| BOUND_ROLES.contains(&role));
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
    if services.len() + tags.len() + elections.len() > MAX_SELECTED {
        return Err(Rejection::Quota {
            what: reason!(limit_binding_entries),
            limit: MAX_SELECTED as u64,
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
        check_text(field, entry, MAX_NAME_BYTES)?;
        Err(invalid(field, reason!(matches_no_name, entry), reason!(fix_binding_entry)))
    };
    check("services", services, is_service)?;
    check("tags", tags, is_tag)?;
    check("elections", elections, is_prefix)
}

pub(super) fn bind(
    draft: &mut Draft<'_>,
    identity: String,
    binding: Option<Binding>,
) -> Result<Reply, Rejection> {
    draft.bootstrapped()?;
    check_identity(&identity)?;
    let (all, revision) = (draft.rows().bindings(), draft.revision);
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
            draft.note("binding.set", &identity, "", now.reason());
        }
        (Some(was), None) => {
            let outcome = reason!(binding_removed, binding = was.reason());
            draft.note("binding.removed", &identity, "", outcome);
        }
    }
    draft.set_binding(&identity, binding);
    Ok(Reply::Done { revision })
}

//! The rights of each role (S15): one table, deny by default.
//!
//! A [`Principal`] comes from a verified certificate (`spiffe://<trust>/<role>/<name>`); nothing in
//! a request can raise it. Every port asks [`allows`] before anything else looks at the request.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

use crate::id::{InstanceName, ServiceName};
use crate::reason::fields_as_text;

/// What a certificate may be.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum AccessRole {
    /// A coordinator.
    #[n(0)]
    Node,
    /// The sidecar of one instance; its name is `<service>/<instance>`.
    #[n(1)]
    Agent,
    /// A load balancer.
    #[n(2)]
    Router,
    /// A client of elections: any service that needs one leader.
    #[n(3)]
    Client,
    /// Reads everything but the audit chain.
    #[n(4)]
    Observer,
    /// Runs operations and declares services.
    #[n(5)]
    Operator,
    /// Decides approvals.
    #[n(6)]
    Approver,
    /// Reads everything, the audit chain too.
    #[n(7)]
    Auditor,
    /// Everything a person may do, membership and recovery included.
    #[n(8)]
    Admin,
}

// As in a SPIFFE path.
worded!(AccessRole {
    Node = "node",
    Agent = "agent",
    Router = "router",
    Client = "client",
    Observer = "observer",
    Operator = "operator",
    Approver = "approver",
    Auditor = "auditor",
    Admin = "admin",
});

/// Not a role's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a role; the roles are node, agent, router, client, observer, operator, \
     approver, auditor, admin"
)]
pub struct UnknownRole(pub String);

impl FromStr for AccessRole {
    type Err = UnknownRole;
    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| UnknownRole(text.to_owned()))
    }
}

/// The caller, as a certificate says it.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Principal {
    /// The role of the SPIFFE path.
    #[n(0)]
    pub role: AccessRole,
    /// The rest of the SPIFFE path.
    #[n(1)]
    pub name: String,
}

impl Principal {
    /// A principal of `role` named `name`.
    pub fn new(role: AccessRole, name: impl Into<String>) -> Self {
        Self { role, name: name.into() }
    }

    /// The cluster acting by itself (expiry of leases, records).
    pub fn cluster() -> Self {
        Self::new(AccessRole::Node, "cluster")
    }

    /// Of an agent: its service and instance, from `<service>/<instance>`.
    pub fn instance(&self) -> Option<(ServiceName, InstanceName)> {
        let (service, instance) = self.name.rsplit_once('/')?;
        let is_agent = self.role == AccessRole::Agent;
        is_agent.then(|| Some((service.parse().ok()?, instance.parse().ok()?)))?
    }

    /// Reads `spiffe://<trust>/<role>/<name>`.
    ///
    /// # Errors
    /// [`SpiffeError`] says which part is wrong.
    pub fn from_spiffe(uri: &str, trust: &str) -> Result<Self, SpiffeError> {
        let path = uri.strip_prefix("spiffe://").ok_or(SpiffeError::Scheme)?;
        let (domain, rest) = path.split_once('/').ok_or(SpiffeError::Path)?;
        if domain != trust {
            return Err(SpiffeError::Trust { got: domain.to_owned(), want: trust.to_owned() });
        }
        let (role, name) = rest.split_once('/').ok_or(SpiffeError::Path)?;
        let role = role.parse().map_err(SpiffeError::Role)?;
        if name.is_empty() || name.len() > crate::limits::MAX_NAME_BYTES {
            return Err(SpiffeError::Path);
        }
        // `01` would be node 1 where ids are compared, and another one where texts are.
        let is_id = name.parse::<u64>().is_ok_and(|id| id > 0 && id.to_string() == name);
        if role == AccessRole::Node && !is_id {
            return Err(SpiffeError::NodeId(name.to_owned()));
        }
        Ok(Self::new(role, name))
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.name)
    }
}

fields_as_text!(Principal);

/// Why a URI names no principal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpiffeError {
    /// Not a `spiffe://` URI.
    #[error("the URI does not begin with spiffe://")]
    Scheme,
    /// Not `<trust>/<role>/<name>`.
    #[error("the URI is not spiffe://<trust>/<role>/<name>")]
    Path,
    /// Another trust domain.
    #[error("the trust domain is {got:?}, but {want:?} is expected")]
    Trust {
        /// What the certificate says.
        got: String,
        /// What this cluster is.
        want: String,
    },
    /// Not a role.
    #[error(transparent)]
    Role(UnknownRole),
    /// A node with a name that is no id.
    #[error("a coordinator's name must be its id, a number without leading zeros, not {0:?}")]
    NodeId(String),
}

/// What can be done. One verb per right, not per call.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum Permission {
    /// Raft, forwarding and clock exchange among nodes.
    #[n(0)]
    Internal,
    /// Status of nodes and cluster.
    #[n(1)]
    StatusRead,
    /// Members and their roles.
    #[n(2)]
    MembersRead,
    /// Add, promote, remove, transfer; the timing that they all keep.
    #[n(3)]
    MembersWrite,
    /// Services and their policy.
    #[n(4)]
    ServicesRead,
    /// Declare, change, delete services.
    #[n(5)]
    ServicesWrite,
    /// Elections: the leader and its value.
    #[n(6)]
    ElectionsRead,
    /// Campaign, proclaim, resign with an own session.
    #[n(7)]
    ElectionsLead,
    /// Preferences and deletion of elections.
    #[n(8)]
    ElectionsWrite,
    /// Open, renew, close own sessions.
    #[n(9)]
    Sessions,
    /// Read, verify, export the audit chain.
    #[n(10)]
    AuditRead,
    /// Take a backup: it holds everything, the audit chain too.
    #[n(11)]
    Backup,
    /// Restore, recover: begins a new incarnation.
    #[n(12)]
    Recover,
    /// Speak for one's own instance: starts, receipts, observations.
    #[n(13)]
    InstanceSpeak,
    /// Operations, roles and what explains them.
    #[n(14)]
    OperationsRead,
    /// Switch over, fail over, pause, give up an operation.
    #[n(15)]
    OperationsRun,
    /// Answer approvals.
    #[n(16)]
    ApprovalsAnswer,
}

// As in an audit record.
worded!(Permission {
    Internal = "internal",
    StatusRead = "status.read",
    MembersRead = "members.read",
    MembersWrite = "members.write",
    ServicesRead = "services.read",
    ServicesWrite = "services.write",
    ElectionsRead = "elections.read",
    ElectionsLead = "elections.lead",
    ElectionsWrite = "elections.write",
    Sessions = "sessions",
    AuditRead = "audit.read",
    Backup = "backup",
    Recover = "recover",
    InstanceSpeak = "instance.speak",
    OperationsRead = "operations.read",
    OperationsRun = "operations.run",
    ApprovalsAnswer = "approvals.answer",
});

/// The table of rights. What is not listed is denied.
pub fn allows(role: AccessRole, verb: Permission) -> bool {
    use Permission as V;
    match role {
        AccessRole::Node => matches!(verb, V::Internal | V::StatusRead | V::MembersRead),
        AccessRole::Agent => {
            matches!(
                verb,
                V::StatusRead
                    | V::ServicesRead
                    | V::ElectionsRead
                    | V::Sessions
                    | V::InstanceSpeak
                    | V::OperationsRead
            )
        }
        AccessRole::Router => matches!(verb, V::StatusRead | V::ServicesRead | V::ElectionsRead),
        AccessRole::Client => {
            matches!(verb, V::StatusRead | V::ElectionsRead | V::ElectionsLead | V::Sessions)
        }
        AccessRole::Observer => matches!(
            verb,
            V::StatusRead | V::MembersRead | V::ServicesRead | V::ElectionsRead | V::OperationsRead
        ),
        AccessRole::Approver => matches!(
            verb,
            V::StatusRead
                | V::MembersRead
                | V::ServicesRead
                | V::ElectionsRead
                | V::OperationsRead
                | V::ApprovalsAnswer
        ),
        AccessRole::Auditor => matches!(
            verb,
            V::StatusRead
                | V::MembersRead
                | V::ServicesRead
                | V::ElectionsRead
                | V::AuditRead
                | V::OperationsRead
        ),
        AccessRole::Operator => matches!(
            verb,
            V::StatusRead
                | V::MembersRead
                | V::ServicesRead
                | V::ServicesWrite
                | V::ElectionsRead
                | V::ElectionsLead
                | V::ElectionsWrite
                | V::Sessions
                | V::OperationsRead
                | V::OperationsRun
        ),
        // A person's certificate must never speak Raft, nor for an instance.
        AccessRole::Admin => !matches!(verb, V::Internal | V::InstanceSpeak),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_but_a_node_speaks_raft() {
        for role in AccessRole::ALL {
            assert_eq!(allows(role, Permission::Internal), role == AccessRole::Node, "{role}");
        }
    }

    #[test]
    fn a_spiffe_uri_of_another_trust_domain_is_no_principal() {
        let got = Principal::from_spiffe("spiffe://other/admin/eve", "here");
        assert!(matches!(got, Err(SpiffeError::Trust { .. })));
        for name in ["01", "+1", "0", "one"] {
            let got = Principal::from_spiffe(&format!("spiffe://here/node/{name}"), "here");
            assert_eq!(got, Err(SpiffeError::NodeId(name.to_owned())));
        }
        assert!(Principal::from_spiffe("spiffe://here/node/10", "here").is_ok());
        let ok = Principal::from_spiffe("spiffe://here/agent/orders/pg1", "here");
        assert_eq!(ok, Ok(Principal::new(AccessRole::Agent, "orders/pg1")));
    }
}

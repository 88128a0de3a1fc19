//! The permissions of each role, as one table that denies by default (access control rule, S15).
//!
//! A [`Principal`] comes from a verified TLS certificate (`spiffe://<trust>/<role>/<name>`), and
//! nothing in a request can raise its privileges. Every port calls [`role_has_permission`] before
//! it processes a request.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

use crate::id::{InstanceName, ServiceName};
use crate::reason::fields_as_text;

/// The access-control role that a TLS certificate gives its holder.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum AccessRole {
    /// A coordinator.
    #[n(0)]
    Node,
    /// The agent that manages one database instance. Its name is `<service>/<instance>`.
    #[n(1)]
    Agent,
    /// A load balancer.
    #[n(2)]
    Router,
    /// An application that uses Regent's leader elections.
    #[n(3)]
    Client,
    /// Reads everything but the audit chain.
    #[n(4)]
    Observer,
    /// Runs operations and declares services.
    #[n(5)]
    Operator,
    /// Approves or denies approval requests.
    #[n(6)]
    Approver,
    /// Reads everything, including the audit chain.
    #[n(7)]
    Auditor,
    /// Has every permission that a person can have, including membership changes and recovery.
    #[n(8)]
    Admin,
}

// These names appear in SPIFFE paths.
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

/// Error for a string that is not the name of a role.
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

/// The caller's identity, taken from its TLS certificate.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Principal {
    /// The role of the SPIFFE path.
    #[n(0)]
    pub role: AccessRole,
    /// The part of the SPIFFE path after the role.
    #[n(1)]
    pub name: String,
}

impl Principal {
    pub fn new(role: AccessRole, name: impl Into<String>) -> Self {
        Self { role, name: name.into() }
    }

    /// Returns the identity under which the cluster acts automatically, for example to expire
    /// leases or write records.
    pub fn cluster_identity() -> Self {
        Self::new(AccessRole::Node, "cluster")
    }

    /// Returns the service and instance in an agent's name (`<service>/<instance>`), or `None` if
    /// this is not a valid agent identity.
    pub fn service_and_instance(&self) -> Option<(ServiceName, InstanceName)> {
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
        // Require the canonical form. Otherwise `01` would equal coordinator 1 when compared as a
        // number, but not as a string.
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

/// Why a URI is not a valid SPIFFE identity for this cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpiffeError {
    /// Not a `spiffe://` URI.
    #[error("the URI does not begin with spiffe://")]
    Scheme,
    /// The URI's path is not of the form `<trust>/<role>/<name>`.
    #[error("the URI is not spiffe://<trust>/<role>/<name>")]
    Path,
    /// The URI belongs to another trust domain.
    #[error("the trust domain is {got:?}, but {want:?} is expected")]
    Trust {
        /// The trust domain in the certificate.
        got: String,
        /// The trust domain of this cluster.
        want: String,
    },
    /// The role in the URI is unknown.
    #[error(transparent)]
    Role(UnknownRole),
    /// A coordinator's name is not a valid coordinator id.
    #[error("a coordinator's name must be its id, a number without leading zeros, not {0:?}")]
    NodeId(String),
}

/// A permission that a role can have. One permission usually covers several API calls.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum Permission {
    /// Raft messages, request forwarding and clock exchange among coordinators.
    #[n(0)]
    Internal,
    /// Read the status of the coordinators and the cluster.
    #[n(1)]
    StatusRead,
    /// List the Raft members and their roles.
    #[n(2)]
    MembersRead,
    /// Add, promote and remove Raft members, transfer leadership, and set the cluster's timing.
    #[n(3)]
    MembersWrite,
    /// Read services and their policies.
    #[n(4)]
    ServicesRead,
    /// Declare, change, delete services.
    #[n(5)]
    ServicesWrite,
    /// Read the leader of an election and its published value.
    #[n(6)]
    ElectionsRead,
    /// Campaign, publish a value and resign, using one of the caller's own sessions.
    #[n(7)]
    ElectionsLead,
    /// Set the preferences of an election, or delete it.
    #[n(8)]
    ElectionsWrite,
    /// Open, renew and close the caller's own sessions.
    #[n(9)]
    Sessions,
    /// Read, verify, export the audit chain.
    #[n(10)]
    AuditRead,
    /// Back up the coordinators' whole state, including the audit chain.
    #[n(11)]
    Backup,
    /// Restore the cluster or recover it from quorum loss, which begins a new cluster incarnation.
    #[n(12)]
    Recover,
    /// Report for the agent's own instance: agent starts, fence acknowledgements and observations.
    #[n(13)]
    InstanceSpeak,
    /// Read operations, instance roles and their explanations.
    #[n(14)]
    OperationsRead,
    /// Switch over, fail over, pause a service, or abort an operation.
    #[n(15)]
    OperationsRun,
    /// Approve or deny approval requests.
    #[n(16)]
    ApprovalsAnswer,
}

// These names appear in audit records.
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

/// True if `role` has the permission `verb`. Anything not listed here is denied.
pub fn role_has_permission(role: AccessRole, verb: Permission) -> bool {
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
        // A person's TLS certificate must never be able to send Raft messages or to report for an
        // instance.
        AccessRole::Admin => !matches!(verb, V::Internal | V::InstanceSpeak),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_but_a_node_speaks_raft() {
        for role in AccessRole::ALL {
            assert_eq!(
                role_has_permission(role, Permission::Internal),
                role == AccessRole::Node,
                "{role}"
            );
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

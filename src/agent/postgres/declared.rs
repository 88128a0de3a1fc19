//! Fetches what the coordinators know about this instance's service. `regent agent init`, `adopt`
//! and `release` check this before they change how a data directory is managed.

use std::sync::Arc;

use regent_core::agent::release::RaftLogPosition;
use regent_core::id::{Incarnation, Revision};
use regent_rpc::client::{CallErrorKind, Client, ClientOptions};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1;
use regent_rpc::tls::Tls;

use crate::config::AgentConfig;

/// The coordinators' view of this instance's service.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeclarationStatus {
    /// True if the service is declared.
    pub is_service_declared: bool,
    /// True if this instance is in the service's declaration.
    pub is_instance_declared: bool,
    /// True if the service has never had a primary.
    pub is_new: bool,
    /// True if the coordinators were restored, and have not chosen a primary since.
    pub is_restored: bool,
    /// True if the service follows an external primary.
    pub has_source: bool,
    /// All declared instances.
    pub instances: Vec<v1::InstanceSpec>,
    /// The declared access rules for clients, if the declaration has any.
    pub access: Option<Vec<String>>,
    /// The service's role state, or `None` if none of its agents has reported yet.
    pub role: Option<v1::Role>,
    /// The position in the Raft log at which `role` was read.
    pub read_at: Option<RaftLogPosition>,
    /// The position after which the service provably got no new primary. Coordinators up to
    /// release 0.3.0 do not report it for a service that is not declared.
    pub no_grant_after: Option<RaftLogPosition>,
}

impl DeclarationStatus {
    /// Returns the instance that was most recently made primary.
    pub fn latest_primary(&self) -> Option<&str> {
        let holder = self.role.as_ref().map(|role| role.holder.as_str());
        holder.filter(|name| !name.is_empty())
    }
}

/// Queries the coordinators with linearizable reads, so the result includes every acknowledged
/// change.
///
/// # Errors
/// Returns a message for operators if the query fails.
pub(crate) async fn fetch_declaration(
    config: &AgentConfig,
    tls: Arc<Tls>,
) -> Result<DeclarationStatus, String> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot query the coordinators: {error}");
    let client = Client::new(&config.nodes, tls, ClientOptions::default())
        .map_err(|error| failed(&error))?;
    let read = Freshness::Linearizable;
    let service = match client.get_service(&config.service, read).await {
        Ok(found) => Some(found.service.unwrap_or_default()),
        Err(error) if error.kind() == CallErrorKind::NotFound => None,
        Err(error) => return Err(failed(&error)),
    };
    let roles = client.list_roles(Some(&config.service), read).await;
    let roles = roles.map_err(|error| failed(&error))?;
    let read_at = roles.stamp.map(|it| RaftLogPosition {
        incarnation: Incarnation { counter: it.incarnation, id: it.incarnation_id },
        revision: Revision(it.revision),
    });
    let at = |revision| read_at.map(|now| RaftLogPosition { revision: Revision(revision), ..now });
    let Some(service) = service else {
        let no_grant_after = roles.no_grant_after.and_then(at);
        return Ok(DeclarationStatus { read_at, no_grant_after, ..DeclarationStatus::default() });
    };
    let v1::ServiceSpec { instances, policy, .. } = service.spec.unwrap_or_default();
    let has_source = policy.is_some_and(|it| it.follow.is_some());
    let is_instance_declared = instances.iter().any(|it| it.name == config.instance.as_str());
    let role = roles.roles.into_iter().next();
    let epoch = role.as_ref().and_then(|it| it.epoch).unwrap_or_default();
    Ok(DeclarationStatus {
        is_service_declared: true,
        is_instance_declared,
        is_new: service.life == "declared",
        is_restored: service.life == "unadopted",
        has_source,
        instances,
        access: service.settings.and_then(|it| it.access).map(|it| it.lines),
        role,
        read_at,
        no_grant_after: at(epoch.revision),
    })
}

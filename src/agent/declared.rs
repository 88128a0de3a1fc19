//! What the nodes know of this instance's service. `regent agent init`, `adopt` and `release`
//! ask for it before they change what manages a directory.

use std::sync::Arc;

use regent_rpc::client::{CallErrorKind, Client, ClientOptions};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1;
use regent_rpc::tls::Tls;

use crate::config::AgentConfig;

/// The service, as far as it is declared.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeclarationStatus {
    /// It is.
    pub is_service_declared: bool,
    /// So is this instance.
    pub is_instance_declared: bool,
    /// The nodes have never granted its role.
    pub is_new: bool,
    /// The declaration names an outside primary.
    pub has_source: bool,
    /// All declared instances.
    pub instances: Vec<v1::InstanceSpec>,
    /// Its role, once an agent of it has reported.
    pub role: Option<v1::Role>,
}

impl DeclarationStatus {
    /// The instance that was granted the role last.
    pub fn holder(&self) -> Option<&str> {
        let holder = self.role.as_ref().map(|role| role.holder.as_str());
        holder.filter(|name| !name.is_empty())
    }
}

/// Asks the nodes. The answer includes everything that was acknowledged before.
///
/// # Errors
/// Why no node could be asked, in words for operators.
pub(crate) async fn fetch_declaration(
    config: &AgentConfig,
    tls: Arc<Tls>,
) -> Result<DeclarationStatus, String> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot query the coordinators: {error}");
    let client = Client::new(&config.nodes, tls, ClientOptions::default())
        .map_err(|error| failed(&error))?;
    let read = Freshness::Linearizable;
    let service = match client.get_service(&config.service, read).await {
        Ok(found) => found.service.unwrap_or_default(),
        Err(error) if error.kind() == CallErrorKind::NotFound => {
            return Ok(DeclarationStatus::default());
        }
        Err(error) => return Err(failed(&error)),
    };
    let v1::ServiceSpec { instances, policy, .. } = service.spec.unwrap_or_default();
    let has_source = policy.is_some_and(|it| it.follow.is_some());
    let is_instance_declared = instances.iter().any(|it| it.name == config.instance.as_str());
    let roles = client.list_roles(Some(&config.service), read).await;
    let role = roles.map_err(|error| failed(&error))?.roles.into_iter().next();
    Ok(DeclarationStatus {
        is_service_declared: true,
        is_instance_declared,
        is_new: service.life == "declared",
        has_source,
        instances,
        role,
    })
}

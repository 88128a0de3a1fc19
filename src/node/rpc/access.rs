//! `regent.v1.AccessService`: manages bindings, which limit an identity to certain services and
//! elections, and checks permissions.

use std::sync::Arc;

use regent_core::authz::{Permission, Principal, role_has_permission};
use regent_core::command::{ClusterCommand, StateCommand};
use regent_core::reply::Reply;
use regent_core::state::bindings::AccessBinding;
use regent_rpc::convert::common::parse_text;
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::access_service_server::AccessService;
use tonic::{Request, Response, Status};

use super::guard::AdmittedCaller;
use crate::context::NodeContext;

type AccessResult<T = v1::BindingsResponse> = Result<Response<T>, Status>;

pub struct AccessHandler(pub Arc<NodeContext>);

impl AccessHandler {
    async fn write_binding(
        &self,
        caller: AdmittedCaller,
        id: Option<v1::RequestId>,
        identity: String,
        binding: Option<AccessBinding>,
    ) -> AccessResult {
        let (command, until) =
            (StateCommand::Cluster(ClusterCommand::Bind { identity, binding }), caller.until);
        let reply = self.0.propose_for_caller(caller, id, &command).await?;
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        Ok(Response::new(v1::BindingsResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
            bindings: Vec::new(),
            changed: !matches!(reply, Reply::Unchanged { .. }),
        }))
    }
}

fn parse_principal(identity: &str) -> Result<Principal, InvalidField> {
    let wrong = |problem: String| {
        InvalidField::new("identity", problem, "write ROLE/NAME, such as operator/bob")
    };
    let parts = identity.split_once('/').filter(|(_, name)| !name.is_empty());
    let (role, name) = parts.ok_or_else(|| wrong("the role or the name is missing".to_owned()))?;
    let role = role.parse().map_err(|unknown| wrong(format!("{unknown}")))?;
    Ok(Principal::new(role, parse_text("identity", name)?))
}

#[regent_boxed::boxed]
impl AccessService for AccessHandler {
    async fn set_binding(&self, request: Request<v1::SetBindingRequest>) -> AccessResult {
        let caller = self.0.admit_request(&request, Permission::MembersWrite, "bindings")?;
        let request = request.into_inner();
        let v1::Binding { identity, services, tags, election_prefixes } =
            request.binding.unwrap_or_default();
        let binding = AccessBinding { services, tags, elections: election_prefixes };
        self.write_binding(caller, request.request, identity, Some(binding)).await
    }

    async fn remove_binding(&self, request: Request<v1::RemoveBindingRequest>) -> AccessResult {
        let caller = self.0.admit_request(&request, Permission::MembersWrite, "bindings")?;
        let request = request.into_inner();
        self.write_binding(caller, request.request, request.identity, None).await
    }

    async fn list_bindings(&self, request: Request<v1::ListBindingsRequest>) -> AccessResult {
        let caller = self.0.admit_request(&request, Permission::MembersRead, "bindings")?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let state = self.0.state.read();
        let bindings = state.bindings().iter().map(|(identity, row)| v1::Binding {
            identity: identity.clone(),
            services: row.services.clone(),
            tags: row.tags.clone(),
            election_prefixes: row.elections.clone(),
        });
        let stamp = Some(self.0.response_stamp(&state, 0));
        Ok(Response::new(v1::BindingsResponse {
            stamp,
            bindings: bindings.collect(),
            changed: false,
        }))
    }

    async fn can(&self, request: Request<v1::CanRequest>) -> AccessResult<v1::CanResponse> {
        let caller = self.0.admit_request(&request, Permission::StatusRead, "rights")?;
        let v1::CanRequest { right, resource, identity, deletes } = request.into_inner();
        let verb =
            Permission::ALL.into_iter().find(|verb| verb.as_str() == right).ok_or_else(|| {
                InvalidField::new(
                    "right",
                    "there is no such permission",
                    format!("use one of {}", Permission::ALL.map(Permission::as_str).join(", ")),
                )
            })?;
        let by = if identity.is_empty() {
            caller.principal.clone()
        } else {
            parse_principal(&identity)?
        };
        if by != caller.principal
            && !role_has_permission(caller.principal.role, Permission::MembersRead)
        {
            self.0.refusals.record_refusal(
                &caller.principal.to_string(),
                Permission::MembersRead,
                "rights",
                "not allowed",
            );
            return Err(status::permission_denied(format!(
                "{} may only look up its own permissions",
                caller.principal
            )));
        }
        let resource = parse_text("resource", &resource)?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let state = self.0.state.read();
        let answer = if self.0.tls.denies_identity(&by) {
            Err(format!("{by} is on the deny list of coordinator {}", self.0.node).into())
        } else if deletes {
            state.explain_delete_access(&by, &resource)
        } else {
            state.explain_access(&by, verb, &resource)
        };
        let (Ok(why) | Err(why)) = &answer;
        Ok(Response::new(v1::CanResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            identity: by.to_string(),
            allowed: answer.is_ok(),
            why: why.to_string(),
        }))
    }
}

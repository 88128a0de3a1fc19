//! Implements `regent.v1.WindowService`, which manages freeze windows, maintenance windows and
//! scheduled switchovers.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::calendar::{TimeSpan, WindowSchedule};
use regent_core::command::{StateCommand, WindowCommand};
use regent_core::id::Revision;
use regent_core::state::windows::WindowKind;
use regent_rpc::convert::common::{Freshness, freshness_from_proto};
use regent_rpc::convert::windows::{window_from_proto, window_to_proto};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::window_service_server::WindowService;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::arguments::{check_freeze, parse_reason};
use crate::context::NodeContext;

type WindowsResult = Result<Response<v1::WindowsResponse>, Status>;

/// The gRPC handler for `WindowService`.
pub struct WindowHandler(pub Arc<NodeContext>);

impl WindowHandler {
    async fn show(&self, only: Option<Revision>, read: Freshness, until: Instant) -> WindowsResult {
        let age_ms = self.0.reads.wait_fresh(read, until).await?;
        let (state, now) = (self.0.state.read(), self.0.clock.wall());
        let rows = state.windows().iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let windows = rows.map(|(id, row)| window_to_proto(*id, row, now)).collect();
        Ok(Response::new(v1::WindowsResponse {
            stamp: Some(self.0.response_stamp(&state, age_ms)),
            windows,
        }))
    }
}

#[regent_boxed::boxed]
impl WindowService for WindowHandler {
    async fn add_window(&self, request: Request<v1::AddWindowRequest>) -> WindowsResult {
        let caller =
            self.0.admit_request_by_role(&request, Permission::OperationsRun, "windows")?;
        let (request, until) = (request.into_inner(), caller.until);
        let asked = request.spec.unwrap_or_default();
        parse_reason(&asked.reason)?;
        self.0.reads.wait_linearizable(until).await?;
        let mut spec = window_from_proto(asked, self.0.clock.wall(), |name| {
            self.0.state.read().roles().get(name)?.holder.clone()
        })?;
        if let (
            WindowKind::Switchover { from, overrides_freeze, .. },
            WindowSchedule::Once(at),
            [name],
        ) = (&spec.kind, &spec.when, &spec.selector.services[..])
        {
            let state = self.0.state.read();
            spec.reason = check_freeze(
                state.freeze_within(name, from, TimeSpan::starting_at(at.from, 1)),
                *overrides_freeze,
                &spec.reason,
            )?;
        }
        let reply = self
            .0
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Window(WindowCommand::Add { spec: Box::new(spec) }),
            )
            .await?;
        self.show(reply.revision(), Freshness::Linearizable, until).await
    }

    async fn remove_window(&self, request: Request<v1::RemoveWindowRequest>) -> WindowsResult {
        let caller =
            self.0.admit_request_by_role(&request, Permission::OperationsRun, "windows")?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), parse_reason(&request.reason)?);
        self.0
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Window(WindowCommand::End { id, reason }),
            )
            .await?;
        self.show(Some(id), Freshness::Linearizable, until).await
    }

    async fn list_windows(&self, request: Request<v1::ListWindowsRequest>) -> WindowsResult {
        let caller =
            self.0.admit_request_by_role(&request, Permission::OperationsRead, "windows")?;
        self.show(None, freshness_from_proto(request.into_inner().read), caller.until).await
    }
}

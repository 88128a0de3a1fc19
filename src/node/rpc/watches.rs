//! Handlers for the watch RPCs. They intercept these calls before the generated gRPC services, so
//! that each change is encoded once for all watchers (see [`crate::watch::serve`]).

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use regent_core::authz::Permission;
use regent_rpc::pb::v1::{ObserveRequest, WatchServicesRequest};
use tonic::{Request, Status};

use crate::context::NodeContext;
use crate::watch::WatchStream;
use crate::watch::serve::WatchCall;

/// The handler for `/regent.v1.ElectionService/Observe`.
pub struct ObserveCall(pub Arc<NodeContext>);

impl WatchCall for ObserveCall {
    type RequestMessage = ObserveRequest;
    type EncodedStream = WatchStream;

    fn watch(
        &self,
        request: Request<ObserveRequest>,
    ) -> BoxFuture<'static, Result<WatchStream, Status>> {
        let context = self.0.clone();
        async move {
            let ObserveRequest { election, prefix, all, .. } = request.get_ref();
            // The watch hub refuses a request that sets more than one of `election`, `prefix` and
            // `all`.
            let resource = if *all { String::new() } else { format!("{prefix}{election}") };
            let caller = context.admit_request(&request, Permission::ElectionsRead, &resource)?;
            // By the linearizable read rule (S11), a new watch must show every write that was
            // acknowledged before it began.
            context.reads.wait_linearizable(caller.until).await?;
            context.watch_hub.observe_elections(&context.state, request.get_ref())
        }
        .boxed()
    }
}

/// The handler for `/regent.v1.TopologyService/WatchServices`.
pub struct WatchServicesCall(pub Arc<NodeContext>);

impl WatchCall for WatchServicesCall {
    type RequestMessage = WatchServicesRequest;
    type EncodedStream = WatchStream;

    fn watch(
        &self,
        request: Request<WatchServicesRequest>,
    ) -> BoxFuture<'static, Result<WatchStream, Status>> {
        let context = self.0.clone();
        async move {
            let resource = request.get_ref().name.clone();
            let caller = context.admit_request(&request, Permission::ServicesRead, &resource)?;
            context.reads.wait_linearizable(caller.until).await?;
            context.watch_hub.watch_services(&context.state, request.get_ref())
        }
        .boxed()
    }
}

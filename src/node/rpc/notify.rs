//! `regent.v1.NotifyService`: lists open alerts and each receiver's backlog, and sends test
//! notifications.

use std::sync::Arc;

use futures::future::join_all;
use regent_core::authz::Permission;
use regent_core::state::version::ALERTS_LEVEL;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::notify_service_server::NotifyService;
use tonic::{Request, Response, Status};

use super::operation::OperationHandler;
use crate::context::NodeContext;

/// Maximum number of alerts in one response.
const MAX_LISTED: usize = 500;

pub struct NotifyHandler(pub Arc<NodeContext>);

#[regent_boxed::boxed]
impl NotifyService for NotifyHandler {
    async fn list_receivers(
        &self,
        request: Request<v1::ListReceiversRequest>,
    ) -> Result<Response<v1::ListReceiversResponse>, Status> {
        self.0.authorize(&request, Permission::StatusRead, "receivers")?;
        let facts = self.0.local_notify_info();
        Ok(Response::new(v1::ListReceiversResponse {
            receivers: facts.receivers,
            expiring: facts.expiring_certificates,
        }))
    }

    async fn list_alerts(
        &self,
        request: Request<v1::ListAlertsRequest>,
    ) -> Result<Response<v1::ListAlertsResponse>, Status> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRead, "alerts")?;
        OperationHandler(self.0.clone()).leading_term(caller.until).await?;
        let (own, problems) =
            (self.0.local_notify_info().receivers, self.0.delivery_problems.lock().clone());
        let state = self.0.state.read();
        let alerts = state.alerts().values().rev().take(MAX_LISTED).map(|it| v1::OpenAlert {
            id: it.last.alert.clone(),
            kind: it.last.kind.as_str().to_owned(),
            severity: it.last.severity.as_str().to_owned(),
            opened_at_ms: it.last.opened_at.0,
            title: it.last.message.title.clone(),
        });
        let stored =
            state.notification_outbox().backlogs().map(|(name, backlog)| v1::ReceiverBacklog {
                name: name.to_owned(),
                pending: backlog.pending,
                oldest_at_ms: backlog.oldest_at.map(|at| at.0),
                dropped: backlog.dropped,
                problem: match own.iter().any(|it| it == name) {
                    true => problems.get(name).cloned().unwrap_or_default(),
                    false => {
                        format!(
                            "this receiver is missing from the configuration file of the leader, \
                         coordinator {}",
                            self.0.node
                        )
                    }
                },
            });
        let new = own.iter().filter(|it| !state.subscriptions().contains_key(*it));
        let new = new.map(|name| v1::ReceiverBacklog {
            name: name.clone(),
            problem: format!(
                "notifications are not queued for this receiver yet; all coordinators must first \
                 run a release with feature level {ALERTS_LEVEL} or higher"
            ),
            ..Default::default()
        });
        Ok(Response::new(v1::ListAlertsResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            alerts: alerts.collect(),
            receivers: stored.chain(new).collect(),
        }))
    }

    async fn test_receivers(
        &self,
        request: Request<v1::TestReceiversRequest>,
    ) -> Result<Response<v1::TestReceiversResponse>, Status> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRun, "receivers")?;
        let (requested, by) = (&request.get_ref().receiver, &caller.principal);
        let all = self.0.config.notify.receivers.iter();
        let chosen = Vec::from_iter(all.filter(|it| requested.is_empty() || it.name == *requested));
        tracing::info!(%by, "sending a test notification to the receivers, as requested");
        let tests = Vec::from_iter(chosen.iter().map(|it| self.0.test_receiver(it, by)));
        let problems = join_all(tests).await.into_iter().map(|it| it.err().unwrap_or_default());
        let problems = chosen.iter().map(|it| it.name.clone()).zip(problems).collect();
        Ok(Response::new(v1::TestReceiversResponse { problems }))
    }
}

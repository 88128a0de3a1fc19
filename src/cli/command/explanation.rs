//! Asks the leader for its explanation of a service.

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::operation_service_client::OperationServiceClient;

use crate::connect::Cluster;
use crate::error::Outcome;

/// Asks the leader.
///
/// # Errors
/// No node answered, or there is no such service.
pub async fn ask(cluster: &Cluster, service: &str) -> Outcome<v1::ExplainResponse> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    let what = format!("explain {service:?}");
    let answer = cluster.ask(&what, |channel| {
        let request = request.clone();
        async move { OperationServiceClient::new(channel).explain(request).await }
    });
    answer.await
}

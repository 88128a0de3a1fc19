//! Requests that the demo and the benchmarks send to a lab's coordinators with the operator
//! certificate.

use std::time::Duration;

use regent_core::id::ServiceName;
use regent_lab::Lab;
use regent_rpc::client::{Client, ClientOptions, RoleChangeRequest};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1;
use regent_rpc::tls::{Tls, TlsFiles};

use crate::connect::error_from_call;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Request timeout. It is long because a change of primary may have to wait for a Raft election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A client that operates on a lab's service with the operator certificate.
#[derive(Clone)]
pub struct LabOperator {
    client: Client,
    service: ServiceName,
}

impl LabOperator {
    /// Creates an operator client for the lab's service. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// The lab has no database, or its certificates cannot be used.
    pub fn for_lab(lab: &Lab) -> CliResult<Self> {
        let databases = lab
            .databases
            .as_ref()
            .ok_or_else(|| CliError::usage("the test cluster has no databases"))?;
        let service = ServiceName::parse(&databases.service)
            .or_internal(|| "the name of the lab's service is not valid".to_owned())?;
        let all = lab.certificates();
        let tls = Tls::load(TlsFiles {
            cert: all.operator.cert,
            key: all.operator.key,
            ca: all.ca,
            revoked: None,
            trust: Some(lab.trust_domain.clone()),
        })
        .or_internal(|| "cannot use the lab's certificates".to_owned())?;
        let options = ClientOptions { timeout: REQUEST_TIMEOUT, ..ClientOptions::default() };
        let client = Client::new(&lab.endpoints(), tls, options)
            .or_internal(|| "cannot use the lab's endpoints".to_owned())?;
        Ok(Self { client, service })
    }

    /// Returns the service's latest failover or switchover, or `None` if there was none or no
    /// coordinator responds.
    pub async fn latest_operation(&self) -> Option<v1::Operation> {
        let asked = self.client.show_operation(&self.service, None, Freshness::Linearizable).await;
        asked.ok()?.operation
    }

    /// Requests a switchover, to an instance in `region` if one is given.
    ///
    /// # Errors
    /// The request is refused, or no coordinator responds.
    pub async fn switchover(&self, region: Option<&str>, reason: &str) -> CliResult {
        let service = self.service.clone();
        let request =
            RoleChangeRequest { service, to: None, reason: reason.to_owned(), seen: None };
        let asked = self.client.switchover_to_region(&request, region.unwrap_or_default()).await;
        asked.map(|_| ()).map_err(|error| error_from_call("switch over", &error))
    }

    /// Invokes the callback with each new state of the latest failover or switchover, until the
    /// future is dropped. The watch is reopened if it ends, for example because its coordinator
    /// died.
    pub async fn watch_latest_operation(&self, mut on_change: impl FnMut(v1::Operation)) {
        loop {
            if let Ok(mut changes) = self.client.watch_operations(&self.service).await {
                while let Ok(Some(message)) = changes.message().await {
                    message.operation.into_iter().for_each(&mut on_change);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

//! What the lab's own tools (demo, bench) ask of the nodes, with the operator's identity.

use std::time::Duration;

use regent_core::id::ServiceName;
use regent_lab::Lab;
use regent_rpc::client::{Client, ClientOptions, Wanted};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1;
use regent_rpc::tls::{Tls, TlsFiles};

use crate::connect::error_from_call;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// A role change may wait for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A lab's operator, and the service it looks at.
#[derive(Clone)]
pub struct LabOperator {
    client: Client,
    service: ServiceName,
}

impl LabOperator {
    /// Must be called in a tokio runtime.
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

    /// The newest role change; `None`: there was none, or no node answers.
    pub async fn latest_operation(&self) -> Option<v1::Operation> {
        let asked = self.client.show_operation(&self.service, None, Freshness::Linearizable).await;
        asked.ok()?.operation
    }

    /// Asks for another primary.
    ///
    /// # Errors
    /// Refused, or no node answers.
    pub async fn switchover(&self, region: Option<&str>, reason: &str) -> CliResult {
        let service = self.service.clone();
        let request = Wanted { service, to: None, reason: reason.to_owned(), seen: None };
        let asked = self.client.switchover_to_region(&request, region.unwrap_or_default()).await;
        asked.map(|_| ()).map_err(|error| error_from_call("switch over", &error))
    }

    /// Tells every new state of the newest role change, for as long as it is awaited. A watch that
    /// ends (its node died) is begun again.
    pub async fn watch(&self, mut on_change: impl FnMut(v1::Operation)) {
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

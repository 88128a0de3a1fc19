//! Decides when to repeat the test login to a service and the scrape of its agent's metrics. The
//! last result is reused until one of its inputs changes or the poll interval has passed.

use std::time::{Duration, Instant};

use serde_json::json;

use super::facts::{ReportedServiceState, find_by_name};
use super::reconcile::Reconciliation;
use super::service_check::{
    CachedServiceCheck, LoginResult, ServiceCheck, parse_removals, test_service_login,
};
use super::status::ReconcileReport;
use crate::error::Result;
use crate::object::{self, short_json_digest};
use crate::{api, scrape};

/// The poll interval starts at this value. It doubles up to `MAX_PENDING_POLL_INTERVAL` while a
/// login fails or a catalog change is pending, and otherwise up to `IDLE_POLL_INTERVAL`.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PENDING_POLL_INTERVAL: Duration = Duration::from_secs(4);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);

impl Reconciliation<'_> {
    pub async fn poll_service(
        &self,
        nodes: &ReportedServiceState,
        report: &ReconcileReport,
        last: &mut Option<CachedServiceCheck>,
    ) -> Result<ServiceCheck> {
        let serving = report.instances.iter().filter(|it| it.is_serving());
        let pod = serving.max_by_key(|it| it.is_primary).and_then(|it| self.objects.pod(&it.name));
        let Some(pod) = pod else { return Ok(ServiceCheck::default()) };
        let secrets = self.kube.list_cached(api::SECRET).await?;
        let secret = find_by_name(&secrets, &self.owner.child_name("app"));
        let ip = self.objects.cluster_ip(&self.owner.child_name("rw"));
        let login_target = secret.zip(ip).filter(|_| report.is_routed && nodes.accepts_writes());
        let (epoch, desired_catalog) = (format!("{:?}", nodes.role.epoch), self.catalog_id());
        let inputs_digest = short_json_digest(&json!([
            epoch,
            desired_catalog,
            pod["metadata"]["uid"],
            login_target
        ]));
        let same = last.take().filter(|it| it.inputs_digest == inputs_digest);
        let poll_interval = same.as_ref().map_or(INITIAL_POLL_INTERVAL, |it| it.poll_interval * 2);
        if let Some(recent) = same.filter(|it| Instant::now() < it.next_poll_at) {
            return Ok(last.insert(recent).result.clone());
        }
        let login = async {
            let (secret, ip) = login_target?;
            Some(test_service_login(secret, ip, pod).await)
        };
        let (login, page) = tokio::join!(login, scrape::metrics(pod));
        let label = |metric| scrape::first_label_value(page.as_deref()?, metric).map(str::to_owned);
        let major_version = label("regent_instance_postgres_info").and_then(|it| it.parse().ok());
        let result = ServiceCheck {
            login,
            major_version,
            catalog_id: label("regent_instance_catalog_info"),
            removed_privileges: parse_removals(
                object::label(pod, object::INSTANCE_LABEL),
                page.as_deref().unwrap_or_default(),
            ),
        };
        let lacks_catalog = login_target.is_some()
            && result.catalog_id != desired_catalog
            && self.spec.has_catalog();
        let poll_interval = match &result.login {
            Some(LoginResult::Fails(_)) => poll_interval.min(MAX_PENDING_POLL_INTERVAL),
            _ if lacks_catalog => poll_interval.min(MAX_PENDING_POLL_INTERVAL),
            Some(LoginResult::Works) if major_version.is_some() => IDLE_POLL_INTERVAL,
            _ => poll_interval.min(IDLE_POLL_INTERVAL),
        };
        let cached = CachedServiceCheck {
            inputs_digest,
            result,
            poll_interval,
            next_poll_at: Instant::now() + poll_interval,
        };
        Ok(last.insert(cached).result.clone())
    }
}

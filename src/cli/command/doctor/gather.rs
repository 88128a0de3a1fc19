//! Collects the findings of `regent doctor`. Findings about services come from the Raft leader; the
//! others come from each coordinator's status and from the local certificate files.

use std::cmp::Reverse;

use regent_core::decide::doctor::{ClusterRisk, DoctorFinding, FindingSeverity};
use regent_core::decide::summary::weak_fencer_problem;
use regent_rpc::convert::doctor::finding_to_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::tls::expiry_of_file;

use super::nodes;
use crate::command::status::gather::ClusterStatus;
use crate::connect::ClusterClient;
use crate::error::{CliError, CliErrorKind, CliResult};

/// The result of one run of `regent doctor`.
#[derive(Default)]
pub struct DoctorReport {
    /// Findings sorted by descending severity, then by code.
    pub findings: Vec<v1::Finding>,
    /// The services that the leader has examined.
    pub services: Vec<String>,
    pub coordinator_count: usize,
    pub ignored_count: usize,
    /// True if the Raft leader has examined every requested service.
    pub is_complete: bool,
}

impl DoctorReport {
    pub fn worst_severity(&self) -> Option<FindingSeverity> {
        self.findings.iter().map(|it| FindingSeverity::parse(&it.severity)).max()
    }

    pub fn ignore(&mut self, codes: &[String]) {
        let before = self.findings.len();
        self.findings.retain(|it| !codes.contains(&it.code) && !codes.contains(&it.problem));
        self.ignored_count = before - self.findings.len();
    }

    /// Adds all pages of the Raft leader's findings, and returns the IDs of the voters that are
    /// following the leader.
    async fn add_leader_findings(
        &mut self,
        cluster: &ClusterClient,
        service: &str,
    ) -> CliResult<Vec<u64>> {
        loop {
            let after = self.services.last().cloned().unwrap_or_default();
            let request = v1::ListFindingsRequest { service: service.to_owned(), after };
            let page =
                cluster.call("examine the services", method::LIST_FINDINGS, &request).await?;
            self.services.extend(page.services);
            self.findings.extend(page.findings);
            if !page.more {
                return Ok(page.current_voters);
            }
        }
    }

    /// Adds the findings that any coordinator of any release can derive from its replicated state:
    /// paused services, and fencers that are not guaranteed to kill PostgreSQL on lease expiry.
    fn add_fallback_findings(&mut self, status: ClusterStatus) {
        for role in status.roles.into_iter().chain(status.last_known.into_iter().map(|it| it.role))
        {
            let paused = role.paused.map(|it| DoctorFinding::Paused { by: it.by, why: it.reason });
            let weak = role.instances.iter().filter(|it| !it.armed);
            let weak = weak.filter_map(|it| it.instance.parse().ok());
            let found =
                weak.map(|name| DoctorFinding::Listed(weak_fencer_problem(&name))).chain(paused);
            self.findings.extend(found.map(|it| finding_to_proto(&role.service, &it)));
        }
    }
}

/// Examines the coordinators and the given service, or all services if `service` is `None`.
pub async fn examine_cluster(
    cluster: &ClusterClient,
    service: Option<&str>,
) -> CliResult<DoctorReport> {
    let status = ClusterStatus::gather(cluster, service, false).await?;
    let coordinator_count = status.views.iter().filter(|it| it.answer.is_ok()).count();
    let mut checkup = DoctorReport { coordinator_count, ..DoctorReport::default() };
    let asked = match status.newest_view.leader != 0 {
        true => checkup.add_leader_findings(cluster, service.unwrap_or_default()).await,
        false => Err(CliError::unreachable(
            "the coordinators have no leader, and only the leader receives the agents' reports",
        )),
    };
    let mut risks = nodes::cluster_risks(
        &status.newest_view,
        &status.views,
        asked.as_deref().unwrap_or_default(),
    );
    match asked {
        Ok(_) => checkup.is_complete = true,
        Err(error) => {
            let is_old_release = error.code == Some(tonic::Code::Unimplemented);
            let why = match error.kind {
                _ if is_old_release => "the leader runs an older release".to_owned(),
                CliErrorKind::Unreachable => error.causes.first().unwrap_or(&error.what).clone(),
                _ => return Err(error),
            };
            risks.push(ClusterRisk::ServicesUnchecked { why, is_old_release });
            checkup.add_fallback_findings(status);
        }
    }
    let (cert, ca) = (&cluster.settings().cert, &cluster.settings().ca);
    risks.extend(expiry_of_file("your certificate", cert).map(ClusterRisk::CertificateExpires));
    risks.extend(
        expiry_of_file("the certificate authority in your CA file", ca)
            .map(ClusterRisk::AuthorityExpires),
    );
    checkup
        .findings
        .extend(risks.into_iter().map(|it| finding_to_proto("", &DoctorFinding::Cluster(it))));
    checkup.findings.sort_by_cached_key(|it| {
        let v1::Finding { severity, code, problem, service, what, .. } = it.clone();
        (Reverse(FindingSeverity::parse(&severity)), code, problem, service, what)
    });
    checkup.findings.dedup();
    Ok(checkup)
}

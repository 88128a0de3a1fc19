//! Reads the data for a report from the coordinators. Only the operation itself is required; any
//! other read that fails is noted in the report.

use std::collections::BTreeMap;

use regent_cli_base::page::ReportOrigin;
use regent_rpc::clock::{Clock as _, SystemClock};
use regent_rpc::convert::string_enums::OperationKind;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tonic::Code;

use super::trail::{self, AuditTrail};
use crate::command::operations;
use crate::connect::ClusterClient;
use crate::error::{CliError, CliResult};

/// Query period that is long enough to include every outage that the coordinators retain.
const FULL_HISTORY_DAYS: u32 = 36_500;

/// All the data that the coordinators returned about one operation.
#[derive(Debug, Default)]
pub struct ReportSources {
    pub operation: v1::Operation,
    pub origin: ReportOrigin,
    pub generated_at_ms: u64,
    /// Recovery targets and outages of the affected services. Empty for an active-active pair.
    pub recoveries: Vec<v1::Recovery>,
    /// Current health of the operation's service, if available.
    pub health: Option<v1::ServiceHealth>,
    /// One entry for each service that an evacuation or a failback moves.
    pub steps: Vec<v1::MoveStep>,
    pub drill: Option<v1::Drill>,
    pub trail: AuditTrail,
    /// Errors of the sources that could not be read, keyed by the source's name in the JSON output.
    pub read_errors: BTreeMap<&'static str, CliError>,
}

impl ReportSources {
    /// Returns the wall-clock time at which the operation began, or 0 if it is unknown.
    pub fn began_at_ms(&self) -> u64 {
        self.operation.history.first().map_or(0, |stage| stage.at_ms)
    }

    /// Returns the operation's last phase, or `None` if the operation is still running.
    pub fn final_phase(&self) -> Option<&v1::PhaseBegan> {
        self.operation.history.last().filter(|_| self.operation.over)
    }

    /// True if the operation affects the service or active-active pair called `name`.
    pub fn affects_service_or_pair(&self, name: &str) -> bool {
        !name.is_empty() && self.operation.service == name
            || self.steps.iter().any(|step| step.service == name)
    }

    /// Returns the latest approval request of each affected service, with the service's name.
    pub fn approvals(&self) -> impl Iterator<Item = (&str, &v1::Approval)> {
        let own = (&self.operation.service, &self.operation.approval);
        let all = self.steps.iter().map(|step| (&step.service, &step.approval)).chain([own]);
        all.filter_map(|(service, asked)| Some((service.as_str(), asked.as_ref()?)))
    }

    /// Returns a sentence that explains why `source` could not be read, or `None` if the read
    /// succeeded.
    pub fn read_error_text(&self, source: &str) -> Option<String> {
        let error = self.read_errors.get(source)?;
        let why = match error.code {
            Some(Code::PermissionDenied) => {
                "the certificate in use does not have that permission".to_owned()
            }
            _ => error.causes.join("; "),
        };
        Some(format!("The report {}: {why}.", error.what))
    }

    fn unwrap_or_record_error<T: Default>(
        &mut self,
        source: &'static str,
        answer: CliResult<T>,
    ) -> T {
        answer.unwrap_or_else(|error| {
            self.read_errors.insert(source, error);
            T::default()
        })
    }
}

pub async fn read(
    cluster: &ClusterClient,
    service: Option<&str>,
    id: u64,
) -> CliResult<ReportSources> {
    let operation = match service {
        Some(service) => fetch_operation(cluster, service, id).await?,
        None => find(cluster, id).await?,
    };
    let (id, service) = (operation.id, operation.service.clone());
    let (origin, generated_at_ms) = (ReportOrigin::fetch(cluster).await, SystemClock.wall().0);
    let mut all = ReportSources { operation, origin, generated_at_ms, ..ReportSources::default() };
    if service.is_empty() {
        let request = v1::ShowMoveRequest { id };
        let answer = cluster.call("read the services of the move", method::SHOW_MOVE, &request);
        all.steps =
            all.unwrap_or_record_error("services", answer.await).state.unwrap_or_default().steps;
    } else {
        let request = v1::ListHealthRequest { service: service.clone(), ..Default::default() };
        let answer = cluster.call("read the current health", method::LIST_HEALTH, &request);
        all.health =
            all.unwrap_or_record_error("health", default_if_not_found(answer.await)).services.pop();
    }
    if all.operation.kind() == OperationKind::Drill {
        let request = v1::ShowDrillRequest { id, explains: false };
        let answer = cluster.call("read the drill's measurements", method::SHOW_DRILL, &request);
        all.drill = all.unwrap_or_record_error("drill", answer.await).drill;
    }
    let mut recoveries = all.unwrap_or_record_error(
        "outages",
        default_if_not_found(recoveries(cluster, &service).await),
    );
    recoveries.retain(|it| all.affects_service_or_pair(&it.service));
    all.recoveries = recoveries;
    let trail = trail::read(cluster, &all).await;
    all.trail = all.unwrap_or_record_error("audit", trail);
    Ok(all)
}

/// Treats "not found" as an empty result. For example, an active-active pair has operations, but is
/// not found as a service.
fn default_if_not_found<T: Default>(answer: CliResult<T>) -> CliResult<T> {
    match answer {
        Err(error) if error.code == Some(Code::NotFound) => Ok(T::default()),
        other => other,
    }
}

async fn fetch_operation(
    cluster: &ClusterClient,
    service: &str,
    operation: u64,
) -> CliResult<v1::Operation> {
    let (read, all_kinds) = (None, true);
    let request = v1::ShowOperationRequest { service: service.into(), operation, read, all_kinds };
    let answer = cluster.call("read the operation", method::SHOW_OPERATION, &request);
    default_if_not_found(answer.await)?.operation.ok_or_else(|| match operation {
        0 => not_found(format!("no operation of {service:?} is found")),
        id => not_found(format!("operation {id} of {service:?} is not found")),
    })
}

fn not_found(what: String) -> CliError {
    let hint = "`regent operations list` lists the operations that are still stored";
    CliError { code: Some(Code::NotFound), ..CliError::refused(what).hint(hint) }
}

/// Returns the operation with this id or, failing that, the latest operation of a service whose
/// name is this number.
async fn find(cluster: &ClusterClient, id: u64) -> CliResult<v1::Operation> {
    let (all, name) =
        (operations::fetch(cluster, "", None, None).await?.operations, id.to_string());
    let found = all.iter().find(|row| row.id == id).or(all.iter().rfind(|row| row.service == name));
    found.cloned().ok_or_else(|| not_found(format!("operation {id} is not found")))
}

async fn recoveries(cluster: &ClusterClient, service: &str) -> CliResult<Vec<v1::Recovery>> {
    let (service, after) = (service.to_owned(), String::new());
    let request = v1::ShowRecoveryRequest { service, days: FULL_HISTORY_DAYS, after };
    Ok(cluster
        .list_all_pages("read the outages and targets", method::SHOW_RECOVERY, request)
        .await?
        .services)
}

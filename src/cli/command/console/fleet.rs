//! A snapshot of all services for the web console. The browser receives one page of rows at a time,
//! however many services there are.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_rpc::convert::string_enums::{ProblemSeverity, WriteAvailability};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_health::Problem;
use serde::Deserialize;
use serde_json::{Value, json};

use super::approvals;
use super::coordinators::SelectedCoordinator;
use crate::command::election::ReadOptions;
use crate::command::status::gather;
use crate::command::{partitions, role_change, services};
use crate::error::{CliError, CliResult};
use crate::render::{health, role};

pub const PAGE_ROWS: usize = 50;
/// Read options that accept stale data, so that any coordinator can respond from its local state
/// without a Raft leader.
pub const STALE_READ: ReadOptions = ReadOptions { max_age: Some(Duration::from_secs(30 * 86_400)) };

/// The filter and page number that a viewer requests for a list.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PageQuery {
    /// Space-separated search terms, all of which must occur in a row.
    pub filter: String,
    pub page: usize,
}

impl PageQuery {
    pub fn paginate<'r, T: 'r>(
        &self,
        rows: impl IntoIterator<Item = &'r T>,
        words: impl Fn(&T) -> String,
        as_json: impl Fn(&T) -> Value,
    ) -> Value {
        let (filter, mut rows) = (self.filter.to_lowercase(), Vec::from_iter(rows));
        rows.retain(|row| {
            filter.split_whitespace().all(|it| words(row).to_lowercase().contains(it))
        });
        let page = self.page.min(rows.len().saturating_sub(1) / PAGE_ROWS);
        let shown = rows.iter().copied().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(as_json);
        json!({ "rows": Value::from_iter(shown), "total": rows.len(), "page": page, "size": PAGE_ROWS })
    }
}

pub struct FleetSnapshot {
    /// The health of every service, most severe first.
    services: Vec<v1::ServiceHealth>,
    /// The error, if the Raft leader's health assessment is unavailable. `services` then comes from
    /// one coordinator's local state.
    pub health_error: Option<CliError>,
    approval_requests: CliResult<Vec<v1::Operation>>,
    pairs: Vec<v1::Pair>,
}

impl FleetSnapshot {
    pub async fn read(source: SelectedCoordinator) -> CliResult<Self> {
        let (judged, approval_requests, pairs) = tokio::join!(
            async { gather::health(source.require_leader()?, "").await },
            async { approvals::awaiting_approval(source.require_leader()?, "").await },
            partitions::find(&source.cluster, "", STALE_READ.to_wire()),
        );
        let (mut services, health_error) = match judged {
            Ok(services) => (services, None),
            Err(why) => {
                (health_from_local_state(&source).await.ok_or_else(|| why.clone())?, Some(why))
            }
        };
        services.sort_by_key(|it| health::severity_rank(&it.severity));
        Ok(Self { services, health_error, approval_requests, pairs })
    }

    pub fn totals(&self) -> Value {
        let with = |writes| self.services.iter().filter(move |it| it.writes() == Some(writes));
        let (ok, down) =
            (with(WriteAvailability::Ok).count(), with(WriteAvailability::Down).count());
        let follow = with(WriteAvailability::Follows).count();
        let worst = self
            .services
            .iter()
            .find(|it| !it.writes().is_some_and(WriteAvailability::is_as_declared));
        json!({
            "services": self.services.len(),
            "ok": ok,
            "down": down,
            "unknown": self.services.len() - ok - down - follow,
            "warnings": with(WriteAvailability::Ok)
                .filter(|it| it.severity() != Some(ProblemSeverity::Ok))
                .count(),
            "problems": self.open_problems().len(),
            "at_risk": self.at_risk().map(summary),
            "approvals": self.approval_requests.as_ref().ok().map(Vec::len),
            "worst": worst.map(summary),
        })
    }

    /// Returns a service that still accepts writes but has a critical problem, if there is one.
    fn at_risk(&self) -> Option<&v1::ServiceHealth> {
        let is_critical =
            |it: &&v1::ServiceHealth| it.severity() == Some(ProblemSeverity::Critical);
        self.services
            .iter()
            .filter(is_critical)
            .find(|it| it.writes() == Some(WriteAvailability::Ok))
    }

    /// Returns the problems of all services, most urgent first, excluding informational notes.
    fn open_problems(&self) -> Vec<(&str, &Problem)> {
        let all = self
            .services
            .iter()
            .flat_map(|one| one.problems.iter().map(|it| (one.service.as_str(), it)));
        let mut all =
            Vec::from_iter(all.filter(|(_, it)| it.severity != ProblemSeverity::Ok.as_str()));
        all.sort_by_key(|(_, it)| health::severity_rank(&it.severity));
        all
    }

    pub fn problems(&self, page: &PageQuery) -> CliResult<Value> {
        if let Some(why) = &self.health_error {
            return Err(why.clone());
        }
        let words = |(service, it): &(&str, &Problem)| {
            format!("{service} {} {} {}", it.code, it.severity, it.instance)
        };
        Ok(page.paginate(&self.open_problems(), words, |(service, it)| {
            let mut row = health::problem_as_json(it);
            row["service"] = json!(service);
            row
        }))
    }

    /// Returns one page of services as JSON. `recovery` must be sorted by service name.
    pub fn services_page(&self, page: &PageQuery, recovery: &[v1::Recovery]) -> Value {
        let words = |it: &v1::ServiceHealth| {
            let primary = it.instances.iter().find(|one| one.name == it.primary);
            let place = primary.and_then(|one| one.locality.clone()).unwrap_or_default();
            let v1::ServiceHealth { service, writes, severity, primary, .. } = it;
            format!("{service} {writes} {severity} {primary} {} {}", place.region, place.zone)
        };
        let mut value = page.paginate(&self.services, words, |it| {
            let (mut row, at) =
                (summary(it), recovery.binary_search_by(|one| one.service.cmp(&it.service)));
            if let Ok(found) = at.map(|at| &recovery[at]) {
                row["drill"] = json!({ "age_ms": found.drill_age_ms, "due": found.drill_due });
            }
            row
        });
        value["pairs"] = self.pairs.iter().map(partitions::show::as_json).collect();
        value
    }

    pub fn approval_requests_page(&self, page: &PageQuery) -> CliResult<Value> {
        let rows = self.approval_requests.as_ref().map_err(CliError::clone)?;
        Ok(page.paginate(rows, |it| format!("{} {}", it.service, it.kind), role::operation_json))
    }
}

async fn health_from_local_state(source: &SelectedCoordinator) -> Option<Vec<v1::ServiceHealth>> {
    let (declared, roles) = tokio::join!(
        services::fetch_all(&source.cluster, &STALE_READ),
        role_change::try_fetch_roles(&source.cluster, "", &STALE_READ),
    );
    let roles: BTreeMap<_, _> = roles?.into_iter().map(|it| (it.service.clone(), it)).collect();
    let specs = declared.ok()?.services.into_iter().filter_map(|it| it.spec);
    Some(specs.map(|spec| health_from_replicated_state(&spec, roles.get(&spec.name))).collect())
}

/// Builds a service's health summary from the replicated state alone. It lists the instances and
/// their roles, with all health marked as unknown.
pub fn health_from_replicated_state(
    spec: &v1::ServiceSpec,
    role: Option<&v1::Role>,
) -> v1::ServiceHealth {
    let set = role.and_then(|it| it.set.as_ref());
    let instance = |it: &v1::InstanceSpec| v1::service_health::Instance {
        name: it.name.clone(),
        locality: it.locality.clone(),
        sync: set.is_some_and(|set| set.members.contains(&it.name)),
        state: "unknown".to_owned(),
        ..Default::default()
    };
    v1::ServiceHealth {
        service: spec.name.clone(),
        writes: "unknown".to_owned(),
        severity: "unknown".to_owned(),
        primary: role.map(|it| it.holder.clone()).unwrap_or_default(),
        instances: spec.instances.iter().map(instance).collect(),
        ..Default::default()
    }
}

/// Returns the same summary as `regent status -o json`, plus the time ranges that can be restored.
pub fn summary(it: &v1::ServiceHealth) -> Value {
    let mut value = health::as_json(it);
    value["restorable"] = json!(it.restorable.as_ref().map(|known| {
        let windows = known.windows.iter().map(|it| [it.from_ms, it.to_ms]);
        json!({ "newest_backup_ms": known.newest_backup_ms, "windows": Vec::from_iter(windows) })
    }));
    value
}

pub fn error_json(error: &CliError) -> Value {
    error.to_json()["error"].take()
}

#[cfg(test)]
mod tests {
    use regent_core::decide::summary::{self, Code};

    use super::*;

    #[test]
    fn each_problem_code_is_on_the_screen_of_problems_and_a_critical_one_in_the_banner() {
        for code in Code::all() {
            let (word, severity) = (code.as_str().to_owned(), code.severity().as_str().to_owned());
            let problems =
                vec![Problem { code: word, severity: severity.clone(), ..Default::default() }];
            let service =
                v1::ServiceHealth { writes: "ok".into(), severity, problems, ..Default::default() };
            let fleet = FleetSnapshot {
                services: vec![service],
                health_error: None,
                approval_requests: Ok(Vec::new()),
                pairs: Vec::new(),
            };
            let page = fleet.problems(&PageQuery::default()).expect("a leader has judged");
            let is_remark = code.severity() == summary::ProblemSeverity::Ok;
            assert_eq!(page["rows"][0]["code"], json!((!is_remark).then_some(code.as_str())));
            let is_critical = code.severity() == summary::ProblemSeverity::Critical;
            assert_eq!(fleet.totals()["at_risk"].is_object(), is_critical, "{code:?}");
        }
    }
}

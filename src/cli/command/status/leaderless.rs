//! Shows the services while the coordinators have no Raft leader: one coordinator's last known
//! state, and what each service's policy does in that situation. Nothing is measured here, so write
//! availability is reported as unknown.

use std::time::Duration;

use regent_rpc::convert::string_enums::Phase;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::placement::OnRpo;
use regent_rpc::pb::v1::policy::CoordinatorLoss;
use serde_json::{Value, json};

use crate::command::election::ReadOptions;
use crate::command::{role_change, services};
use crate::connect::ClusterClient;
use crate::render::health;
use crate::render::table::TextTable;

const HEADLINE: &str = "\
Writes are UNKNOWN: the coordinators have no leader, so Regent cannot check them or fail over.
";
const BEHAVIOR_BY_MODE: &str = "\
A primary in quorum mode continues while its standbys confirm commits, unless its policy limits that.
A primary in lease mode stops when its lease expires.
";
const NEXT_STEP_HINT: &str = "\
Next: start the missing coordinators. To test a primary: curl -f http://HOST:8008/primary
";

/// A service's role state and policy, as last known to one coordinator.
pub struct LastKnownService {
    pub role: v1::Role,
    pub policy: v1::Policy,
}

impl LastKnownService {
    /// Describes what the service's policy does with writes while the primary cannot renew its
    /// lease.
    fn expected_writes(&self) -> String {
        let expected = self.expected_writes_ignoring_rpo();
        let blocks = self.policy.placement.as_ref().is_some_and(|it| it.on_rpo() == OnRpo::Block);
        // Under the recovery point deadline rule (H7), only a lease renewal can release the primary
        // from a remote standby that it relies on.
        match blocks && !expected.starts_with("no writes") {
            true => format!(
                "{expected}. Under the hard RPO (on_rpo = \"block\"), commits block if any remote \
                 standby that was keeping up is lost or lags"
            ),
            false => expected,
        }
    }

    fn expected_writes_ignoring_rpo(&self) -> String {
        let Self { role, policy } = self;
        let holds = policy.on_coordinator_loss() == CoordinatorLoss::Hold
            && role.set.as_ref().is_some_and(|set| set.k > 0);
        match policy.placement.as_ref().map_or(0, |it| it.hold_limit_ms) {
            _ if role.holder.is_empty() => "no writes: there is no primary".to_owned(),
            _ if role.fence.is_some() => {
                "no writes: a failover or switchover cannot finish without coordinators".to_owned()
            }
            _ if role.phase() == Phase::Prepare => {
                "possibly no writes: a failover or switchover was pending".to_owned()
            }
            _ if role.paused.is_some() => {
                "writes continue while the primary runs (paused)".to_owned()
            }
            _ if policy.on_coordinator_loss() == CoordinatorLoss::Hold && role.set.is_none() => {
                "writes continue while the primary and all standbys that were streaming stay up"
                    .to_owned()
            }
            _ if !holds => {
                let ttl = policy.ttl_ms.map_or("one lease".to_owned(), health::format_duration);
                format!("writes stop within {ttl} without coordinators")
            }
            0 => "writes continue while the primary and its sync standbys run".to_owned(),
            ms => {
                format!("writes stop within {} without coordinators", health::format_duration(ms))
            }
        }
    }
}

/// Reads the last known state of `service`, or of all services if it is empty. Returns `None` if
/// the read fails, as it does on a coordinator that has had no leader since it started.
pub async fn read_last_known_state(
    cluster: &ClusterClient,
    service: &str,
) -> Option<Vec<LastKnownService>> {
    let read = ReadOptions { max_age: Some(Duration::from_secs(365 * 86_400)) };
    let (roles, declared) = tokio::join!(
        role_change::try_fetch_roles(cluster, service, &read),
        services::fetch_all(cluster, &read)
    );
    let specs: Vec<_> = declared.ok()?.services.into_iter().filter_map(|it| it.spec).collect();
    let with_policy = |role: v1::Role| {
        let policy = specs.iter().find(|it| it.name == role.service)?.policy.clone()?;
        Some(LastKnownService { role, policy })
    };
    Some(roles?.into_iter().filter_map(with_policy).collect())
}

pub fn as_json(all: &[LastKnownService]) -> Value {
    let one = |it: &LastKnownService| {
        let v1::Role { service, holder, .. } = &it.role;
        json!({ "service": service, "primary": holder, "expected": it.expected_writes() })
    };
    all.iter().map(one).collect()
}

pub fn as_text(all: &[LastKnownService]) -> String {
    if all.is_empty() {
        return [HEADLINE, BEHAVIOR_BY_MODE, NEXT_STEP_HINT].concat();
    }
    let mut table = TextTable::new(["service", "writes", "last primary", "expected by its policy"])
        .fit_to_screen();
    for it in all {
        let v1::Role { service, holder, .. } = &it.role;
        table.row([service.clone(), "UNKNOWN".to_owned(), holder.clone(), it.expected_writes()]);
    }
    format!("{HEADLINE}\n{table}\n{NEXT_STEP_HINT}")
}

//! Chooses the first primary of a driver-managed database when it is unknown which server has the
//! newest data.
//!
//! The other servers copy the primary, so a wrong choice would wipe newer data. The incomparable
//! servers rule (N16) therefore turns the choice into a failover, which normally needs an approval.

use super::grant_checks::FailoverEvidence;
use super::{fence, first_grant, load_role};
use crate::id::{InstanceName, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;
use crate::role::lineage::DataExtent;
use crate::spec::EngineKind;
use crate::state::describe::truncate_reason;
use crate::state::journal::Transaction;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

/// The cause shown for a failover that was opened because the servers' replication positions cannot
/// be compared.
const POSITIONS_UNKNOWN: &str = "PositionsUnknown";

impl FailoverEvidence<'_> {
    /// Returns the reason why making `candidate` the first primary of a driver-managed database
    /// could discard newer data, or `None` if it cannot. The possible reasons are an unknown
    /// replication position and, after a restore of the coordinators, a missing former primary or
    /// only empty servers. See the incomparable servers rule (N16).
    pub fn first_primary_data_risk(&self, candidate: &InstanceName) -> Option<Reason> {
        let own = self.role.instances.get(candidate)?.data?;
        let is_compared = self.spec.engine == EngineKind::Driver && !own.out_of_recovery;
        if !is_compared || is_rule_disabled(Mutant::UnknownFirstAsks) {
            return None;
        }
        let extents = self.role.instances.iter().filter_map(|(name, row)| {
            Some((name, DataExtent::from_position(row.data?.position?)))
                .filter(|entry| entry.1 != DataExtent::Empty)
        });
        let with_data: Vec<_> = extents.collect();
        let unknown = with_data.iter().filter(|(_, extent)| *extent == DataExtent::Unknown);
        let instances: Vec<_> = unknown.map(|(name, _)| name.as_str()).collect();
        if with_data.len() > 1 && !instances.is_empty() {
            return Some(reason!(positions_incomparable, instances));
        }
        let former = self.former_primary()?;
        let disk = self.role.instances.get(&former.instance).map(|row| row.disk);
        if disk != Some(former.disk) {
            return Some(reason!(former_primary_unreported));
        }
        with_data.is_empty().then_some(reason!(all_servers_empty))
    }
}

/// Handles the `GrantFirst` command, which makes `candidate` the first primary of a service.
///
/// If the servers' data cannot be compared, the incomparable servers rule (N16) applies: the same
/// log entry also opens a failover, so that `candidate` is never told to act as primary under this
/// grant. That failover has no loss bound, and therefore needs an approval unless the policy
/// accepts any loss. An operator can also choose another candidate for it.
pub(super) fn grant_first(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    candidate: InstanceName,
) -> Result<Reply, Rejection> {
    let (service, role) = load_role(tx, name)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    let is_first = tx.feature_level() >= STRICT_EVIDENCE_LEVEL && role.holder.is_none();
    let Some(why) = case.first_primary_data_risk(&candidate).filter(|_| is_first) else {
        return first_grant::grant(tx, name, candidate);
    };
    fence::require_not_paused(tx, &role)?;
    let reply = first_grant::grant(tx, name, candidate)?;
    if matches!(reply, Reply::Granted { .. }) {
        let kind = FenceKind::Failover { verdict: POSITIONS_UNKNOWN.to_owned(), to: None };
        let (epoch, why) = (tx.epoch_for_new_grant(), truncate_reason(why, MAX_TEXT_BYTES));
        fence::open(tx, name, kind, epoch, why)?;
    }
    Ok(reply)
}

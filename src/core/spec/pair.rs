//! The declaration of an active-active pair: one database replicated between two services (the
//! sites), each of which writes its own partitions.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::validate::ValidationErrors;
use super::{EngineKind, ReplicationMode, ServiceSpec, SpecError, TopologyKind};
use crate::id::{PartitionName, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_PAIR_PARTITIONS, MAX_PAIR_TABLES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::site::PairSide;

/// PostgreSQL truncates longer identifiers.
const MAX_SQL_NAME_BYTES: usize = 63;
/// The upper limit for `drain_ms` and `routers_ms`, which bounds how long these waits can leave a
/// partition without a writer.
const MAX_WAIT_MS: u64 = 10_000;

/// The declaration of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PairSpec {
    /// The pair's name, which no service may have.
    #[n(0)]
    pub name: ServiceName,
    /// Free text for operators.
    #[n(1)]
    pub description: String,
    /// The two active-passive services that form the pair. The first one initially has the data.
    #[n(2)]
    pub sites: [ServiceName; 2],
    /// The name of the replicated database in both sites.
    #[n(3)]
    pub database: String,
    /// The integer column that determines the partition of a row.
    #[n(4)]
    pub column: String,
    /// Tables without the partitioning column. Their rows belong to the partition with the value
    /// [`Self::SHARED_PARTITION_VALUE`].
    #[n(5)]
    pub shared: Vec<String>,
    /// Tables that are not replicated.
    #[n(6)]
    pub local: Vec<String>,
    #[n(7)]
    pub partitions: Vec<PartitionSpec>,
    /// How long a partition handover waits for open transactions before it terminates them.
    #[n(8)]
    pub drain_ms: u64,
    /// How long a handover still accepts writes to the partition after its route has closed, to
    /// give routers time.
    #[n(9)]
    pub routers_ms: u64,
}

/// The declaration of one partition of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PartitionSpec {
    /// The partition's name. Its routes are named `PAIR/NAME`.
    #[n(0)]
    pub name: PartitionName,
    /// The value that the partition's rows have in the partitioning column.
    #[n(1)]
    pub value: u32,
    /// The site that normally owns the partition.
    #[n(2)]
    pub home: ServiceName,
}

impl PairSpec {
    /// The value of the partition that the shared tables belong to.
    pub const SHARED_PARTITION_VALUE: u32 = 0;
    pub const DEFAULT_DRAIN_MS: u64 = 1_000;

    /// Returns which half of the pair the service `site` is, or `None` if it is neither.
    pub fn side_of(&self, site: &ServiceName) -> Option<PairSide> {
        PairSide::BOTH.into_iter().find(|side| self.sites[*side] == *site)
    }

    /// The partition with this name.
    pub fn partition(&self, name: &str) -> Option<&PartitionSpec> {
        self.partitions.iter().find(|one| one.name.as_str() == name)
    }

    /// The names of the routes of all partitions.
    pub fn partition_route_names(&self) -> impl Iterator<Item = ServiceName> {
        self.partitions.iter().filter_map(|one| format!("{}/{}", self.name, one.name).parse().ok())
    }

    /// Returns all errors in this declaration that do not depend on the two services.
    pub fn validate(&self) -> Vec<SpecError> {
        let mut problems = ValidationErrors::default();
        problems.check_text("description", &self.description, MAX_TEXT_BYTES);
        if self.sites[0] == self.sites[1] || self.sites.contains(&self.name) {
            problems.add("sites", reason!(name_used_twice), reason!(fix_other_services));
        }
        for (field, name) in [("database", &self.database), ("column", &self.column)] {
            problems.check_text(field, name, MAX_SQL_NAME_BYTES);
            if name.is_empty() {
                problems.add(field, reason!(missing), reason!(fix_sql_name));
            }
        }
        if self.database == "postgres" {
            let problem = reason!(database_reserved);
            problems.add("database", problem, reason!(fix_other_database));
        }
        for (field, tables) in [("shared", &self.shared), ("local", &self.local)] {
            if tables.len() > MAX_PAIR_TABLES {
                problems.add(
                    field,
                    reason!(too_long),
                    reason!(fix_name_at_most, most = MAX_PAIR_TABLES),
                );
            }
            tables.iter().for_each(|name| problems.check_text(field, name, MAX_NAME_BYTES));
        }
        if !(1..=MAX_WAIT_MS).contains(&self.drain_ms) {
            problems.add(
                "drain_ms",
                reason!(out_of_range),
                reason!(fix_one_to, most = MAX_WAIT_MS),
            );
        }
        if self.routers_ms > MAX_WAIT_MS {
            problems.add(
                "routers_ms",
                reason!(out_of_range),
                reason!(fix_zero_to, most = MAX_WAIT_MS),
            );
        }
        self.check_partitions(&mut problems);
        problems.into_list()
    }

    fn check_partitions(&self, problems: &mut ValidationErrors) {
        let count = self.partitions.len();
        if !(1..=MAX_PAIR_PARTITIONS).contains(&count) {
            let fix = reason!(fix_declare_one_to, most = MAX_PAIR_PARTITIONS);
            return problems.add("partitions", reason!(there_are, found = count), fix);
        }
        let (mut names, mut values) = (BTreeSet::new(), BTreeSet::new());
        for (at, one) in self.partitions.iter().enumerate() {
            let field = |key: &str| format!("partitions[{at}].{key}");
            let (name, most) = (one.name.as_str(), MAX_NAME_BYTES);
            if name.contains('/') || self.name.as_str().len() + name.len() >= most {
                let fix = reason!(fix_partition_name, most);
                problems.add(field("name"), reason!(no_route_name), fix);
            } else if !names.insert(name) {
                problems.add(field("name"), reason!(declared_twice, name), reason!(fix_remove_one));
            }
            if i32::try_from(one.value).is_err() {
                problems.add(field("value"), reason!(no_sql_integer), reason!(fix_smaller));
            } else if !values.insert(one.value) {
                problems.add(
                    field("value"),
                    reason!(value_of_other_partition),
                    reason!(fix_own_value),
                );
            }
            if self.side_of(&one.home).is_none() {
                let fix = reason!(fix_either, first = self.sites[0], second = self.sites[1]);
                problems.add(field("home"), reason!(no_site, service = one.home), fix);
            }
        }
        if !self.shared.is_empty() && !values.contains(&Self::SHARED_PARTITION_VALUE) {
            let fix = reason!(fix_shared_partition);
            problems.add("shared", reason!(no_shared_partition), fix);
        }
    }
}

impl ServiceSpec {
    /// Returns the problem and its fix if this service cannot be one half of an active-active pair.
    pub fn pair_membership_problem(&self) -> Option<(Reason, Reason)> {
        if self.topology != TopologyKind::ActivePassive || self.engine != EngineKind::Postgres {
            Some((reason!(site_not_postgres), reason!(fix_declare_postgres)))
        } else if self.policy.mode != ReplicationMode::Quorum {
            Some((reason!(site_may_lose_rows), reason!(fix_quorum_mode)))
        } else if self.policy.placement.hold_limit_ms == 0 {
            Some((reason!(site_without_hold_limit), reason!(fix_hold_limit)))
        } else {
            None
        }
    }
}

//! The declaration of a pair: one database that two sites write, each in its own partitions.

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

/// PostgreSQL cuts longer names.
const MAX_SQL_NAME_BYTES: usize = 63;
/// No partition stays without a writer for longer because of these waits.
const MAX_WAIT_MS: u64 = 10_000;

/// A pair as declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PairSpec {
    /// Its name. No service has it.
    #[n(0)]
    pub name: ServiceName,
    /// Free text for people.
    #[n(1)]
    pub description: String,
    /// Two active-passive services. The first one has the data at the beginning.
    #[n(2)]
    pub sites: [ServiceName; 2],
    /// The database in both sites.
    #[n(3)]
    pub database: String,
    /// The integer column that names the partition of a row.
    #[n(4)]
    pub column: String,
    /// Tables without that column. Their rows belong to the partition with the value [`Self::SHARED`].
    #[n(5)]
    pub shared: Vec<String>,
    /// Tables that are not replicated.
    #[n(6)]
    pub local: Vec<String>,
    /// Its partitions.
    #[n(7)]
    pub partitions: Vec<PartitionSpec>,
    /// How long a hand-over waits for open transactions before it ends them.
    #[n(8)]
    pub drain_ms: u64,
    /// How long a hand-over keeps the gate open after the route has closed.
    #[n(9)]
    pub routers_ms: u64,
}

/// One partition as declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PartitionSpec {
    /// Its name. `PAIR/NAME` names its routes.
    #[n(0)]
    pub name: PartitionName,
    /// What its rows have in the column.
    #[n(1)]
    pub value: u32,
    /// The site that usually owns it.
    #[n(2)]
    pub home: ServiceName,
}

impl PairSpec {
    /// The value of the partition that the shared tables belong to.
    pub const SHARED: u32 = 0;
    /// The default of `drain_ms`.
    pub const DEFAULT_DRAIN_MS: u64 = 1_000;

    /// Which of the two sites a service is.
    pub fn side_of(&self, site: &ServiceName) -> Option<PairSide> {
        PairSide::BOTH.into_iter().find(|side| self.sites[*side] == *site)
    }

    /// The partition with this name.
    pub fn partition(&self, name: &str) -> Option<&PartitionSpec> {
        self.partitions.iter().find(|one| one.name.as_str() == name)
    }

    /// The names of the routes of all partitions.
    pub fn routes(&self) -> impl Iterator<Item = ServiceName> {
        self.partitions.iter().filter_map(|one| format!("{}/{}", self.name, one.name).parse().ok())
    }

    /// Everything that forbids this declaration, whatever its sites are.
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
        if !self.shared.is_empty() && !values.contains(&Self::SHARED) {
            let fix = reason!(fix_shared_partition);
            problems.add("shared", reason!(no_shared_partition), fix);
        }
    }
}

impl ServiceSpec {
    /// Why this service cannot be a site, and what to change.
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

//! Restores and upgrades of a whole service, with pgBackRest and two major versions of PostgreSQL.
//!
//! [`site`] has the lab. `REGENT_UPGRADE_TO` names the version of the upgrades; it is 18 by default.

pub mod approvals;
mod archives;
mod equal;
mod guides;
mod harmless;
mod histories;
mod restores;
pub mod site;
mod upgrades;

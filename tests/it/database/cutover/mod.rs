//! Tests restores and upgrades of a whole service, using pgBackRest or Barman and two major
//! versions of PostgreSQL. [`site`] provides the test cluster. `REGENT_UPGRADE_TO` sets the target
//! version of the upgrades (18 by default).

mod adopted;
pub mod approvals;
mod archives;
mod barman;
mod chains;
mod clones;
mod conformance;
mod equal;
mod evidence;
mod final_stop;
mod harmless;
mod histories;
mod ledger;
mod minor;
mod mounts;
mod new_service;
pub mod restores;
mod rollbacks;
pub mod site;
mod upgrades;
mod warnings;
mod writers;

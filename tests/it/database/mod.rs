//! End-to-end tests with real PostgreSQL. Each test starts a lab (a local cluster with databases),
//! injects faults by process id, and runs an application that writes continuously and records which
//! commits were acknowledged.
//!
//! - Fixtures: [`rig`] (the lab of one test), [`load`] (its application), [`timeouts`] (short or
//!   relaxed), [`pulse`] (measures stalls of the test machine), [`dba`] (a superuser login).
//! - Health: [`health`] (slow logins, custom checks, host shutdown), [`blocked`] (commits or the
//!   agent wait on a live primary), [`stalled`] (the primary's disk stalls), [`scarce`] (no file
//!   descriptors are left).
//! - Process failures: [`death`] (one or several processes are killed), [`freeze`] (processes are
//!   frozen), [`blind`] (the coordinators are down), [`alone`] (the agent is down), [`fencer`] (the
//!   fencer dies or stalls), [`kernel`] (only the kernel can still kill the primary).
//! - Network partitions: [`cut`] (packets are dropped on the lab's private network), [`isolated`]
//!   (a partition that needs no root).
//! - Operator actions: [`handover`] (switchovers), [`hand`] (manual starts), [`asks`] (data loss
//!   that needs approval), [`cutover`] (restores and upgrades of a whole service), [`drills`]
//!   (drills, freeze windows and forecasts), [`disasters`] (failovers that need approval, and lost
//!   zones or regions).
//! - Routing: [`proxy`] (HAProxy), [`pgbouncer`] (PgBouncer, which makes its clients wait), [`dns`]
//!   (finding the primary by name), [`reads`] (clients of standbys), [`lists`] (clients that list
//!   all hosts).
//! - Regions: [`regions`] (instances in distant regions), [`ocean`] (write downtime there, with
//!   five coordinators and five instances), [`rpo`] (commits wait for the other region), [`sites`]
//!   (two services write one database).
//! - Failsafe mode: [`witnesses`] (in lease mode), [`recovered`] (across a recovery of the
//!   coordinators).
//! - Durability: [`degraded`] (no standby is left), [`tamper`] (settings weaken synchronous
//!   commit), [`holes`] (a commit's wait is interrupted).
//! - Recovery: [`recovery`] (no server is killed when waiting suffices), [`rebuilt`] (an unusable
//!   data directory is cloned again), [`slots`] (WAL is retained for an absent standby),
//!   [`logical_slots`] (change data capture across changes of primary).
//! - Deployment: [`settings`] (configuration that would harm the next failover), [`strange`]
//!   (agents that must be refused), [`adopt`] (adopting an existing cluster), [`release`] (leaving
//!   Regent), [`pod`] (an init at every start, and a volume from a snapshot), [`neighbours`] (a
//!   second service on a host).

mod adopt;
mod alone;
mod asks;
mod blind;
mod blocked;
mod cut;
pub mod cutover;
mod dba;
mod death;
mod degraded;
mod disasters;
mod dns;
mod doctor;
mod drills;
pub mod envoy;
mod fencer;
mod fetch;
mod follow;
mod freeze;
mod hand;
mod handover;
mod health;
mod hold;
mod holes;
mod isolated;
mod kernel;
mod last_copy;
mod lists;
pub mod load;
mod logical_slots;
mod maintenance;
mod manual;
mod neighbours;
mod notify;
mod ocean;
mod partitions;
mod permits;
mod pgbouncer;
mod pod;
mod proxy;
mod pulse;
mod reads;
mod rebuilt;
mod recovered;
mod recovery;
mod regions;
mod relays;
mod release;
mod reports;
mod rest;
pub mod rig;
mod routes;
mod routine_maintenance;
mod rpo;
mod scarce;
mod selftest;
mod settings;
mod sites;
mod slots;
mod stalled;
mod strange;
mod streams;
mod support_bundle;
mod tamper;
pub mod timeouts;
mod verify;
mod witnesses;

//! The end-to-end tests with real PostgreSQL. Each test has a lab with databases, causes faults by
//! pid, and runs an application that writes all the while and knows what it was promised.
//!
//! - [`rig`]: the lab of one test. [`load`]: its application. [`hand`]: what people do by hand.
//!   [`timeouts`]: short or relaxed. [`pulse`]: how long the machine stood still. [`dba`]: a superuser's
//!   login.
//! - [`health`]: slow logins, a service's own check, and a host that shuts down.
//! - [`death`]: processes end, also several at once. [`freeze`]: processes are frozen. [`handover`]: an
//!   operator asks for a switchover. [`blind`]: the coordinators are gone. [`alone`]: the agent is gone.
//! - [`blocked`]: the primary lives, and its commits or its agent wait. [`stalled`]: the disk of
//!   the primary stands still.
//! - [`cut`]: packets are dropped, on a network of the lab's own. [`isolated`]: a cut that needs no root.
//! - [`proxy`]: HAProxy stands between. [`pgbouncer`]: PgBouncer, which holds its clients. [`dns`]:
//!   clients find the primary by name.
//! - [`degraded`]: no standby is left. [`regions`]: an ocean lies between the instances.
//!   [`ocean`]: how long writes stop there, with five nodes and five instances.
//! - [`sites`]: two services write one database.
//! - [`cutover`]: restores and upgrades of the whole service.
//! - [`drills`]: rehearsals, freezes and forecasts. [`disasters`]: failovers that ask, and lost areas.
//! - [`witnesses`]: a hold in lease mode. [`rpo`]: commits wait for the other region.
//! - [`recovered`]: a hold outlasts a recovery of the coordinators.
//! - [`asks`]: a loss that people must allow. [`strange`]: what must be refused.
//! - [`kernel`]: neither agent nor fencer guards the primary, so that the kernel has to end it.
//! - [`fencer`]: the fencer ends or stops. [`rebuilt`]: a directory of no use is copied anew.
//! - [`tamper`]: commits wait for less than they should. [`holes`]: the wait of a commit is cut short.
//! - [`recovery`]: no server is killed while waiting would do. [`slots`]: WAL for an absent standby.
//! - [`scarce`]: no file is left. [`settings`]: configuration that would do harm in the next failover.
//! - [`adopt`]: what was there before Regent. [`release`]: what is there after Regent. [`reads`]:
//!   clients of standbys. [`lists`]: clients that know all hosts.
//! - [`pod`]: an init at every start, and a volume from a snapshot. [`neighbours`]: a second
//!   service on a host.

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
mod rpo;
mod scarce;
mod selftest;
mod settings;
mod sites;
mod slots;
mod stalled;
mod strange;
mod streams;
mod tamper;
pub mod timeouts;
mod upkeep;
mod verify;
mod witnesses;

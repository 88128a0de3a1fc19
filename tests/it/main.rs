//! The end-to-end tests, built as one binary, which use real processes and real certificates on
//! loopback only. Each test has its own cluster and directory, so the tests can run in parallel.
//! Tests wait for a condition with a deadline instead of sleeping.

#![allow(clippy::unwrap_used)]

mod approvals;
mod bench;
mod bindings;
mod clients;
mod cluster;
mod cut_off;
mod database;
mod declarations;
mod drain;
mod elections;
mod evacuate;
mod exhausted;
mod feature_level;
mod follow;
mod full_disk;
mod history;
mod http_port;
mod inbox;
mod lost_log;
mod members;
mod notify;
mod old_disk;
mod operations;
mod own;
mod patroni_import;
mod power;
mod previous;
mod restore;
mod revoked;
mod routing;
mod security;
mod services;
mod started;
mod support_bundle;
mod survive;
mod traces;
mod verbs;
mod writers;

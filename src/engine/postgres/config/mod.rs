//! Manages `postgresql.conf` and related files: the settings that Regent requires, the operator's
//! settings, and reloads.

pub(super) mod alter_system;
mod archive_settings;
pub(super) mod archiving;
pub(super) mod bypass;
pub(super) mod conf_files;
mod connection_string;
pub(super) mod declared;
pub(super) mod declared_file;
pub(super) mod foreign;
pub(super) mod host_files;
pub(crate) mod late_settings;
pub(super) mod libraries;
pub(super) mod managed;
pub(super) mod named_files;
pub(super) mod overridden;
mod preload_list;
pub(super) mod primary_files;
mod quantity;
pub(super) mod quoting;
pub(super) mod reload;
pub(super) mod reload_proof;
pub(super) mod required;
pub(super) mod reserved_connections;
pub(super) mod review;
pub(super) mod secret_parameters;
pub(super) mod standby_minimums;
#[cfg(test)]
mod tests;
pub(super) mod trial_start;
pub(super) mod unmanaged;

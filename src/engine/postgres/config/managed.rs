//! Writes the settings that Regent manages into its own file, which `postgresql.conf` includes
//! last.
//!
//! PostgreSQL reads `postgresql.auto.conf` even later, so each write also disables the lines there
//! that override a [required](crate::postgres::config::required) value. Under the manual start
//! lockout rule (E3), the configuration on disk listens on no address, so that a manual start
//! fails. The file never contains passwords, because every member of `pg_monitor`, including the
//! agent's role, can read `primary_conninfo`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::spec::{Parameters, UnsafeSetting, UnsafeSettingCountermeasure};

use super::alter_system::{self, AutoConfAction};
use super::archiving::archive_command;
pub(crate) use super::connection_string::{conninfo, hostaddr_params, replication_login};
use super::quoting::quote;
use super::required::{self, ManagedValueRequirement};
use super::{preload_list, reserved_connections};
use crate::error::DiskError;
use crate::orders::{SyncStandbyNames, Upstream, names_text};
use crate::postgres::names::{
    ARCHIVE_COMMAND_MARKER, INCLUDE_LINE, REGENT_CONF_FILE, SYNC_NAMES_SETTING, slot_name,
};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::pg_control;
use crate::postgres::wal::restore_script;

const HEADER: &str =
    "# Written by Regent; changes are lost. Put settings of your own into postgresql.conf.\n";

pub(crate) const PRIMARY_CONNINFO: &str = "primary_conninfo";
pub(crate) const PRIMARY_SLOT_NAME: &str = "primary_slot_name";
pub(crate) const RESTORE_COMMAND: &str = "restore_command";
const SYNCHRONIZED_STANDBY_SLOTS: &str = "synchronized_standby_slots";
const MAX_SLOT_WAL_KEEP_SIZE: &str = "max_slot_wal_keep_size";
const TEMPORARY_SLOT: &str = "wal_receiver_create_temp_slot";
const RECEIVER_TIMEOUT: &str = "wal_receiver_timeout";
/// The first PostgreSQL version whose standbys synchronize logical slots.
const SLOT_SYNC_VERSION: u32 = 17;
/// The first PostgreSQL version whose standbys can have logical slots.
const STANDBY_LOGICAL_SLOTS_VERSION: u32 = 16;
const STREAMING_DELAY: &str = "max_standby_streaming_delay";
const ARCHIVE_DELAY: &str = "max_standby_archive_delay";
const APPLY_DELAY: &str = "recovery_min_apply_delay";
const DELAYS: [&str; 3] = [STREAMING_DELAY, ARCHIVE_DELAY, APPLY_DELAY];
const HOT_STANDBY_FEEDBACK: &str = "hot_standby_feedback";
const SYNCHRONOUS_COMMIT: &str = "synchronous_commit";
const PASSWORD_ENCRYPTION: &str = "password_encryption";
/// The first PostgreSQL version that stores new passwords as SCRAM by default.
const SCRAM_DEFAULT_VERSION: u32 = 14;

/// When this setting is `serializable`, a hot standby rejects every query. A client can still log
/// in and check whether the server is writable, because `SHOW` needs no snapshot.
const DEFAULT_ISOLATION: &str = "default_transaction_isolation";
const QUERY_BLOCKING_ISOLATION: &str = "serializable";

/// Makes a standby reject client queries, or accept them again. Regent's sessions are unaffected,
/// because they set their own isolation level. The file is written only if the value changes,
/// because every promotion waits for this step.
pub(crate) fn refuse_queries(
    options: &PostgresOptions,
    refuse: bool,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let mut managed = ManagedSettings::load(&options.data_dir, owner)?;
    let before = managed.map.get(DEFAULT_ISOLATION).cloned();
    if refuse {
        managed.set(DEFAULT_ISOLATION, QUERY_BLOCKING_ISOLATION);
    } else {
        managed.reset_to_declared(DEFAULT_ISOLATION, options);
    }
    if managed.map.get(DEFAULT_ISOLATION) == before.as_ref() {
        Ok(())
    } else {
        managed.store_unsynced()
    }
}

/// The contents of Regent's managed configuration file, as keys and values.
pub(crate) struct ManagedSettings {
    data_dir: PathBuf,
    version: u32,
    owner: FileOwner,
    map: BTreeMap<String, String>,
    /// Settings whose declaration has just changed, and therefore takes precedence over
    /// `ALTER SYSTEM`.
    newly_declared: BTreeSet<String>,
}

/// Formats a setting as a line of `postgresql.conf`.
pub(crate) fn format_setting(key: &str, value: &str) -> String {
    format!("{key} = {}\n", quote(value))
}

fn unquote(text: &str) -> Option<String> {
    let inner = text.strip_prefix('\'')?.strip_suffix('\'')?;
    Some(inner.replace("''", "'").replace("\\\\", "\\"))
}

impl ManagedSettings {
    /// Reads the managed file. A missing file is treated as empty.
    pub(crate) fn load(data_dir: &Path, owner: FileOwner) -> Result<Self, DiskError> {
        let text = durable::read(&data_dir.join(REGENT_CONF_FILE))?.unwrap_or_default();
        let map = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split_once(" = "))
            .filter_map(|(key, value)| Some((key.to_owned(), unquote(value)?)))
            .collect();
        Ok(Self { map, ..Self::empty(data_dir, owner) })
    }

    /// Starts with no settings and ignores the file on disk, which was copied from another
    /// instance.
    pub(crate) fn empty(data_dir: &Path, owner: FileOwner) -> Self {
        let version = pg_control::data_version(data_dir).ok().flatten().unwrap_or(0);
        let (map, newly_declared) = Default::default();
        Self { data_dir: data_dir.to_owned(), version, owner, map, newly_declared }
    }

    /// Returns a setting's value, or an empty string if it is not set.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.map.get(key).map_or("", String::as_str)
    }

    /// Iterates over all settings as keys and values.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&str, &str)> {
        self.map.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    pub(crate) fn set(&mut self, key: &str, value: impl ToString) {
        self.map.insert(key.to_owned(), value.to_string());
    }

    pub(super) fn unset(&mut self, key: &str) {
        self.map.remove(key);
    }

    /// Removes Regent's override, so that the setting has its declared value, or else the value
    /// from the host's own files.
    fn reset_to_declared(&mut self, key: &str, options: &PostgresOptions) {
        let declared = options.declared.current().parameters;
        match options.settings.get(key).or_else(|| declared.get(key)) {
            Some(value) => self.set(key, value),
            None => drop(self.map.remove(key)),
        }
    }

    /// Returns whether Regent requires the value that this file has for `key`.
    pub(crate) fn requirement(&self, key: &str) -> ManagedValueRequirement {
        let value = self.map.get(key);
        value.map_or(ManagedValueRequirement::None, |value| {
            required::requirement_for(key, value, self.get("archive_command"))
        })
    }

    /// Adopts the operator's settings wherever that breaks none of Regent's guarantees. Returns
    /// true if anything changed.
    pub(crate) fn refresh_operator_settings(&mut self, options: &PostgresOptions) -> bool {
        let before = self.map.clone();
        self.apply_operator_preferences(options);
        // Update `archive_command` too. Otherwise WAL would go to the former repository, and
        // backups to the new one.
        if let Some(it) = options
            .archive
            .as_ref()
            .filter(|_| self.get("archive_command").ends_with(ARCHIVE_COMMAND_MARKER))
        {
            self.set("archive_command", archive_command(it, options));
        }
        // A primary replays no WAL, so the delay overrides from its promotion are no longer needed.
        if !self.data_dir.join("standby.signal").exists() {
            DELAYS.into_iter().for_each(|key| self.reset_to_declared(key, options));
        }
        self.map != before
    }

    fn apply_operator_preferences(&mut self, options: &PostgresOptions) {
        // An unreadable file is ignored here, because the configuration review reports it.
        let asked =
            crate::postgres::config::alter_system::requested_settings(options).unwrap_or_default();
        let waits_longer =
            asked.get(SYNCHRONOUS_COMMIT).is_some_and(|it| it.eq_ignore_ascii_case("remote_apply"));
        self.set(SYNCHRONOUS_COMMIT, if waits_longer { "remote_apply" } else { "on" });
        match self.version < SCRAM_DEFAULT_VERSION && !asked.contains_key(PASSWORD_ENCRYPTION) {
            true => self.set(PASSWORD_ENCRYPTION, "scram-sha-256"),
            false => self.reset_to_declared(PASSWORD_ENCRYPTION, options),
        }
    }

    /// Keeps a delayed standby's `recovery_min_apply_delay` in effect while it has no upstream.
    pub(crate) fn keep_delay(&mut self, options: &PostgresOptions) {
        let keeps = options.shared.keeps_delay.load(std::sync::atomic::Ordering::Relaxed);
        if let Some(delay) =
            options.declared.current().parameters.get(APPLY_DELAY).filter(|_| keeps)
        {
            self.set(APPLY_DELAY, delay);
        }
    }

    /// Replaces the previously declared parameters `was` with the current declaration. Overrides
    /// that a standby needs in its current state are kept.
    pub(crate) fn replace_declaration(&mut self, was: &Parameters, options: &PostgresOptions) {
        let now = options.declared.current().parameters;
        let is_override = |(key, value): &(&String, &String)| {
            matches!(self.requirement(key), ManagedValueRequirement::ForNow(_))
                && was.get(*key) != Some(value)
        };
        let needed: Parameters = self
            .map
            .iter()
            .filter(is_override)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        self.map.retain(|key, _| !was.contains_key(key) || is_managed(key));
        self.apply_base_settings(options);
        self.map.extend(needed);
        if !self.get(PRIMARY_CONNINFO).is_empty() {
            self.apply_streaming_settings(options);
        }
        self.newly_declared =
            now.into_iter().filter(|(key, it)| was.get(key) != Some(it)).map(|it| it.0).collect();
    }

    /// Applies the settings that every start needs, regardless of the instance's role.
    pub(crate) fn apply_base_settings(&mut self, options: &PostgresOptions) {
        self.reset_to_declared(DEFAULT_ISOLATION, options);
        self.configure_archiving(options);
        // Remove unsafe declared settings, which an earlier release wrote into this file.
        self.map.retain(|key, _| UnsafeSetting::find_overridden(key).is_none() || is_managed(key));
        let declared = options.declared.current().parameters;
        let all = declared.iter().chain(&options.settings);
        for (key, value) in all.filter(|(key, _)| UnsafeSetting::find_overridden(key).is_none()) {
            self.set(key, value);
        }
        self.choose_archiver(options);
        let fixed: [(&str, &str); 10] = [
            ("hot_standby", "on"),
            ("wal_log_hints", "on"),
            ("fsync", "on"),
            ("full_page_writes", "on"),
            ("wal_retrieve_retry_interval", "100ms"),
            ("wal_receiver_status_interval", "1s"),
            ("restart_after_crash", "off"),
            ("recovery_target_timeline", "latest"),
            ("listen_addresses", ""),
            ("unix_socket_directories", ""),
        ];
        for (key, value) in fixed {
            self.set(key, value);
        }
        self.apply_operator_preferences(options);
        if is_rule_disabled(Mutant::ClosedOnDisk) {
            self.set("listen_addresses", "*");
            self.set(
                "hba_file",
                options.data_dir.join(crate::postgres::names::ACTIVE_HBA_FILE).display(),
            );
        }
        // Earlier releases overrode this for all WAL receivers, which disconnected slow
        // subscribers.
        self.reset_to_declared("wal_sender_timeout", options);
        self.set("wal_level", if options.logical_wal { "logical" } else { "replica" });
        for key in ["max_wal_senders", "max_replication_slots"] {
            if !options.settings.contains_key(key) {
                self.set(key, options.max_senders);
            }
        }
        match &options.tls {
            Some(files) => {
                self.set("ssl", "on");
                self.set("ssl_cert_file", files.cert.display());
                self.set("ssl_key_file", files.key.display());
            }
            // Without Regent's TLS configuration, the values in `postgresql.conf` apply.
            None => ["ssl", "ssl_cert_file", "ssl_key_file"].into_iter().for_each(|key| {
                self.map.remove(key);
            }),
        }
        // Failovers and switchovers need to see what the server's processes are doing.
        self.set("track_activities", "on");
        match reserved_connections::connections_to_reserve(
            &options.data_dir,
            &options.declared.current().parameters,
        ) {
            Some(count) => self.set(reserved_connections::SETTING_NAME, count),
            None => drop(self.map.remove(reserved_connections::SETTING_NAME)),
        }
        self.set("port", options.port);
        self.set("wal_keep_size", format!("{}MB", options.wal_keep_mib));
        if !declared.contains_key(MAX_SLOT_WAL_KEEP_SIZE) {
            self.set(MAX_SLOT_WAL_KEEP_SIZE, format!("{}MB", options.slot_keep_mib));
        }
    }

    /// Configures streaming from `upstream`. Replay waits for queries as long as the operator's
    /// settings allow.
    pub(crate) fn set_upstream(&mut self, upstream: &Upstream, options: &PostgresOptions) {
        self.set(PRIMARY_CONNINFO, conninfo(upstream, options));
        self.set(
            PRIMARY_SLOT_NAME,
            upstream.slot.as_deref().map(crate::postgres::names::slot_name).unwrap_or_default(),
        );
        self.set(
            RESTORE_COMMAND,
            options
                .restore_command
                .as_deref()
                .map(restore_script::wrap_command)
                .unwrap_or_default(),
        );
        for key in DELAYS.into_iter().chain([HOT_STANDBY_FEEDBACK]) {
            self.reset_to_declared(key, options);
        }
        if let Some(outside) = options.external_source_at(&upstream.host, upstream.port) {
            self.set(PRIMARY_SLOT_NAME, outside.slot.unwrap_or_default());
        }
        self.apply_streaming_settings(options);
    }

    /// Applies the settings that a standby needs while it streams.
    fn apply_streaming_settings(&mut self, options: &PostgresOptions) {
        self.set(RECEIVER_TIMEOUT, "2s");
        // A standby must not affect an external primary, and feedback would hold back its vacuum.
        // See the external source selection rule (O1).
        if options.shared.source.lock().is_some() {
            return;
        }
        // A cascading standby uses a temporary slot on its upstream, which retains WAL only while
        // the stream lasts. Its slot on the primary is permanent.
        if self.get(PRIMARY_CONNINFO).contains(crate::orders::RELAYED_PREFIX) {
            self.set(TEMPORARY_SLOT, "on");
            self.map.remove("sync_replication_slots");
            return;
        }
        self.reset_to_declared(TEMPORARY_SLOT, options);
        if self.syncs_slots() {
            self.set("sync_replication_slots", "on");
        }
        if self.version >= STANDBY_LOGICAL_SLOTS_VERSION && self.get("wal_level") == "logical" {
            // Otherwise the primary could vacuum catalog rows that a copied logical slot still
            // needs for decoding.
            self.set(HOT_STANDBY_FEEDBACK, "on");
        }
    }

    /// Removes every source of WAL, and sets all replay delays to zero.
    pub(crate) fn clear_upstream(&mut self, options: &PostgresOptions) {
        for key in [PRIMARY_CONNINFO, PRIMARY_SLOT_NAME, RESTORE_COMMAND] {
            self.set(key, "");
        }
        self.map.remove("sync_replication_slots");
        // Restore the declared values, because a primary may subscribe to other servers and the
        // timeout would apply to those subscriptions too.
        for key in [RECEIVER_TIMEOUT, HOT_STANDBY_FEEDBACK] {
            self.reset_to_declared(key, options);
        }
        for key in DELAYS {
            self.set(key, 0);
        }
    }

    /// Returns true if standbys synchronize logical slots. PostgreSQL does that from version 17 on,
    /// for slots created with `failover`.
    fn syncs_slots(&self) -> bool {
        self.version >= SLOT_SYNC_VERSION && self.get("wal_level") == "logical"
    }

    /// Sets the synchronous standbys. Logical subscribers wait for them too, because they could
    /// otherwise receive changes that a new primary lacks.
    pub(crate) fn set_sync_standbys(&mut self, names: &SyncStandbyNames) {
        self.set(SYNC_NAMES_SETTING, names_text(names));
        self.set_synchronized_slots(names);
    }

    /// Sets `synchronized_standby_slots`, so that logical subscribers wait for the synchronous
    /// standbys. While commits are blocked the former list is kept, because an empty list would let
    /// subscribers overtake every standby, and early releases of PostgreSQL 17 reject a nonexistent
    /// slot name.
    pub(crate) fn set_synchronized_slots(&mut self, names: &SyncStandbyNames) {
        let members = match names {
            SyncStandbyNames::Any { members, .. } => members.as_slice(),
            SyncStandbyNames::Unprotected => &[],
            SyncStandbyNames::Blocked => return,
        };
        if self.syncs_slots() {
            let slots: Vec<_> = members.iter().map(|it| slot_name(it.instance())).collect();
            self.set(SYNCHRONIZED_STANDBY_SLOTS, slots.join(","));
        }
    }

    /// Configures synchronous replication for a standby: no stream can acknowledge a commit, and no
    /// slot from another primary is listed.
    pub(crate) fn reset_sync_standbys(&mut self) {
        self.set_synchronized_slots(&SyncStandbyNames::Unprotected);
        self.set_sync_standbys(&SyncStandbyNames::Blocked);
    }

    /// Writes and syncs the file, and ensures that no other file overrides it.
    pub(crate) fn store(&self) -> Result<(), DiskError> {
        durable::write_if_changed(&self.path(), &self.text()?, self.owner)?;
        self.enforce_precedence()
    }

    /// Like [`Self::store`], but without syncing, for use on a standby. Until [`sync`] is called, a
    /// power failure may leave the old file or an empty one. The server still starts as a standby
    /// in either case.
    pub(crate) fn store_unsynced(&self) -> Result<(), DiskError> {
        durable::write_unsynced(&self.path(), &self.text()?, self.owner)?;
        self.enforce_precedence()
    }

    /// Like [`Self::store`], but until [`sync`] is called, a power failure may leave the old file.
    pub(crate) fn store_atomically(&self) -> Result<(), DiskError> {
        durable::write_atomic(&self.path(), &self.text()?, self.owner)?;
        self.enforce_precedence()
    }

    fn path(&self) -> PathBuf {
        self.data_dir.join(REGENT_CONF_FILE)
    }

    fn enforce_precedence(&self) -> Result<(), DiskError> {
        match self.get(RESTORE_COMMAND) {
            "" => restore_script::deny_archive_access(&self.data_dir)?,
            _ => restore_script::install_script(&self.data_dir, self.owner)?,
        }
        self.ensure_included_last()?;
        self.strip_auto_conf()
    }

    fn text(&self) -> Result<String, DiskError> {
        let mut text = HEADER.to_owned();
        // Declared `include` directives come first, so that their files cannot
        // override Regent's settings.
        let (includes, others): (Vec<_>, Vec<_>) =
            self.map.iter().partition(|(key, _)| key.starts_with("include"));
        for (key, value) in includes.into_iter().chain(others) {
            if value.contains(['\n', '\r', '\0'])
                || !key.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c))
            {
                return Err(DiskError::Setting(format!(
                    "the setting {key:?} has an invalid name, or \
                    a line break or NUL in its value"
                )));
            }
            text += &format_setting(key, value);
        }
        Ok(text + &preload_list::managed_line(&self.data_dir, &self.map))
    }

    /// Makes the include of this file the last line of `postgresql.conf`, because the last value of
    /// a setting wins.
    fn ensure_included_last(&self) -> Result<(), DiskError> {
        let path = self.data_dir.join("postgresql.conf");
        let text = durable::read(&path)?.unwrap_or_default();
        let last = text.lines().rev().find(|l| !l.trim().is_empty() && !l.starts_with('#'));
        if last == Some(INCLUDE_LINE) {
            return Ok(());
        }
        let kept: Vec<_> = text.lines().filter(|line| *line != INCLUDE_LINE).collect();
        durable::write(&path, &format!("{}\n\n{INCLUDE_LINE}\n", kept.join("\n")), self.owner)
    }

    /// Decides what to do with a line of `postgresql.auto.conf`.
    fn auto_conf_action(&self, key: &str, value: &str) -> AutoConfAction {
        match self.requirement(key) {
            ManagedValueRequirement::Always(_)
                if key == SYNC_NAMES_SETTING
                    || required::ROLE_DEPENDENT_SETTINGS.contains(&key) =>
            {
                AutoConfAction::Dropped
            }
            _ if self.map.get(key).is_none_or(|ours| ours == value) => AutoConfAction::Stays,
            _ if self.newly_declared.contains(key) => AutoConfAction::Removed,
            ManagedValueRequirement::Always(_) => AutoConfAction::Removed,
            ManagedValueRequirement::ForNow(_) => AutoConfAction::Suspended,
            ManagedValueRequirement::None => AutoConfAction::Stays,
        }
    }

    fn auto_conf(&self) -> Result<String, DiskError> {
        Ok(durable::read(&self.data_dir.join(alter_system::AUTO_CONF_FILE))?.unwrap_or_default())
    }

    /// Returns true if `ALTER SYSTEM` has overridden a value that Regent needs. The synchronous
    /// replication settings are excluded, because the agent first reports such a change as
    /// tampering and then corrects it.
    pub(crate) fn is_overridden(&self) -> Result<bool, DiskError> {
        let all = crate::postgres::config::conf_files::parse_settings([self.auto_conf()?.as_str()]);
        let mut others = all
            .iter()
            .filter(|(key, _)| ![SYNC_NAMES_SETTING, SYNCHRONOUS_COMMIT].contains(&key.as_str()));
        Ok(others.any(|(key, value)| self.auto_conf_action(key, value) != AutoConfAction::Stays))
    }

    /// Returns true if the operator has set the list of preloaded libraries since this file was last
    /// stored.
    pub(super) fn is_library_list_outdated(&self) -> Result<bool, DiskError> {
        let read = |name| durable::read(&self.data_dir.join(name)).map(Option::unwrap_or_default);
        let list_in = |text: &str| {
            super::conf_files::parse_settings([text])
                .remove(preload_list::STARTUP_LIBRARIES_SETTING)
        };
        // An unreadable file is ignored here, because the configuration review reports it.
        let of_host = read("postgresql.conf").unwrap_or_default();
        let after_include = of_host.rsplit_once(INCLUDE_LINE).map_or("", |(_, rest)| rest);
        let altered = list_in(&self.auto_conf()?);
        let last_line = preload_list::managed_line(&self.data_dir, &self.map);
        Ok(list_in(after_include).is_some()
            || altered.is_some_and(|list| list != preload_list::with_regent_libraries(&list))
            || !read(REGENT_CONF_FILE)?.ends_with(&last_line))
    }

    fn strip_auto_conf(&self) -> Result<(), DiskError> {
        let was = self.auto_conf()?;
        let now = alter_system::rewritten(&was, |key, value| self.auto_conf_action(key, value));
        let now = preload_list::change_altered_list(&now, preload_list::with_regent_libraries);
        if now.lines().eq(was.lines()) {
            return Ok(());
        }
        let (before, after) =
            (alter_system::operator_values(&was), alter_system::operator_values(&now));
        for setting in before.keys().filter(|key| !after.contains_key(*key)) {
            tracing::warn!(
                setting,
                "a value set with ALTER SYSTEM overrides a setting that Regent manages; removing \
                 the value from postgresql.auto.conf"
            );
        }
        durable::write(&self.data_dir.join(alter_system::AUTO_CONF_FILE), &now, self.owner)
    }
}

/// Returns true if Regent sets this key according to the instance's role, regardless of the
/// declaration.
fn is_managed(key: &str) -> bool {
    UnsafeSetting::find_overridden(key)
        .is_some_and(|it| it.countermeasure == UnsafeSettingCountermeasure::Managed)
}

/// Syncs the managed file to disk after an unsynced write.
pub(crate) fn sync(data_dir: &Path) -> Result<(), DiskError> {
    durable::sync(&data_dir.join(REGENT_CONF_FILE))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::orders::ReplicationName;

    #[test]
    fn names_are_written_as_the_server_reads_them() {
        let members = ["a", "zone-1/b.2"]
            .iter()
            .map(|n| ReplicationName::parse(n).unwrap())
            .collect::<Vec<_>>();
        assert_eq!(
            names_text(&SyncStandbyNames::Any { k: 1, members }),
            "ANY 1 (\"a\",\"zone-1/b.2\")"
        );
        assert_eq!(names_text(&SyncStandbyNames::Unprotected), "");
        assert!(ReplicationName::parse("Regent_Nobody").is_err());
        assert!(ReplicationName::parse(&"x".repeat(64)).is_err());
        assert!(ReplicationName::parse("a\"b").is_err());
    }

    #[test]
    fn a_value_survives_writing_and_reading() {
        for value in ["", "it's", r"C:\x", "host='a\\'b'"] {
            assert_eq!(unquote(&quote(value)).unwrap(), value);
        }
    }
}

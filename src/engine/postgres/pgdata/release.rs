//! Turns a data directory managed by Regent into an ordinary one that an operator can start.
//!
//! Call this only when no server is running on it and no instance of the service can become primary
//! any more. The declared settings, listen addresses, access rules, upstream and password file are
//! preserved. The configuration files of an adopted server return to their original paths, because
//! Patroni or `pg_ctlcluster` will read and write them there.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use regent_core::spec::Parameters;
use regent_files::AtomicWrite;
use tokio::time::Instant;

use super::durable::{self, FileOwner};
use super::{originals, pg_control};
use crate::error::{DiskError, RebuildError};
use crate::postgres::auth::{hba_rules, pg_hba, rule_files};
use crate::postgres::config::alter_system::{self, AUTO_CONF_FILE, AutoConfAction};
use crate::postgres::config::conf_files::{self, ConfigFilePaths};
use crate::postgres::config::managed::{self, ManagedSettings};
use crate::postgres::config::secret_parameters::may_hold_secret;
use crate::postgres::config::{libraries, standby_minimums, trial_start, unmanaged};
use crate::postgres::names::{
    ACTIVE_HBA_FILE, ADOPTED_HBA_FILE, ARCHIVE_COMMAND_MARKER, INCLUDE_LINE, REGENT_CONF_FILE,
};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::replication::inherited_slots;

/// Regent's files, in the order of removal. The generation file is last, because it marks the
/// directory as managed.
const REGENT_FILES: [&str; 5] = [
    REGENT_CONF_FILE,
    ACTIVE_HBA_FILE,
    ADOPTED_HBA_FILE,
    standby_minimums::LAST_GOOD_FILE,
    "regent.generation",
];
/// Suffix of the copy that is kept of a file that was edited while Regent did not use it.
const EDITED_FILE_SUFFIX: &str = "before-release";

/// Where a released server's configuration is, and what the operator should know about it.
#[derive(Clone, Debug, Default)]
pub struct ReleasedConfig {
    /// The `postgresql.conf` that has the server's settings.
    pub config_file: PathBuf,
    /// The `pg_hba.conf` that has its access rules.
    pub hba_file: PathBuf,
    /// Sentences for the operator.
    pub notes: Vec<String>,
}

/// Moves the managed settings and access rules into the ordinary files, and removes Regent's files.
/// Safe to repeat after a failure.
pub(crate) async fn release(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<ReleasedConfig, RebuildError> {
    let (dir, owner) = (&options.data_dir, programs.owner);
    check_stopped(dir)?;
    let mut notes = Vec::new();
    let files = choose_locations(options, programs.version, &mut notes)?;
    let inside = dir.join("postgresql.conf");
    let text = durable::read(&inside)?.unwrap_or_default();
    // Each step is skipped if an earlier attempt has completed it.
    if text.lines().any(|line| line == INCLUDE_LINE) {
        // If PostgreSQL rejects the configured rules, the agent has been using the last valid ones.
        hba_rules::resolve_effective_rules(options, programs).await;
        write_access_rules(options, programs, &files, &mut notes)?;
        write_settings(options, owner, &files, &text, &mut notes)?;
    }
    if ManagedSettings::load(dir, owner)?.get("archive_command").ends_with(ARCHIVE_COMMAND_MARKER) {
        notes.push("[backup] no longer archives WAL, so set your own archive_command".to_owned());
    }
    notes.push("replication is asynchronous until synchronous_standby_names is set".to_owned());
    if originals::forwarded_to(&inside)?.is_none() {
        raise_minimums(options, programs, &inside).await?;
        if files.config != inside {
            move_config_out(options, owner, &files.config, &mut notes)?;
        }
    }
    notes.extend(rejection_note(options, programs).await?);
    remove_regent_files(options)?;
    Ok(ReleasedConfig { config_file: files.config, hba_file: files.hba, notes })
}

/// Puts back the files that the adoption changed, and removes Regent's files. This is right only if
/// Regent has never started an instance of the service, because the original replication settings
/// are then still valid. Safe to repeat after a failure.
pub(crate) async fn undo_adoption(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<ReleasedConfig, RebuildError> {
    let (dir, owner) = (&options.data_dir, programs.owner);
    check_stopped(dir)?;
    let files = originals::locations(options)?.unwrap_or_else(|| files_in(dir));
    let inside = dir.join("postgresql.conf");
    if let Some(text) = originals::saved(options, AUTO_CONF_FILE)? {
        durable::write_if_changed(&dir.join(AUTO_CONF_FILE), &text, owner)?;
    }
    if let Some(renamed) = originals::renamed_config(&files.config)
        && !files.config.exists()
    {
        durable::rename(&renamed, &files.config)?;
    } else if let Some(text) = originals::saved(options, "postgresql.conf")?
        && (files.config == inside || !files.config.exists())
    {
        durable::write_if_changed(&files.config, &text, owner)?;
    }
    if files.config != inside {
        durable::write(&inside, &originals::forwarding_config(&files.config), owner)?;
    }
    // The files may have lower limits than the server ran with, as they do until the first restart
    // after an earlier release.
    raise_minimums(options, programs, &files.config).await?;
    let note = "Regent never started this server, so it has its configuration from before the \
                adoption again";
    let mut notes = vec![note.to_owned()];
    notes.extend(rejection_note(options, programs).await?);
    remove_regent_files(options)?;
    Ok(ReleasedConfig { config_file: files.config, hba_file: files.hba, notes })
}

/// Returns PostgreSQL's reason for rejecting the configuration files, if it does.
pub(crate) async fn configuration_error(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<Option<String>, DiskError> {
    match trial_start::configured_value(programs, &options.data_dir, None, "port").await? {
        Err(why) => Ok(Some(why)),
        Ok(_) => libraries::startup_load_error(options, programs).await,
    }
}

/// Returns a warning for the operator if PostgreSQL rejects the files that were just written.
async fn rejection_note(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<Option<String>, DiskError> {
    let why = configuration_error(options, programs).await?;
    Ok(why.map(|why| format!("PostgreSQL will not start until you fix its configuration: {why}")))
}

fn check_stopped(dir: &Path) -> Result<(), RebuildError> {
    match pg_control::running_server(dir)? {
        Some(running) => Err(RebuildError::InUse { path: dir.to_owned(), pid: running.pid }),
        None => Ok(()),
    }
}

fn files_in(dir: &Path) -> ConfigFilePaths {
    let [config, hba, ident] =
        ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"].map(|name| dir.join(name));
    ConfigFilePaths { config, hba, ident }
}

/// Returns the paths for the configuration files: the original ones wherever they can still be
/// used, and otherwise those in the data directory.
fn choose_locations(
    options: &PostgresOptions,
    version: u32,
    notes: &mut Vec<String>,
) -> Result<ConfigFilePaths, DiskError> {
    let inside = files_in(&options.data_dir);
    let Some(original) = originals::locations(options)? else { return Ok(inside) };
    let mut choose = |original: PathBuf, inside: PathBuf| {
        let dir = durable::parent(&original);
        let why = if dir == options.data_dir {
            return original;
        } else if debian_version(dir).is_some_and(|it| it != version) {
            "belongs to another major version of PostgreSQL"
        } else if rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() {
            "does not exist or is not writable"
        } else {
            return original;
        };
        notes.push(format!(
            "{} was not restored, because its directory {why}; the server uses {} instead, so \
             tell the program that will manage it",
            original.display(),
            inside.display()
        ));
        inside
    };
    Ok(ConfigFilePaths {
        config: choose(original.config, inside.config),
        hba: choose(original.hba, inside.hba),
        ident: choose(original.ident, inside.ident),
    })
}

/// Returns the major version in a path such as `/etc/postgresql/15/main`. Debian's tools start the
/// programs of that version, which is wrong after a major upgrade.
fn debian_version(config_dir: &Path) -> Option<u32> {
    let version = config_dir.parent().filter(|it| durable::parent(it).ends_with("postgresql"))?;
    version.file_name()?.to_str()?.parse().ok()
}

/// Writes the access rules and user name maps that were in effect under Regent.
fn write_access_rules(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    files: &ConfigFilePaths,
    notes: &mut Vec<String>,
) -> Result<(), DiskError> {
    let rules = pg_hba::render_unmanaged(options);
    keep_if_edited(options, &files.hba, "pg_hba.conf", &rules, notes)?;
    durable::write(&files.hba, &rules, programs.owner)?;
    if let Some(maps) = durable::read(&options.data_dir.join("pg_ident.conf"))?
        && rule_files::read_with_includes_inlined(&files.ident, programs.version)?.as_ref()
            != Some(&maps)
        && durable::parent(&files.ident) != options.data_dir
    {
        keep_if_edited(options, &files.ident, "pg_ident.conf", &maps, notes)?;
        durable::write(&files.ident, &maps, programs.owner)?;
    }
    Ok(())
}

/// Replaces the include of the managed file in the data directory's `postgresql.conf`, whose
/// content is `text`, with the settings that the server still needs.
fn write_settings(
    options: &PostgresOptions,
    owner: FileOwner,
    files: &ConfigFilePaths,
    text: &str,
    notes: &mut Vec<String>,
) -> Result<(), DiskError> {
    let dir = &options.data_dir;
    let inside = files_in(dir);
    if let Some(text) = durable::read(&dir.join(AUTO_CONF_FILE))? {
        let resumed = alter_system::rewritten(&text, |_, _| AutoConfAction::Stays);
        durable::write_if_changed(&dir.join(AUTO_CONF_FILE), &resumed, owner)?;
    }
    let managed = ManagedSettings::load(dir, owner)?;
    let own = conf_files::read_settings_with_includes(&inside.config)?;
    let mut settings = unmanaged::final_settings(options, &managed, &own);
    settings.extend(location_settings(dir, files, &own));
    // The adoption has disabled this setting. Without that file, Debian's tools report a running
    // server as stopped.
    let disabled = text.lines().filter_map(|line| line.strip_prefix(conf_files::DISABLED_PREFIX));
    let pid_file = conf_files::parse_settings(disabled).remove_entry("external_pid_file");
    settings.extend(pid_file.filter(|_| files.config != inside.config));
    let again = unmanaged::settings_in_effect_again(&managed, &own, &settings);
    if !again.is_empty() {
        notes.push(format!(
            "Regent was overriding these settings of your own configuration files, which now take \
             effect again, so check their values: {}",
            again.join(", ")
        ));
    }
    durable::write(&inside.config, &unmanaged::with_final_settings(text, &settings), owner)
}

/// Returns the settings that tell PostgreSQL where its files are. A default path is left out unless
/// the host's files set another one, so that a copy of the data directory uses its own files.
fn location_settings(dir: &Path, files: &ConfigFilePaths, own: &Parameters) -> Parameters {
    let inside = files_in(dir);
    let is_moved = files.config != inside.config;
    let all = [
        ("data_directory", dir, false),
        ("hba_file", &files.hba, files.hba != inside.hba),
        ("ident_file", &files.ident, files.ident != inside.ident),
    ];
    let needed =
        all.into_iter().filter(|(key, _, differs)| is_moved || *differs || own.contains_key(*key));
    needed.map(|(key, path, _)| (key.to_owned(), path.display().to_string())).collect()
}

/// Appends to the file at `path` the minimum settings that a standby's WAL requires, because no
/// agent will raise them at startup any more. Does nothing if PostgreSQL rejects the configuration,
/// which [`rejection_note`] reports.
async fn raise_minimums(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    path: &Path,
) -> Result<(), DiskError> {
    let low = standby_minimums::check_configured_values(options, programs, None, Instant::now())
        .await?
        .unwrap_or_default();
    if low.is_empty() {
        return Ok(());
    }
    let mut text = durable::read(path)?.unwrap_or_default().trim_end().to_owned() + "\n";
    text.extend(low.iter().map(|it| managed::format_setting(it.setting, &it.required.to_string())));
    let mode = path.metadata().map_or(0o600, |it| it.permissions().mode() & 0o666);
    let how = AtomicWrite { mode, owner: programs.owner, ..AtomicWrite::PRIVATE };
    durable::write_with(how, path, &text)
}

/// Moves the data directory's `postgresql.conf` to `config`, and leaves a file that includes it.
fn move_config_out(
    options: &PostgresOptions,
    owner: FileOwner,
    config: &Path,
    notes: &mut Vec<String>,
) -> Result<(), DiskError> {
    let inside = options.data_dir.join("postgresql.conf");
    let text = durable::read(&inside)?.unwrap_or_default();
    let text = conf_files::with_absolute_includes(&text, &inside);
    let original = originals::saved(options, "postgresql.conf")?.unwrap_or_default();
    let renamed = originals::renamed_config(config);
    // Debian's `psql` reads this file as any user, so it keeps its permissions. However, a value
    // that was not in the file before may be a secret.
    let was = conf_files::parse_settings([original.as_str()]);
    let mut secrets = conf_files::parse_settings([text.as_str()]);
    secrets.retain(|key, value| was.get(key) != Some(&*value) && may_hold_secret(key, value));
    let permissions = renamed.as_deref().unwrap_or(config).metadata().map(|it| it.permissions());
    let mode = permissions.map_or(0o600, |it| it.mode() & 0o666);
    if !secrets.is_empty() && mode & 0o044 != 0 {
        notes.push(format!(
            "only its owner can read {} now, because these settings may contain secrets: {}",
            config.display(),
            Vec::from_iter(secrets.keys().map(String::as_str)).join(", ")
        ));
    }
    let mode = if secrets.is_empty() { mode } else { 0o600 };
    keep_if_edited(options, config, "postgresql.conf", &text, notes)?;
    durable::write_with(AtomicWrite { mode, owner, ..AtomicWrite::PRIVATE }, config, &text)?;
    durable::write(&inside, &originals::forwarding_config(config), owner)?;
    match renamed {
        Some(renamed) if durable::read(&renamed)? == Some(original) => durable::remove(&renamed),
        _ => Ok(()),
    }
}

/// Renames the file at `path`, which is about to get the text `new`, unless the adoption has saved
/// the same content under `name`. Regent did not read the file, so any change made since the
/// adoption was never in effect, but it should not be lost.
fn keep_if_edited(
    options: &PostgresOptions,
    path: &Path,
    name: &str,
    new: &str,
    notes: &mut Vec<String>,
) -> Result<(), DiskError> {
    let now = durable::read(path)?;
    let is_known = now.as_deref() == Some(new) || now == originals::saved(options, name)?;
    if now.is_none() || is_known || durable::parent(path) == options.data_dir {
        return Ok(());
    }
    let kept = path.with_added_extension(EDITED_FILE_SUFFIX);
    durable::rename(path, &kept)?;
    notes.push(format!(
        "{} was changed after the adoption, when PostgreSQL no longer read it; that version is now \
         {}",
        path.display(),
        kept.display()
    ));
    Ok(())
}

fn remove_regent_files(options: &PostgresOptions) -> Result<(), DiskError> {
    // A later adoption must not trust this record of the server's slots.
    inherited_slots::write_record(options, &inherited_slots::SlotRecord::new(), None)?;
    crate::postgres::wal::restore_script::FILES
        .into_iter()
        .chain(REGENT_FILES)
        .try_for_each(|name| durable::remove(&options.data_dir.join(name)))
}

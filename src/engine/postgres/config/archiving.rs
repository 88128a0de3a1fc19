//! Decides whether `[backup]` or the service's declaration controls WAL archiving, and explains the
//! result.
//!
//! A declared `archive_command` or `archive_library` takes precedence, because replacing it would
//! stop the archiving that a site relies on. A command that only reports success, such as
//! `/bin/true`, archives nowhere, so `[backup]` replaces it. `[backup]` always overrides the host's
//! own configuration files.

use regent_core::spec::Parameters;

use super::quantity::parse_quantity;
use crate::postgres::names::ARCHIVE_COMMAND_MARKER;
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};

pub(crate) const MODE: &str = "archive_mode";
pub(crate) const COMMAND: &str = "archive_command";
pub(crate) const LIBRARY: &str = "archive_library";
pub(crate) const TIMEOUT: &str = "archive_timeout";
/// The `archive_timeout` of `[backup]`. It bounds the data loss if all hosts are lost.
pub(crate) const TIMEOUT_S: u32 = 60;

/// True if `command` is one of the usual ways to turn `archive_mode` on without storing any WAL.
pub fn is_archive_placeholder(command: &str) -> bool {
    let command = command.split('#').next().unwrap_or_default().trim().trim_end_matches(';');
    if command.contains([';', '&', '|', '<', '>', '`', '$']) {
        return false;
    }
    match Vec::from_iter(command.split_whitespace())[..] {
        [] | ["cd", _] | ["exit", "0"] => true,
        [program, ..] => [":", "true", "/bin/true", "/usr/bin/true"].contains(&program),
    }
}

/// The declared parameters of an instance, as far as they concern archiving.
pub(crate) struct DeclaredArchiving(Parameters);

impl DeclaredArchiving {
    pub(crate) fn of(options: &PostgresOptions) -> Self {
        let mut declared = options.declared.current().parameters;
        declared.extend(options.settings.clone());
        Self(declared)
    }

    /// Returns the declared setting that archives WAL instead of `[backup]`, if there is one.
    pub(crate) fn archiver(&self) -> Option<&'static str> {
        let has_library = self.0.get(LIBRARY).is_some_and(|it| !it.is_empty());
        let has_command = self.0.get(COMMAND).is_some_and(|it| !is_archive_placeholder(it));
        has_library.then_some(LIBRARY).or(has_command.then_some(COMMAND))
    }

    pub(crate) fn is_turned_off(&self) -> bool {
        let is_off = |mode: &str| ["off", "false", "no", "0"].contains(&mode);
        self.0.get(MODE).is_some_and(|mode| is_off(&mode.to_ascii_lowercase()))
    }

    /// Returns each declared setting that weakens or replaces `[backup]`, as its name and a message
    /// with the remedy. No message contains a command, because a command may contain a secret.
    pub(crate) fn overrides_of_backup(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        if self.is_turned_off() {
            found.push((MODE.to_owned(), TURNED_OFF.to_owned()));
        }
        if let Some(name) = self.archiver() {
            let message = format!(
                "the declared {name} overrides [backup], so it must store WAL in the same \
                 repository; to archive with [backup], remove it from the declaration"
            );
            found.push((name.to_owned(), message));
        }
        let limit_us = f64::from(TIMEOUT_S) * 1e6;
        let is_longer = |value: &&String| {
            parse_quantity(value, "s").is_some_and(|us| us <= 0.0 || us > limit_us)
        };
        if let Some(value) = self.0.get(TIMEOUT).filter(is_longer) {
            let message = format!(
                "the declared {TIMEOUT} = '{value}' overrides the {TIMEOUT_S} s of [backup], so \
                 the archive can lag further behind; to archive at least once a minute, remove it \
                 from the declaration"
            );
            found.push((TIMEOUT.to_owned(), message));
        }
        found
    }
}

pub(crate) const TURNED_OFF: &str = "the declared archive_mode = off overrides [backup], so \
    PostgreSQL archives nothing: remove it from the declaration, and run `regent restart`";

/// Builds `archive_command`, which ignores failures for `.partial` files so that they cannot block
/// the archiver. Two promotions from the same segment produce different `.partial` files with one
/// name, and the backup program would reject the second forever. No restore needs the file, because
/// the new timeline's first segment has the same records.
pub(super) fn archive_command(archive: &BackupArchiveOptions, options: &PostgresOptions) -> String {
    let command = archive.command(options);
    format!(
        "{command} archive %p || case %f in *.partial) ;; *) exit $?;; esac{ARCHIVE_COMMAND_MARKER}"
    )
}

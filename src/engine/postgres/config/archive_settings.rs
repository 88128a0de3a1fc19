//! Writes the archive settings into Regent's managed file, with the precedence that
//! [`archiving`](super::archiving) defines.

use super::alter_system;
use super::archiving::{
    COMMAND, DeclaredArchiving, LIBRARY, MODE, TIMEOUT, TIMEOUT_S, archive_command,
    is_archive_placeholder,
};
use super::managed::ManagedSettings;
use crate::postgres::names::ARCHIVE_COMMAND_MARKER;
use crate::postgres::options::PostgresOptions;

impl ManagedSettings {
    /// Turns WAL archiving on or off with `[backup]`. Declared settings override these values.
    pub(super) fn configure_archiving(&mut self, options: &PostgresOptions) {
        if options.archive.is_some() {
            self.set(MODE, "on");
            self.set(TIMEOUT, TIMEOUT_S);
        } else if self.get(COMMAND).ends_with(ARCHIVE_COMMAND_MARKER) {
            [MODE, COMMAND, LIBRARY, TIMEOUT].into_iter().for_each(|key| self.unset(key));
        }
    }

    /// Chooses between the backup program and a declared archiver. PostgreSQL archives nothing if
    /// both a command and a library are set, so the unused one is cleared.
    pub(super) fn choose_archiver(&mut self, options: &PostgresOptions) {
        let Some(archive) = &options.archive else { return };
        match DeclaredArchiving::of(options).archiver() {
            Some(LIBRARY) => {
                let command = self.get(COMMAND);
                if command.ends_with(ARCHIVE_COMMAND_MARKER) || is_archive_placeholder(command) {
                    self.set(COMMAND, "");
                }
            }
            Some(_) => {}
            None => {
                self.set(COMMAND, archive_command(archive, options));
                // Set the library only if a file does, because PostgreSQL 14 and older lack it.
                let asked = alter_system::requested_settings(options).unwrap_or_default();
                match asked.contains_key(LIBRARY) {
                    true => self.set(LIBRARY, ""),
                    false => self.unset(LIBRARY),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::postgres::BackupArchiveOptions;

    const OWN: &str = "pgbackrest --stanza=orders archive-push %p";

    /// Returns the archive settings that a start writes, and the settings that get a notice.
    fn start_with_backup(of_host: &str, declared: &[(&str, &str)]) -> ([String; 4], Vec<String>) {
        let dir = std::env::temp_dir().join(format!("regent-archiving-{}", rand::random::<u64>()));
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("postgresql.conf"), of_host).unwrap();
        let mut options = PostgresOptions::new(&dir, 5432);
        options.declared.0.write().parameters =
            declared.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        options.archive =
            Some(BackupArchiveOptions { program: vec!["/hook".into()], service: "s".into() });
        let mut managed = ManagedSettings::empty(&dir, None);
        managed.apply_base_settings(&options);
        std::fs::remove_dir_all(dir).unwrap();
        let written = [MODE, COMMAND, LIBRARY, TIMEOUT].map(|key| {
            match managed.all().find(|(name, _)| *name == key) {
                Some((_, value)) if value.contains("/hook") => "[backup]".to_owned(),
                Some((_, value)) => value.to_owned(),
                None => "unset".to_owned(),
            }
        });
        let notices = DeclaredArchiving::of(&options).overrides_of_backup();
        (written, notices.into_iter().map(|(name, _)| name).collect())
    }

    #[test]
    fn backup_replaces_a_declared_command_only_if_that_archives_nowhere() {
        for command in ["/bin/true", "true", "cd .", ": # later", "exit 0;", "/bin/true %p", ""] {
            let (written, notices) = start_with_backup("", &[(COMMAND, command)]);
            assert_eq!(written, ["on", "[backup]", "unset", "60"], "{command}");
            assert!(notices.is_empty(), "{command}");
        }
        for command in [OWN, "true && cp %p /wal", "cd /srv; ./push %p", "truenas-push %p"] {
            let (written, notices) = start_with_backup("", &[(COMMAND, command)]);
            assert_eq!(written, ["on", command, "unset", "60"]);
            assert_eq!(notices, [COMMAND]);
        }
    }

    /// PostgreSQL's archiver refuses to run if both are set.
    #[test]
    fn a_library_and_a_command_are_never_both_in_effect() {
        let (written, notices) = start_with_backup("", &[(LIBRARY, "push"), (COMMAND, "true")]);
        assert_eq!(written, ["on", "", "push", "60"]);
        assert_eq!(notices, [LIBRARY]);
        let (written, _) = start_with_backup("archive_library = 'push'", &[]);
        assert_eq!(written, ["on", "[backup]", "", "60"]);
    }

    #[test]
    fn a_declared_mode_or_timeout_that_weakens_the_archive_gets_a_notice() {
        for (key, value, is_weaker) in [
            (MODE, "Off", true),
            (MODE, "always", false),
            (TIMEOUT, "1800s", true),
            (TIMEOUT, "0", true),
            (TIMEOUT, "1min", false),
        ] {
            let (_, notices) = start_with_backup("", &[(key, value)]);
            assert_eq!(notices.contains(&key.to_owned()), is_weaker, "{key} = {value}");
        }
    }
}

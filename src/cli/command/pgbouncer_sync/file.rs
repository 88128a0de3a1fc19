//! Generates and atomically replaces the file that contains PgBouncer's database entries.

use std::path::Path;

use regent_core::id::{Epoch, Revision, ServiceName};
use regent_core::route::pgbouncer;
use regent_files::{AtomicWrite, FlushScope};
use regent_rpc::pb::v1;

use crate::error::{CliError, CliResult};

/// Checks that the database names, the read suffix and the settings are safe to use in the
/// databases file and in admin console commands.
///
/// # Errors
/// Returns a usage error that identifies the invalid value.
pub fn validate_options(names: &[String], read_ending: Option<&str>, settings: &str) -> CliResult {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    let odd = |name: &&String| name.is_empty() || !name.chars().all(is_plain);
    if let Some(name) = names.iter().find(odd) {
        return Err(CliError::usage(format!(
            "{name:?} is not a valid database name for PgBouncer"
        ))
        .hint("use letters, digits, '_', '-' and '.'"));
    }
    if let Some(ending) = read_ending.filter(|ending| odd(&&(*ending).to_owned())) {
        return Err(CliError::usage(format!(
            "{ending:?} is not a valid suffix for a database name"
        ))
        .hint("use letters, digits, '_', '-' and '.'"));
    }
    if names.iter().any(|name| name == "pgbouncer") {
        return Err(CliError::usage(
            "the database name \"pgbouncer\" is reserved for PgBouncer's admin console",
        ));
    }
    if settings.contains(['\n', '\r']) {
        return Err(CliError::usage("--settings must not contain a line break"));
    }
    Ok(())
}

/// Returns the database entries that send clients to the primary at `address`.
pub fn primary_entries(
    service: &ServiceName,
    routes: &v1::Routes,
    names: &[String],
    address: &str,
    settings: &str,
) -> String {
    let epoch = routes.epoch.as_ref().map_or(Epoch::NONE, |epoch| Epoch {
        incarnation: epoch.incarnation,
        revision: Revision(epoch.revision),
    });
    pgbouncer::render_databases(service, epoch, names, address, settings)
}

/// Returns the database entries for read-only sessions. They point to the nearest standbys, or to
/// the primary if there are none.
pub fn read_only_entries(
    routes: &v1::Routes,
    names: &[String],
    ending: &str,
    settings: &str,
) -> String {
    let nearest = routes.reads.iter().find(|tier| !tier.endpoints.is_empty());
    let addresses: Vec<&str> = nearest
        .into_iter()
        .flat_map(|tier| &tier.endpoints)
        .map(|one| one.address.as_str())
        .collect();
    pgbouncer::render_read_databases(names, ending, &addresses, settings)
}

/// Atomically replaces the file's content with `text`, and returns true if the content changed.
///
/// # Errors
/// Returns the path and the cause if the file cannot be written.
pub fn replace(path: &Path, text: &str) -> Result<bool, String> {
    if std::fs::read_to_string(path).is_ok_and(|was| was == text) {
        return Ok(false);
    }
    let atomic = AtomicWrite { flush: FlushScope::Content, ..AtomicWrite::PUBLIC };
    atomic
        .replace(path, text.as_bytes())
        .map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_would_end_its_line_is_refused() {
        assert!(validate_options(&["app".into()], Some("_ro"), "pool_size=5").is_ok());
        assert!(validate_options(&["app".into()], Some(" = host=x"), "").is_err());
        assert!(validate_options(&["app".into()], Some(""), "").is_err());
        for bad in ["", "a b", "a;", "a\nb", "pgbouncer"] {
            assert!(validate_options(&[bad.into()], None, "").is_err(), "{bad:?}");
        }
        assert!(validate_options(&["app".into()], None, "a=1\nb = host=x").is_err());
    }

    #[test]
    fn it_is_written_once_for_each_text() {
        let path = std::env::temp_dir().join(format!("regent-databases-{}", std::process::id()));
        assert_eq!(replace(&path, "one"), Ok(true));
        assert_eq!(replace(&path, "one"), Ok(false));
        assert_eq!(replace(&path, "two"), Ok(true));
        assert_eq!(std::fs::read_to_string(&path).expect("it is there"), "two");
        std::fs::remove_file(&path).expect("it is there");
        assert!(replace(Path::new("/nowhere/at/all.ini"), "x").is_err());
    }
}

//! Writes the declared user name maps into `pg_ident.conf`. They follow the host's own lines, and
//! each ends with a marker comment so that it can be replaced later.

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

const DECLARED_MARKER: &str = " # declared in Regent";

/// Formats the declared maps as lines of `pg_ident.conf`.
pub(crate) fn format_lines(maps: &[String]) -> String {
    maps.iter().map(|line| format!("{line}{DECLARED_MARKER}\n")).collect()
}

/// Replaces the previously declared lines in `pg_ident.conf`. Returns true if the file changed.
pub(crate) fn write(
    options: &PostgresOptions,
    maps: &[String],
    owner: FileOwner,
) -> Result<bool, DiskError> {
    let path = options.data_dir.join("pg_ident.conf");
    // A data directory without Regent's configuration file has not been adopted, or is being
    // replaced.
    if !options.data_dir.join(crate::postgres::names::REGENT_CONF_FILE).is_file() {
        return Ok(false);
    }
    let was = durable::read(&path)?.unwrap_or_default();
    let (declared, own): (Vec<_>, Vec<_>) =
        was.lines().partition(|line| line.ends_with(DECLARED_MARKER));
    if declared.iter().map(|line| &line[..line.len() - DECLARED_MARKER.len()]).eq(maps) {
        return Ok(false);
    }
    let own: String = own.iter().map(|line| format!("{line}\n")).collect();
    durable::write(&path, &(own + &format_lines(maps)), owner)?;
    Ok(true)
}

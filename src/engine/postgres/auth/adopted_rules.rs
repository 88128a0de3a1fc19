//! Stores the `pg_hba.conf` rules that an adoption kept. They replace `client_hba`.
//!
//! The adoption cannot add them to the agent's configuration file, which belongs to root and is
//! readable by everyone, whereas rules can contain passwords. So they are a private file in the data
//! directory. Like the host's other files there, it survives a rewind, a clone, a restore and an
//! upgrade, and a new host receives it with its first clone.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest, Sha256};

use crate::error::DiskError;
use crate::postgres::names::ADOPTED_HBA_FILE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

const CHECKSUM_PREFIX: &str = "# Checksum of client_hba at the adoption: ";
/// The checksum only has to reveal an accidental change.
const CHECKSUM_BYTES: usize = 6;

pub(crate) fn path(options: &PostgresOptions) -> PathBuf {
    options.data_dir.join(ADOPTED_HBA_FILE)
}

fn checksum_line(options: &PostgresOptions) -> String {
    let digest = Sha256::digest(options.client_hba.join("\n"));
    format!("{CHECKSUM_PREFIX}{}", BASE64_STANDARD.encode(&digest[..CHECKSUM_BYTES]))
}

/// Returns the text of the file for `rules`, which were read from `source`.
pub(crate) fn format(options: &PostgresOptions, source: &Path, rules: &[String]) -> String {
    format!(
        "# The access rules for clients that Regent kept from {}.\n\
         # They replace postgres.client_hba in the agent's configuration file.\n\
         # To change them, edit this file on every host and restart the agent.\n\
         # To use client_hba instead, delete this file on every host and restart the agent.\n\
         {}\n{}\n",
        source.display().to_string().escape_debug(),
        checksum_line(options),
        rules.join("\n")
    )
}

/// Reads the file into `options`. Comments are kept, so that a message has the right line number.
pub(crate) fn load(options: &PostgresOptions) -> Result<(), DiskError> {
    let text = durable::read(&path(options))?;
    let lines = text.map(|text| text.lines().map(str::to_owned).collect());
    if options.adopted_hba.current() != lines {
        *options.adopted_hba.0.write() = lines;
        options.access.invalidate();
    }
    Ok(())
}

/// Returns a warning if an operator has changed `client_hba` although this file replaces it.
pub(crate) fn ignored_change_message(options: &PostgresOptions) -> Option<String> {
    let lines = options.adopted_hba.current()?;
    let recorded = lines.iter().find(|line| line.starts_with(CHECKSUM_PREFIX))?;
    let is_in_effect = options.declared.current().access.is_none();
    (is_in_effect && *recorded != checksum_line(options)).then(|| {
        format!(
            "the agent ignores the change of postgres.client_hba, because {} replaces that list: \
             undo the change and edit this file, or delete the file",
            path(options).display()
        )
    })
}

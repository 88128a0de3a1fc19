//! Reads `client.toml`, which stores the connection options so that they need not be repeated on
//! every command.
//!
//! ```toml
//! endpoints = ["db1:7400", "db2:7400", "db3:7400"]
//! cert = "/etc/regent/me.crt"
//! key = "/etc/regent/me.key"
//! ca = "/etc/regent/ca.crt"
//! trust_domain = "example.org"
//! ```
//!
//! Flags and environment variables override the file. Relative paths are resolved from the file's
//! directory.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::error::{CliError, CliResult, ErrorContext as _};
use regent_rpc::suggest;

/// The contents of `client.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfigFile {
    /// Addresses of the coordinators, as `host:port`.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// Path of the client's TLS certificate chain.
    pub cert: Option<PathBuf>,
    /// Path of the client's private key.
    pub key: Option<PathBuf>,
    /// Path of the CA certificates that verify the coordinators.
    pub ca: Option<PathBuf>,
    /// Domain name in the identities of the cluster's certificates.
    pub trust_domain: Option<String>,
}

const KNOWN_KEYS: [&str; 5] = ["endpoints", "cert", "key", "ca", "trust_domain"];

impl ClientConfigFile {
    /// Reads and parses the configuration file at `path`.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is not valid TOML, or has an unknown key. For an unknown
    /// key, the error suggests the closest valid one.
    pub fn read(path: &Path) -> CliResult<Self> {
        let what = || format!("cannot use {} as client configuration", path.display());
        let text = regent_rpc::text::read(path).or_usage(what)?;
        let table: toml::Table = text.parse().or_usage(what)?;
        for key in table.keys() {
            if !KNOWN_KEYS.contains(&key.as_str()) {
                let error = CliError::usage(what()).with_cause_text(format!("unknown key {key:?}"));
                return Err(match suggest::closest_known_word(key, KNOWN_KEYS) {
                    Some(near) => error.hint(format!("did you mean {near:?}?")),
                    None => error.hint(format!("known keys are {}", KNOWN_KEYS.join(", "))),
                });
            }
        }
        let mut file: Self = table.try_into().or_usage(what)?;
        let base = path.parent().unwrap_or(Path::new("."));
        for entry in [&mut file.cert, &mut file.key, &mut file.ca].into_iter().flatten() {
            // `join` keeps an absolute path as it is.
            *entry = base.join(&*entry);
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> CliResult<ClientConfigFile> {
        let dir = std::env::temp_dir().join(format!("regent-client-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a temporary directory");
        let path = dir.join("client.toml");
        std::fs::write(&path, text).expect("written");
        let result = ClientConfigFile::read(&path);
        std::fs::remove_dir_all(&dir).expect("removed");
        result
    }

    #[test]
    fn an_unknown_key_is_refused_with_the_nearest_one() {
        let error = read("unknown", "endponts = []").expect_err("unknown");
        assert_eq!(error.kind.exit_code(), 2);
        assert!(error.to_string().contains("did you mean \"endpoints\"?"), "{error}");
    }

    #[test]
    fn paths_are_relative_to_the_file_not_to_where_one_happens_to_be() {
        let file = read("paths", "cert = 'me.crt'\nkey = '/abs/me.key'").expect("good");
        assert!(file.cert.expect("given").is_absolute());
        assert_eq!(file.key, Some(PathBuf::from("/abs/me.key")));
    }
}

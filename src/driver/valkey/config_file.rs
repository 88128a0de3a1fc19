//! Reads the user's Valkey configuration file, and deals with the lines that a later option on the
//! command line cannot override.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::error::{Error, Result};
use crate::wire::DriverHelloRequest;

const NEEDED_COMMANDS: &str =
    "acl auth bgsave client config info ping psync publish replconf replicaof setrange wait";
/// Maximum nesting of `include` lines, which stops an include cycle.
const MAX_INCLUDE_DEPTH: usize = 8;
/// Name of the adapted copy in the run directory.
const ADAPTED_FILE: &str = "valkey.adapted.conf";

/// The lines of a configuration file, with each `include` replaced by the lines that it includes.
pub struct UserConfig {
    file: PathBuf,
    lines: Vec<Vec<u8>>,
}

fn unquoted(word: &str) -> &str {
    word.trim().trim_matches(['"', '\''])
}

/// Splits a line into the setting's name, in lower case, and the rest.
fn split_line(line: &[u8]) -> (String, String) {
    let line = String::from_utf8_lossy(line);
    let (name, rest) = line.trim().split_once(char::is_whitespace).unwrap_or_default();
    (unquoted(name).to_lowercase(), rest.to_owned())
}

impl UserConfig {
    /// Reads `file`, and rejects unsupported settings that the driver cannot override. For example,
    /// a server built without TLS rejects even `--tls-port 0`.
    pub fn read(file: &Path) -> Result<Self> {
        let mut config = Self { file: file.to_owned(), lines: Vec::new() };
        config.append(file, 0)?;
        Ok(config)
    }

    fn append(&mut self, file: &Path, depth: usize) -> Result {
        let bytes = fs::read(file).map_err(|error| Error::file("read", file, &error))?;
        for (number, line) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
            let (name, rest) = split_line(line);
            let first = unquoted(rest.split_whitespace().next().unwrap_or_default()).to_lowercase();
            let what = match name.as_str() {
                "tls-port" if first != "0" => "TLS",
                "tls-replication" if first != "no" => "TLS",
                "rdma-port" if first != "0" => "RDMA",
                "cluster-enabled" if first != "no" => "cluster mode",
                "rename-command" if NEEDED_COMMANDS.split(' ').any(|it| it == first) => {
                    "renaming this command"
                }
                "include" if depth == MAX_INCLUDE_DEPTH => "includes that are nested this deeply",
                "include" if !first.starts_with('/') || rest.contains(['*', '?', '[']) => {
                    "an include with a relative path or a wildcard"
                }
                "include" => {
                    self.append(Path::new(unquoted(&rest)), depth + 1)?;
                    continue;
                }
                _ => {
                    self.lines.push(line.to_vec());
                    continue;
                }
            };
            return Err(Error::other(format!(
                "{}:{number}: this driver does not support {what}",
                file.display()
            )));
        }
        Ok(())
    }

    pub fn sets(&self, setting: &str) -> bool {
        self.lines.iter().any(|line| split_line(line).0 == setting)
    }

    /// Returns the file that the server must load, which is normally the user's own.
    ///
    /// The server enters `dir` and opens `logfile` as soon as it reads those lines, and exits if it
    /// cannot. A distribution's file names directories that belong to the distribution's user, so
    /// any other user needs an adapted copy. The copy is private, because it may contain passwords.
    pub fn file_for_server(&self, hello: &DriverHelloRequest) -> Result<PathBuf> {
        let copy = hello.run_dir.join(ADAPTED_FILE);
        let (mut text, mut is_adapted) = (Vec::new(), false);
        for line in &self.lines {
            let replacement = replace_unusable_path(line, &hello.data_dir);
            is_adapted |= replacement.is_some();
            text.extend_from_slice(replacement.as_ref().map_or(&line[..], String::as_bytes));
            text.push(b'\n');
        }
        if !is_adapted {
            // Usually there is no earlier copy to remove.
            let _ = fs::remove_file(&copy);
            return Ok(self.file.clone());
        }
        let write = || -> io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(&hello.run_dir)?;
            file.write_all(&text)?;
            file.persist(&copy)?;
            Ok(())
        };
        write().map_err(|error| Error::file("write", &copy, &error))?;
        Ok(copy)
    }
}

/// Returns a replacement for a `dir` or `logfile` line whose path this user cannot use.
fn replace_unusable_path(line: &[u8], data_dir: &Path) -> Option<String> {
    let (name, rest) = split_line(line);
    let path = unquoted(&rest);
    // Leave relative paths and escape sequences to the server.
    if !path.starts_with('/') || path.contains('\\') {
        return None;
    }
    match name.as_str() {
        "dir" => {
            let can_enter = fs::metadata(format!("{path}/.")).is_ok();
            (!can_enter).then(|| format!("dir {:?}", data_dir.to_string_lossy()))
        }
        // The server's own standard output differs from the driver's.
        "logfile" if !path.starts_with("/dev/") && !path.starts_with("/proc/") => {
            let error = OpenOptions::new().append(true).create(true).open(path).err()?;
            eprintln!("cannot open the logfile {path}: {error}; the server will log to server.log");
            Some("logfile \"\"".to_owned())
        }
        _ => None,
    }
}

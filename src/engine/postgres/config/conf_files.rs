//! Locates and parses PostgreSQL configuration files that Regent did not write, for example to
//! report what an adoption replaces. This module neither validates nor writes any file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::error::DiskError;
use crate::postgres::pgdata::durable;

/// Settings that hold file locations. They would be wrong for a server that Regent starts, so they
/// are commented out in the copied configuration.
const FILE_LOCATION_SETTINGS: [&str; 4] =
    ["data_directory", "hba_file", "ident_file", "external_pid_file"];

/// Paths of `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigFilePaths {
    pub config: PathBuf,
    pub hba: PathBuf,
    pub ident: PathBuf,
}

/// Parses a line of `postgresql.conf` into key and value. Returns `None` for comments and blank
/// lines.
pub(crate) fn parse_setting(line: &str) -> Option<(String, String)> {
    let line = line.trim_start();
    let end = line.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '.'))?;
    let (key, rest) = line.split_at(end);
    if key.is_empty() {
        return None;
    }
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => unquoted(quoted),
        None => rest.split(['#', ' ', '\t']).next().unwrap_or_default().to_owned(),
    };
    Some((key.to_ascii_lowercase(), value))
}

/// Reads a quoted value up to its closing quote. A quote inside the value is doubled or preceded by
/// a backslash.
fn unquoted(text: &str) -> String {
    let mut value = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => value.extend(chars.next()),
            '\'' if chars.peek() == Some(&'\'') => value.extend(chars.next()),
            '\'' => break,
            c => value.push(c),
        }
    }
    value
}

/// Parses the settings in these texts. The last value of each key wins, and includes are not
/// followed.
pub(crate) fn parse_settings<'a>(
    texts: impl IntoIterator<Item = &'a str>,
) -> BTreeMap<String, String> {
    let lines = texts.into_iter().flat_map(str::lines);
    lines.filter_map(parse_setting).filter(|(key, _)| !key.starts_with("include")).collect()
}

/// Locates the configuration files from the last start's command line in `postmaster.opts`, and
/// from the configuration itself. They default to the data directory.
pub(crate) fn locate_files(
    data_dir: &Path,
    config: Option<&Path>,
) -> Result<ConfigFilePaths, DiskError> {
    let config = match config {
        Some(given) => given.to_owned(),
        None => {
            let opts = durable::read(&data_dir.join("postmaster.opts"))?.unwrap_or_default();
            let named = opts.split('"').find_map(|word| word.strip_prefix("config_file="));
            named.map_or_else(|| data_dir.join("postgresql.conf"), PathBuf::from)
        }
    };
    let text = durable::read(&config)?.unwrap_or_default();
    let settings = parse_settings([text.as_str()]);
    let at = |key: &str, name: &str| {
        let named = settings.get(key).filter(|path| !path.is_empty());
        named.map_or_else(|| data_dir.join(name), |path| data_dir.join(path))
    };
    let (hba, ident) = (at("hba_file", "pg_hba.conf"), at("ident_file", "pg_ident.conf"));
    Ok(ConfigFilePaths { config, hba, ident })
}

/// Rewrites a configuration for use inside the data directory: comments out the file locations, and
/// makes relative includes absolute.
pub(crate) fn rewrite_for_data_dir(text: &str, from: &Path) -> String {
    let base = durable::parent(from);
    let line = |line: &str| match parse_setting(line) {
        Some((key, _)) if FILE_LOCATION_SETTINGS.contains(&key.as_str()) => {
            format!("# before Regent: {line}")
        }
        Some((key, path)) if key.starts_with("include") && Path::new(&path).is_relative() => {
            format!(
                "{key} = {}",
                crate::postgres::config::quoting::quote(&base.join(path).display().to_string())
            )
        }
        _ => line.to_owned(),
    };
    text.lines().map(line).map(|line| line + "\n").collect()
}

/// Comments out the includes whose targets do not exist, and returns the new text and those lines.
/// Relative paths are resolved against `dir`.
pub(crate) fn without_missing_includes(text: &str, dir: &Path) -> (String, Vec<String>) {
    let mut absent = Vec::new();
    let mut kept = String::with_capacity(text.len());
    for line in text.lines() {
        let named = parse_setting(line)
            .filter(|(key, _)| matches!(key.as_str(), "include" | "include_dir"));
        if named.is_some_and(|(_, path)| !dir.join(path).exists()) {
            absent.push(line.to_owned());
            kept += "# not on this host: ";
        }
        kept += line;
        kept.push('\n');
    }
    (kept, absent)
}

/// Reads the settings of a file and of everything it includes, except Regent's own file. The last
/// value of each key wins.
pub(crate) fn read_settings_with_includes(
    file: &Path,
) -> Result<BTreeMap<String, String>, DiskError> {
    let mut found = BTreeMap::new();
    read_recursive(file, 0, &mut found)?;
    Ok(found)
}

/// PostgreSQL's limit on the nesting depth of included files.
const MAX_DEPTH: u32 = 10;

fn read_recursive(
    file: &Path,
    depth: u32,
    found: &mut BTreeMap<String, String>,
) -> Result<(), DiskError> {
    let text = durable::read(file)?.unwrap_or_default();
    for (key, value) in text.lines().filter_map(parse_setting) {
        let named = durable::parent(file).join(&value);
        match key.as_str() {
            _ if depth == MAX_DEPTH || value == crate::postgres::names::REGENT_CONF_FILE => {}
            "include" | "include_if_exists" => read_recursive(&named, depth + 1, found)?,
            "include_dir" => {
                let files = durable::list_dir(&named)?.into_iter();
                for name in files.filter(|it| it.ends_with(".conf") && !it.starts_with('.')) {
                    read_recursive(&named.join(name), depth + 1, found)?;
                }
            }
            _ => drop(found.insert(key, value)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_the_server_reads_them() {
        let text = "# port = 1\n port = 5433 # mine\nshared_buffers='16MB'\nsearch_path 'it''s'\n\
                    Port = 5434\ninclude_dir 'conf.d'\n\n";
        let found = parse_settings([text, "work_mem = 4MB\n"]);
        let expected = [
            ("port", "5434"),
            ("search_path", "it's"),
            ("shared_buffers", "16MB"),
            ("work_mem", "4MB"),
        ];
        let found: Vec<_> = found.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_configuration_from_elsewhere_goes_on_without_its_places() {
        let text = "data_directory = '/var/lib/x'\nwork_mem = 4MB\ninclude_dir = 'conf.d'\n\
                    include '/etc/y.conf'\n";
        let expected = "# before Regent: data_directory = '/var/lib/x'\nwork_mem = 4MB\n\
                        include_dir = '/etc/pg/conf.d'\ninclude '/etc/y.conf'\n";
        assert_eq!(rewrite_for_data_dir(text, Path::new("/etc/pg/postgresql.conf")), expected);
    }

    #[test]
    fn what_is_included_counts_and_what_is_absent_is_left_out() {
        let name = format!("regent-foreign-{}", rand::random::<u64>());
        let dir = std::env::temp_dir().join(name);
        std::fs::create_dir_all(dir.join("conf.d")).expect("a directory");
        let put = |name: &str, text: &str| std::fs::write(dir.join(name), text).expect("a file");
        put("postgresql.conf", "work_mem = 1MB\ninclude_dir 'conf.d'\nport = 1\ninclude 'gone'\n");
        put("conf.d/a.conf", "work_mem = 2MB\nport = 2\n");
        put("conf.d/b.conf.off", "work_mem = 3MB\n");
        let found = read_settings_with_includes(&dir.join("postgresql.conf"));
        let text = "include_dir 'conf.d'\ninclude 'gone'\n";
        let (kept, absent) = without_missing_includes(text, &dir);
        std::fs::remove_dir_all(&dir).expect("it is there");
        let found = found.expect("readable");
        assert_eq!((found["work_mem"].as_str(), found["port"].as_str()), ("2MB", "1"));
        assert_eq!(kept, "include_dir 'conf.d'\n# not on this host: include 'gone'\n");
        assert_eq!(absent, ["include 'gone'"]);
    }

    #[test]
    fn fuzzed_values_read_back_after_quoting() {
        regent_formats::fuzz::texts(&["search_path 'it''s \\' # c", " Port = 5433"], |text| {
            let _ = parse_settings([text]);
            let line = format!("key = {}", crate::postgres::config::quoting::quote(text));
            assert_eq!(parse_setting(&line), Some(("key".to_owned(), text.to_owned())));
        });
    }
}

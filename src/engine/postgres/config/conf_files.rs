//! Locates and parses PostgreSQL configuration files that Regent did not write, for example to
//! report what an adoption replaces. This module neither validates nor writes any file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::quoting::quote;
use crate::error::DiskError;
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::pgdata::durable;

/// Settings that hold file locations. They would be wrong for a server that Regent starts, so they
/// are commented out in the copied configuration.
const FILE_LOCATION_SETTINGS: [&str; 4] =
    ["data_directory", "hba_file", "ident_file", "external_pid_file"];

/// Precedes each line that an adoption has commented out.
pub(crate) const DISABLED_PREFIX: &str = "# before Regent: ";
/// The name that Patroni gives to the original `postgresql.conf`, which its own file then includes.
const PATRONI_BASE_FILE: &str = "postgresql.base.conf";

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
    let opts = durable::read(&data_dir.join("postmaster.opts"))?.unwrap_or_default();
    // Debian passes `-c config_file=PATH`, and Patroni passes `--config-file=PATH`.
    let passed = |key: &str| {
        let options = opts.split('"').filter_map(|word| word.split_once('='));
        let mut named =
            options.filter(|(it, _)| it.trim_start_matches('-').replace('-', "_") == key);
        named.next_back().map(|(_, path)| PathBuf::from(path))
    };
    let config = config.map(Path::to_owned).or_else(|| passed("config_file"));
    let config = config.unwrap_or_else(|| data_dir.join("postgresql.conf"));
    let mut settings = read_settings_with_includes(&config)?;
    settings.extend(read_settings_with_includes(&data_dir.join("postgresql.auto.conf"))?);
    // The defaults are in the directory given with `-D`, which may hold only the configuration.
    let beside = durable::parent(&config);
    let is_beside = opts.contains(&format!("\"-D\" \"{}\"", beside.display()));
    let default_dir = if is_beside { beside } else { data_dir };
    let at = |key: &str, name: &str| {
        let named = settings.get(key).filter(|path| !path.is_empty()).map(PathBuf::from);
        data_dir.join(passed(key).or(named).unwrap_or_else(|| default_dir.join(name)))
    };
    let (hba, ident) = (at("hba_file", "pg_hba.conf"), at("ident_file", "pg_ident.conf"));
    Ok(ConfigFilePaths { config, hba, ident })
}

/// A configuration that was rewritten for an adopted server.
#[derive(Debug, Default)]
pub(crate) struct RewrittenConfig {
    pub text: String,
    /// The included files whose settings were copied into the text.
    pub inlined: Vec<PathBuf>,
}

/// Rewrites the configuration in `file` for use inside the data directory. It comments out the file
/// locations and the settings for which `is_replaced` is true, and makes relative includes absolute.
///
/// Included files are never changed. Instead, the settings of a file are copied into the text if it
/// has a file location, or if it is Patroni's base file and has a replaced setting.
pub(crate) fn rewrite_for_data_dir(
    file: &Path,
    is_replaced: &dyn Fn(&str, &str) -> bool,
) -> Result<RewrittenConfig, DiskError> {
    let mut config = RewrittenConfig::default();
    rewrite_recursive(file, 0, is_replaced, &mut config)?;
    Ok(config)
}

fn rewrite_recursive(
    file: &Path,
    depth: u32,
    is_replaced: &dyn Fn(&str, &str) -> bool,
    into: &mut RewrittenConfig,
) -> Result<(), DiskError> {
    let is_location = |key: &str| FILE_LOCATION_SETTINGS.contains(&key);
    for line in durable::read(file)?.unwrap_or_default().lines() {
        let Some((key, value)) = parse_setting(line) else {
            if depth == 0 {
                into.text += &format!("{line}\n");
            }
            continue;
        };
        let named = durable::parent(file).join(&value);
        let included = included_files(&key, &named)?.filter(|_| value != REGENT_CONF_FILE);
        let Some(included) = included else {
            let is_disabled = is_location(&key) || is_replaced(&key, &value);
            into.text += &format!("{}{line}\n", if is_disabled { DISABLED_PREFIX } else { "" });
            continue;
        };
        let mut must_inline = false;
        for one in included.iter().filter(|_| depth < MAX_DEPTH) {
            let is_base = one.ends_with(PATRONI_BASE_FILE);
            must_inline |= read_settings_with_includes(one)?
                .iter()
                .any(|(key, value)| is_location(key) || is_base && is_replaced(key, value));
        }
        if !must_inline {
            into.text += &format!("{key} = {}\n", quote(&named.display().to_string()));
            continue;
        }
        into.text += &format!("{DISABLED_PREFIX}{line}\n");
        for one in included {
            rewrite_recursive(&one, depth + 1, is_replaced, into)?;
            into.text +=
                &format!("# End of the settings of {}\n", quote(&one.display().to_string()));
            into.inlined.push(one);
        }
    }
    Ok(())
}

/// Returns the files that the directive `key` includes from `named`, or `None` if `key` is a setting.
fn included_files(key: &str, named: &Path) -> Result<Option<Vec<PathBuf>>, DiskError> {
    Ok(match key {
        "include" | "include_if_exists" => Some(vec![named.to_owned()]),
        "include_dir" => {
            let mut names = durable::list_dir(named)?;
            names.retain(|it| it.ends_with(".conf") && !it.starts_with('.'));
            names.sort();
            Some(names.into_iter().map(|name| named.join(name)).collect())
        }
        _ => None,
    })
}

/// Makes the relative includes of the file `from` absolute, so that its text can move elsewhere.
pub(crate) fn with_absolute_includes(text: &str, from: &Path) -> String {
    let line = |line: &str| match parse_setting(line) {
        Some((key, path)) if key.starts_with("include") && Path::new(&path).is_relative() => {
            let path = durable::parent(from).join(path).display().to_string();
            format!("{key} = {}\n", crate::postgres::config::quoting::quote(&path))
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(line).collect()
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
        if depth == MAX_DEPTH || value == REGENT_CONF_FILE {
            continue;
        }
        match included_files(&key, &durable::parent(file).join(&value))? {
            Some(files) => files.iter().try_for_each(|it| read_recursive(it, depth + 1, found))?,
            None => drop(found.insert(key, value)),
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
    fn a_configuration_from_elsewhere_loses_its_file_locations_in_included_files_too() {
        let dir = std::env::temp_dir().join(format!("regent-moved-{}", rand::random::<u64>()));
        std::fs::create_dir_all(dir.join("conf.d")).expect("a directory");
        let put = |name: &str, text: &str| std::fs::write(dir.join(name), text).expect("a file");
        put("main.conf", "# Mine\ninclude 'postgresql.base.conf'\nport = 1\nwork_mem = 4MB\n");
        put(PATRONI_BASE_FILE, "# Help\nhba_file = '/x/hba'\njit = off\ninclude_dir 'conf.d'\n");
        put("conf.d/a.conf", "port = 2\n");
        let main = dir.join("main.conf");
        put("postmaster.opts", &format!("postgres \"--config-file={}\"\n", main.display()));
        let found = rewrite_for_data_dir(&main, &|key, _| key == "port");
        let files = locate_files(&dir, None);
        std::fs::remove_dir_all(&dir).expect("it is there");
        let (found, files) = (found.expect("readable"), files.expect("readable"));
        let expected = "# Mine\n# before Regent: include 'postgresql.base.conf'\n\
            # before Regent: hba_file = '/x/hba'\njit = off\ninclude_dir = 'DIR/conf.d'\n\
            # End of the settings of 'DIR/postgresql.base.conf'\n\
            # before Regent: port = 1\nwork_mem = 4MB\n";
        assert_eq!(found.text.replace(&dir.display().to_string(), "DIR"), expected);
        assert_eq!(found.inlined, [dir.join(PATRONI_BASE_FILE)]);
        assert_eq!((files.config, files.hba), (main, "/x/hba".into()));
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

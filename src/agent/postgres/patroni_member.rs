//! Finds the name under which a running Patroni is a member of its cluster.
//!
//! Patroni's replicas keep a replication slot with the primary's member name, which the primary's
//! database does not contain. The adoption needs the name to recognize that slot.

use std::path::{Path, PathBuf};

/// Returns the member name of the Patroni process `pid`, or `None` if its files cannot be read.
pub(super) fn name_of_process(pid: i32) -> Option<String> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let words = |file: &str| {
        let text = std::fs::read_to_string(process.join(file)).unwrap_or_default();
        Vec::from_iter(text.split_terminator('\0').map(str::to_owned))
    };
    let environment = words("environ");
    let variable = |prefix: &str| environment.iter().find_map(|it| it.strip_prefix(prefix));
    if let Some(name) = variable("PATRONI_NAME=") {
        return Some(name.to_owned());
    }
    let arguments = words("cmdline");
    let after_program = arguments.iter().skip_while(|it| !Path::new(it).ends_with("patroni"));
    let configured = match after_program.skip(1).find(|it| !it.starts_with('-')) {
        Some(path) => read_configuration(&process.join("cwd").join(path))?,
        None => vec![variable("PATRONI_CONFIGURATION=").unwrap_or_default().to_owned()],
    };
    // Patroni's default is the host name.
    let host =
        || Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned());
    configured.iter().rev().find_map(|text| name_in(text)).or_else(host)
}

/// Reads a configuration file, or the YAML files of a directory in the order of their names.
fn read_configuration(path: &Path) -> Option<Vec<String>> {
    let Ok(entries) = std::fs::read_dir(path) else {
        return Some(vec![std::fs::read_to_string(path).ok()?]);
    };
    let mut files = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
    files.retain(|file| file.extension().is_some_and(|it| it == "yml" || it == "yaml"));
    files.sort();
    files.iter().map(|file| std::fs::read_to_string(file).ok()).collect()
}

/// Returns the top-level key `name` of a YAML or JSON document. Only a plain or quoted value on the
/// same line is understood, which is enough, because an unrecognized slot is reported.
fn name_in(text: &str) -> Option<String> {
    if let Ok(document) = serde_json::from_str::<serde_json::Value>(text) {
        return Some(document.get("name")?.as_str()?.to_owned());
    }
    let value = text.lines().find_map(|line| line.strip_prefix("name:"))?;
    Some(value.split(" #").next()?.trim().trim_matches(['"', '\'']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_the_top_level_key_of_yaml_or_json() {
        let yaml = "tags:\n  name: other\nnamespace: /x\nname: 'pg-1.eu'  # this host\n";
        assert_eq!(name_in(yaml).as_deref(), Some("pg-1.eu"));
        assert_eq!(name_in(r#"{"tags": {"name": "x"}, "name": "a"}"#).as_deref(), Some("a"));
        assert_eq!(name_in("tags:\n  name: other\n"), None);
    }
}

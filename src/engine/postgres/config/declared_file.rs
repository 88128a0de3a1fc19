//! Reads and formats the file in which the agent saves the last declared settings that PostgreSQL
//! accepted.

use std::path::PathBuf;

use crate::error::DiskError;
use crate::orders::DeclaredSettings;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

pub(crate) const DECLARED_SETTINGS_FILE: &str = "declared";

pub(crate) const HEADER: &str =
    "# The declared settings that PostgreSQL took last. Written by Regent.";

impl DeclaredSettings {
    pub(crate) fn text(&self) -> String {
        let parameters = self.parameters.iter().map(|(key, value)| format!("set {key} {value}\n"));
        let rules = self.access.iter().flatten().map(|rule| format!("access {rule}\n"));
        let has_rules = if self.access.is_some() { "own access\n" } else { "" };
        format!(
            "{HEADER}\n{}{has_rules}{}",
            parameters.collect::<String>(),
            rules.collect::<String>()
        )
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        lines.next().filter(|line| *line == HEADER)?;
        let mut settings = Self::default();
        for line in lines {
            match line.split_once(' ')? {
                ("set", pair) => {
                    let (key, value) = pair.split_once(' ').unwrap_or((pair, ""));
                    settings.parameters.insert(key.to_owned(), value.to_owned());
                }
                ("own", "access") => settings.access = Some(Vec::new()),
                ("access", rule) => settings.access.as_mut()?.push(rule.to_owned()),
                _ => return None,
            }
        }
        Some(settings)
    }
}

pub(crate) fn declared_settings_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join(DECLARED_SETTINGS_FILE)
}

/// Loads the declared settings that an earlier run of the agent saved.
pub(crate) fn load(options: &PostgresOptions) -> Result<(), DiskError> {
    let kept = durable::read(&declared_settings_path(options))?
        .and_then(|text| DeclaredSettings::parse(&text));
    if let Some(kept) = kept {
        *options.declared.0.write() = kept;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use regent_core::spec::Parameters;

    use super::*;

    #[test]
    fn what_is_kept_reads_back() {
        let parameters =
            [("work_mem", "4MB"), ("search_path", ""), ("log_line_prefix", "%m [%p] ")];
        let parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let rules = vec!["host all all all scram-sha-256".to_owned()];
        for access in [None, Some(Vec::new()), Some(rules)] {
            let settings = DeclaredSettings {
                parameters: Parameters::clone(&parameters),
                access,
                ident: Vec::new(),
            };
            assert_eq!(DeclaredSettings::parse(&settings.text()), Some(settings));
        }
        assert_eq!(DeclaredSettings::parse("another release\n"), None);
    }

    #[test]
    fn formats_of_declared_settings_stay_readable() {
        let encode = |settings: &DeclaredSettings| settings.text().into_bytes();
        let decode = |bytes: &[u8]| {
            let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
            DeclaredSettings::parse(text).ok_or_else(|| "it is of another release".to_owned())
        };
        regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "declared", &encode, &decode)
            .check();
    }
}

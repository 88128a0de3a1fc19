//! Finds the paths in the configuration file of a coordinator or an agent.
//!
//! The file is read as plain TOML and is not validated, because a mistake in it may be the cause of
//! the incident.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::files;

/// The parsed configuration file of a coordinator or an agent.
pub struct ConfigFile<'a> {
    pub config: Value,
    /// The directory from which relative paths are resolved.
    pub base: &'a Path,
}

impl ConfigFile<'_> {
    /// Returns the paths at a dotted key. There are several if the key is in an array of tables.
    pub fn paths(&self, key: &str) -> Vec<PathBuf> {
        let mut values = vec![&self.config];
        for part in key.split('.') {
            let found = values.into_iter().filter_map(|table| table.get(part));
            let elements = found.flat_map(|value| match value {
                Value::Array(elements) => elements.as_slice(),
                _ => std::slice::from_ref(value),
            });
            values = elements.collect();
        }
        let texts = values.into_iter().filter_map(Value::as_str);
        texts.map(|text| regent_rpc::path::normalize(self.base, Path::new(text))).collect()
    }

    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.paths(key).pop()
    }

    /// Returns the file to which the agent sends the output of its server.
    pub fn server_log(&self) -> Option<PathBuf> {
        if self.config.get("program").is_some() {
            let directory = self.path("program.dir").unwrap_or_else(|| self.base.to_owned());
            return self.path("program.log").or_else(|| Some(directory.join("program.log")));
        }
        let driver = self.path("driver.data_dir");
        let driver = driver.map(|it| it.with_added_extension("run").join("server.log"));
        driver.or_else(|| Some(self.path("postgres.data_dir")?.with_extension("log")))
    }
}

pub fn read_config(path: &Path) -> Result<Value, String> {
    let name = path.display();
    let text = files::read_text(path).map_err(|error| format!("cannot read {name}: {error}"))?;
    text.parse::<Table>().map(Value::Table).map_err(|error| {
        // The parser's message is not used, because it quotes the line, which may have a secret.
        let offset = error.span().map_or(0, |span| span.start);
        let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        format!("line {line} of {name} is not valid TOML")
    })
}

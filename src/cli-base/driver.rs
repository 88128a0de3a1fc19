//! Parses the command line options that specify a driver, which is an adapter for a database other
//! than PostgreSQL.

use serde_json::Value;

/// Reads a driver's settings, which are a JSON object.
pub fn parse_settings(text: &str) -> Result<Value, serde_json::Error> {
    serde_json::from_str(text).map(Value::Object)
}

/// Splits a command at whitespace. Relative paths of existing files are made absolute, because
/// drivers run in another working directory.
pub fn split_command(command: &str) -> Vec<String> {
    let whole = |word: &str| {
        let file = std::path::absolute(word).ok().filter(|path| path.is_file());
        file.map_or_else(|| word.to_owned(), |path| path.display().to_string())
    };
    command.split_whitespace().map(whole).collect()
}

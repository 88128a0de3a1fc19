//! Reads single keys and values of Patroni's configuration, and writes them into TOML tables.

use toml::Table;

use super::yaml::PatroniSettings;

pub const PARAMETERS: &str = "postgresql.parameters.";
pub const RECOVERY_CONF: &str = "postgresql.recovery_conf.";

/// Returns the name of the PostgreSQL parameter that a Patroni key sets, if it sets one.
pub fn parameter_name(key: &str) -> Option<&str> {
    key.strip_prefix(PARAMETERS).or_else(|| key.strip_prefix(RECOVERY_CONF))
}

pub fn string_value<'k>(keys: &'k PatroniSettings, key: &str) -> Option<&'k str> {
    keys.get(key)?.as_str()
}

pub fn parse_bool(value: &str) -> Result<bool, String> {
    match value.to_lowercase().as_str() {
        "on" | "true" | "yes" | "1" | "quorum" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("use true or false".to_owned()),
    }
}

/// Parses an integer, or a size in bytes with a PostgreSQL unit such as `MB`.
pub fn parse_number(value: &str) -> Result<i64, String> {
    let digits = value.trim_end_matches(char::is_alphabetic);
    let power = ["B", "kB", "MB", "GB", "TB"].iter().position(|it| *it == &value[digits.len()..]);
    let factor = power.or((digits == value).then_some(0)).map(|power| 1_i64 << (10 * power));
    let both = digits.trim().replace('_', "").parse::<i64>().ok().zip(factor);
    both.and_then(|(count, factor)| count.checked_mul(factor))
        .ok_or("use a whole number".to_owned())
}

/// Splits a Patroni `listen` value into its hosts and its port, which defaults to `usual`.
pub fn parse_listen_address(value: &str, usual: u16) -> Result<(&str, u16), String> {
    match value.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((hosts, port)) => Ok((hosts, port.parse().map_err(|_| "use host:port")?)),
        None => Ok((value, usual)),
    }
}

pub fn set_at_path(table: &mut Table, path: &str, value: impl Into<toml::Value>) {
    match path.split_once('.') {
        None => drop(table.insert(path.to_owned(), value.into())),
        Some((key, rest)) => {
            if let toml::Value::Table(inner) = table.entry(key).or_insert(Table::new().into()) {
                set_at_path(inner, rest, value);
            }
        }
    }
}

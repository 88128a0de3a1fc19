//! Quotes values for a configuration file and for a connection string.

/// A value as `postgresql.conf` wants it.
pub(crate) fn quote(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''"))
}

/// A value as a connection string wants it.
pub(crate) fn conn_value(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

//! Generates multi-host connection strings, with which the client's driver asks each instance for
//! its role.
//!
//! A writing client requests a read-write session, which only the primary offers. The string
//! therefore stays valid across failovers, until the declared instances change.

use super::haproxy::BackendServer;

/// The connection timeout per instance. libpq treats any lower value as two seconds.
const CONNECT_TIMEOUT_S: u32 = 2;
/// How long JDBC and Npgsql cache the role of a host. With their default of ten seconds, they would
/// skip a new primary for that long.
const HOST_RECHECK_S: u32 = 1;

/// Whether a connection string is for writing or for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionIntent {
    /// Connects to the primary.
    Write,
    /// Connects to a standby, or to the primary if there is no standby (libpq 14 and later).
    Read,
}

/// The syntax of a connection string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionSyntax {
    /// `host=... port=...`, for libpq and drivers with the same keywords.
    Words,
    /// `postgresql://...`: libpq, pgx, asyncpg, node-postgres and others.
    Uri,
    /// The PostgreSQL driver of Java.
    Jdbc,
    /// The PostgreSQL driver of .NET.
    Npgsql,
}

/// The options of a connection string other than its hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionStringOptions<'a> {
    pub dialect: ConnectionSyntax,
    pub purpose: ConnectionIntent,
    /// The database name. If it is empty, the user must add one.
    pub database: &'a str,
    /// True if hosts are tried in random order. libpq supports this from version 16, and older
    /// versions reject the string.
    pub balance: bool,
}

/// Quotes or escapes `name` as the connection string's syntax requires.
fn quoted(name: &str, dialect: ConnectionSyntax) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let encoded =
        |byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    match dialect {
        _ if name.bytes().all(is_plain) => name.to_owned(),
        ConnectionSyntax::Words => format!("'{}'", name.replace('\\', r"\\").replace('\'', r"\'")),
        ConnectionSyntax::Uri | ConnectionSyntax::Jdbc => name.bytes().map(encoded).collect(),
        ConnectionSyntax::Npgsql => format!("\"{}\"", name.replace('"', "\"\"")),
    }
}

/// Returns a libpq keyword/value connection string. The user must add the database, the user name
/// and the TLS verification options.
pub fn render(servers: &[BackendServer], purpose: ConnectionIntent) -> String {
    render_as(
        servers,
        &ConnectionStringOptions {
            dialect: ConnectionSyntax::Words,
            purpose,
            database: "",
            balance: false,
        },
    )
}

/// Returns a connection string in the requested syntax. The user must add the user name and the TLS
/// verification options.
pub fn render_as(servers: &[BackendServer], plan: &ConnectionStringOptions<'_>) -> String {
    let addresses: Vec<&str> = servers.iter().map(|one| one.address.as_str()).collect();
    let (all, database) = (addresses.join(","), quoted(plan.database, plan.dialect));
    let is_write = plan.purpose == ConnectionIntent::Write;
    let attrs = if is_write { "read-write" } else { "prefer-standby" };
    match plan.dialect {
        ConnectionSyntax::Words => {
            let parts = addresses.iter().map(|one| one.rsplit_once(':').unwrap_or((one, "")));
            let (hosts, ports): (Vec<_>, Vec<_>) =
                parts.map(|(host, port)| (host.trim_matches(['[', ']']), port)).unzip();
            let (hosts, ports) = (hosts.join(","), ports.join(","));
            let balance = if plan.balance { " load_balance_hosts=random" } else { "" };
            let database =
                if database.is_empty() { String::new() } else { format!(" dbname={database}") };
            format!(
                "host={hosts} port={ports} target_session_attrs={attrs} \
                 connect_timeout={CONNECT_TIMEOUT_S}{balance}{database}"
            )
        }
        ConnectionSyntax::Uri => {
            let balance = if plan.balance { "&load_balance_hosts=random" } else { "" };
            format!(
                "postgresql://{all}/{database}?target_session_attrs={attrs}\
                 &connect_timeout={CONNECT_TIMEOUT_S}{balance}"
            )
        }
        ConnectionSyntax::Jdbc => {
            let target = if is_write { "primary" } else { "preferSecondary" };
            let balance = if plan.balance { "&loadBalanceHosts=true" } else { "" };
            format!(
                "jdbc:postgresql://{all}/{database}?targetServerType={target}\
                 &connectTimeout={CONNECT_TIMEOUT_S}&hostRecheckSeconds={HOST_RECHECK_S}\
                 &tcpKeepAlive=true{balance}"
            )
        }
        ConnectionSyntax::Npgsql => {
            let balance = if plan.balance { ";Load Balance Hosts=true" } else { "" };
            let database =
                if database.is_empty() { String::new() } else { format!(";Database={database}") };
            format!(
                "Host={all};Target Session Attributes={attrs};Timeout={CONNECT_TIMEOUT_S}\
                 ;Host Recheck Seconds={HOST_RECHECK_S}{balance}{database}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers() -> [BackendServer; 2] {
        [("pg1", "10.0.1.1:5432"), ("pg2", "[2001:db8::2]:5433")].map(|(name, address)| {
            BackendServer {
                name: name.parse().expect("a name"),
                address: address.into(),
                health: String::new(),
            }
        })
    }

    #[test]
    fn every_instance_is_named_and_asked_what_it_is() {
        assert_eq!(
            render(&servers(), ConnectionIntent::Write),
            "host=10.0.1.1,2001:db8::2 port=5432,5433 target_session_attrs=read-write \
             connect_timeout=2"
        );
        assert!(render(&servers(), ConnectionIntent::Read).contains("prefer-standby"));
    }

    #[test]
    fn each_driver_gets_its_own_words() {
        let text = |dialect, purpose| {
            let balance = purpose == ConnectionIntent::Read;
            render_as(
                &servers(),
                &ConnectionStringOptions { dialect, purpose, database: "app", balance },
            )
        };
        assert_eq!(
            text(ConnectionSyntax::Words, ConnectionIntent::Read),
            "host=10.0.1.1,2001:db8::2 port=5432,5433 target_session_attrs=prefer-standby \
             connect_timeout=2 load_balance_hosts=random dbname=app"
        );
        assert_eq!(
            text(ConnectionSyntax::Uri, ConnectionIntent::Write),
            "postgresql://10.0.1.1:5432,[2001:db8::2]:5433/app?target_session_attrs=read-write\
             &connect_timeout=2"
        );
        assert_eq!(
            text(ConnectionSyntax::Jdbc, ConnectionIntent::Read),
            "jdbc:postgresql://10.0.1.1:5432,[2001:db8::2]:5433/app?targetServerType=preferSecondary\
             &connectTimeout=2&hostRecheckSeconds=1&tcpKeepAlive=true&loadBalanceHosts=true"
        );
        assert_eq!(
            text(ConnectionSyntax::Npgsql, ConnectionIntent::Write),
            "Host=10.0.1.1:5432,[2001:db8::2]:5433;Target Session Attributes=read-write;Timeout=2;\
             Host Recheck Seconds=1;Database=app"
        );
    }

    #[test]
    fn the_name_of_a_database_stays_one_value() {
        for (dialect, expected) in [
            (ConnectionSyntax::Words, r#" dbname='a\'s "b";\\?'"#),
            (ConnectionSyntax::Uri, "/a%27s%20%22b%22%3B%5C%3F?"),
            (ConnectionSyntax::Jdbc, "/a%27s%20%22b%22%3B%5C%3F?"),
            (ConnectionSyntax::Npgsql, r#";Database="a's ""b"";\?""#),
        ] {
            let plan = ConnectionStringOptions {
                dialect,
                purpose: ConnectionIntent::Write,
                database: r#"a's "b";\?"#,
                balance: false,
            };
            let text = render_as(&servers(), &plan);
            assert!(text.contains(expected), "{text}");
        }
    }
}

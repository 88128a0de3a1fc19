//! Connection strings that name all instances. The driver asks each one for its role.
//!
//! A client that writes asks for a session that takes writes, which only the primary gives. So the
//! string needs no change for as long as the instances are the declared ones.

use super::haproxy::BackendServer;

/// Seconds for one instance; libpq takes less than two for two.
const CONNECT_TIMEOUT_S: u32 = 2;
/// Seconds for which JDBC and Npgsql remember the role of a host. With their default of ten, they pass over a
/// new primary for that long.
const HOST_RECHECK_S: u32 = 1;

/// What a session is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionIntent {
    /// The primary.
    Write,
    /// A standby, or the primary where there is none (libpq 14 and later).
    Read,
}

/// The language of a connection string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionSyntax {
    /// `host=... port=...`: libpq, and drivers that read the same words.
    Words,
    /// `postgresql://...`: libpq, pgx, asyncpg, node-postgres and others.
    Uri,
    /// The PostgreSQL driver of Java.
    Jdbc,
    /// The PostgreSQL driver of .NET.
    Npgsql,
}

/// What a string says beside the instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionStringOptions<'a> {
    /// Its language.
    pub dialect: ConnectionSyntax,
    /// What the sessions are for.
    pub purpose: ConnectionIntent,
    /// The database; empty: it must still be added.
    pub database: &'a str,
    /// Whether sessions go to the hosts in random order. libpq knows the setting from version 16 on, and an
    /// older one refuses the string.
    pub balance: bool,
}

/// A name as the driver reads it back.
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

/// The string of libpq. Database, user and how to verify the server must still be added.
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

/// The string of a driver. The user and how to verify the server must still be added.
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
        for (dialect, wanted) in [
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
            assert!(text.contains(wanted), "{text}");
        }
    }
}

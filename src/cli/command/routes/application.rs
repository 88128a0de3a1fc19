//! Generates the connection settings with which an application notices a dead primary quickly.
//!
//! The examples in `docs/examples/applications` read these settings unchanged. No setting limits
//! the duration of every statement, because that would break an application's migrations and
//! reports. Drivers that cannot detect a dead host through TCP get a separate timeout instead,
//! which the application applies to its short transactions.

use regent_core::route::haproxy::BackendServer;
use regent_core::route::libpq::{
    self, ConnectionIntent, ConnectionStringOptions, ConnectionSyntax,
};
use serde_json::{Value, json};

/// The idle time before a TCP keepalive probe, and the interval between probes. One second is the
/// shortest that Linux supports.
const KEEPALIVE_S: u64 = 1;
/// The shortest timeout for a whole login. psycopg treats a lower value as two seconds.
const MIN_CONNECT_TIMEOUT_S: u64 = 2;

/// A PostgreSQL driver for which the manual has an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplicationDriver {
    Psycopg,
    Hikari,
    Pgx,
    NodePostgres,
}

/// How long a client waits for a host that does not respond. It is a whole number of seconds,
/// because several drivers accept nothing finer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostTimeout {
    seconds: u64,
}

impl HostTimeout {
    /// Rounds up, so that a client does not give up on a host sooner than it was asked to.
    pub fn from_ms(ms: u64) -> Self {
        Self { seconds: ms.div_ceil(1_000).max(1) }
    }

    const fn ms(self) -> u64 {
        self.seconds * 1_000
    }

    fn connect_timeout_s(self) -> u64 {
        self.seconds.max(MIN_CONNECT_TIMEOUT_S)
    }

    /// The timeout for a step that takes a single round trip, and whose failure loses no work.
    const fn round_trip_ms(self) -> u64 {
        self.ms() / 4
    }
}

/// The settings, in the form that is easiest to load in the driver's language.
#[derive(Debug, PartialEq, Eq)]
pub enum ApplicationSettings {
    Text(String),
    Json(Value),
}

/// Returns the settings for connections to the primary. The user must add the login and TLS.
pub fn render(
    driver: ApplicationDriver,
    servers: &[BackendServer],
    database: &str,
    timeout: HostTimeout,
) -> ApplicationSettings {
    let connection_string = |dialect, timeout_key| {
        let purpose = ConnectionIntent::Write;
        let options = ConnectionStringOptions { dialect, purpose, database, balance: false };
        with_number(&libpq::render_as(servers, &options), timeout_key, timeout.connect_timeout_s())
    };
    let ms = timeout.ms();
    match driver {
        ApplicationDriver::Psycopg => ApplicationSettings::Text(format!(
            "{} tcp_user_timeout={ms} keepalives_idle={KEEPALIVE_S} \
             keepalives_interval={KEEPALIVE_S}",
            connection_string(ConnectionSyntax::Words, "connect_timeout=")
        )),
        ApplicationDriver::Hikari => {
            let url = connection_string(ConnectionSyntax::Jdbc, "connectTimeout=");
            // A cached role would make the driver skip a standby that has just been promoted.
            let url = with_number(&url, "hostRecheckSeconds=", 0);
            ApplicationSettings::Text(hikari_properties(&url, servers, timeout))
        }
        ApplicationDriver::Pgx => ApplicationSettings::Json(json!({
            "url": connection_string(ConnectionSyntax::Uri, "connect_timeout="),
            "dialTimeoutMs": timeout.round_trip_ms(),
            "tcpUserTimeoutMs": ms,
            "keepAliveMs": KEEPALIVE_S * 1_000,
        })),
        ApplicationDriver::NodePostgres => {
            let mut pool = json!({
                "connectionTimeoutMillis": ms,
                "keepAlive": true,
                "keepAliveInitialDelayMillis": ms,
            });
            if !database.is_empty() {
                pool["database"] = database.into();
            }
            ApplicationSettings::Json(json!({
                "hosts": servers.iter().map(host_and_port).collect::<Vec<_>>(),
                "pool": pool,
                "shortStatementTimeoutMs": ms,
            }))
        }
    }
}

fn hikari_properties(url: &str, servers: &[BackendServer], timeout: HostTimeout) -> String {
    // `loginTimeout` covers the whole list of hosts, and then the login on the last one.
    let login_s = timeout.seconds * (servers.len() as u64 + 1);
    let (login_ms, round_trip_ms, ms) = (login_s * 1_000, timeout.round_trip_ms(), timeout.ms());
    format!(
        "jdbcUrl={url}\n\
         connectionTimeout={login_ms}\n\
         validationTimeout={round_trip_ms}\n\
         dataSource.loginTimeout={login_s}\n\
         # The driver ignores these two keys. Payments.java in Regent's manual applies them.\n\
         dataSource.dialTimeoutMs={round_trip_ms}\n\
         dataSource.shortStatementTimeoutMs={ms}"
    )
}

/// Replaces the number after the first occurrence of `key`. A database name cannot be mistaken for
/// the key, because the name is either percent-encoded or comes last.
fn with_number(connection_string: &str, key: &str, number: u64) -> String {
    let (before, after) =
        connection_string.split_once(key).expect("the connection string always has this key");
    let rest = after.trim_start_matches(|letter: char| letter.is_ascii_digit());
    format!("{before}{key}{number}{rest}")
}

fn host_and_port(server: &BackendServer) -> Value {
    let (host, port) = server.address.rsplit_once(':').unwrap_or((&server.address, ""));
    json!({ "host": host.trim_matches(['[', ']']), "port": port.parse::<u16>().ok() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(driver: ApplicationDriver, database: &str, ms: u64) -> ApplicationSettings {
        let servers =
            [("pg1", "10.0.1.1:5432"), ("pg2", "[2001:db8::2]:5433")].map(|(name, address)| {
                BackendServer {
                    name: name.parse().expect("a valid name"),
                    address: address.into(),
                    health: String::new(),
                }
            });
        render(driver, &servers, database, HostTimeout::from_ms(ms))
    }

    #[test]
    fn the_default_detection_time_gives_psycopg_a_tcp_timeout_of_one_second() {
        let expected = "host=10.0.1.1,2001:db8::2 port=5432,5433 target_session_attrs=read-write \
            connect_timeout=2 dbname=app tcp_user_timeout=1000 keepalives_idle=1 \
            keepalives_interval=1";
        assert_eq!(
            settings(ApplicationDriver::Psycopg, "app", 600),
            ApplicationSettings::Text(expected.to_owned())
        );
    }

    #[test]
    fn a_longer_detection_time_raises_every_timeout_of_hikari() {
        let ApplicationSettings::Text(text) = settings(ApplicationDriver::Hikari, "app", 5_500)
        else {
            panic!("HikariCP reads a properties file");
        };
        assert_eq!(
            text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
            [
                "jdbcUrl=jdbc:postgresql://10.0.1.1:5432,[2001:db8::2]:5433/app\
                 ?targetServerType=primary&connectTimeout=6&hostRecheckSeconds=0&tcpKeepAlive=true",
                "connectionTimeout=18000",
                "validationTimeout=1500",
                "dataSource.loginTimeout=18",
                "dataSource.dialTimeoutMs=1500",
                "dataSource.shortStatementTimeoutMs=6000",
            ]
        );
    }

    #[test]
    fn a_database_name_that_resembles_a_timeout_is_not_changed() {
        let name = "connect_timeout=9";
        let ApplicationSettings::Json(pgx) = settings(ApplicationDriver::Pgx, name, 6_000) else {
            panic!("the example for pgx reads JSON");
        };
        assert_eq!(
            pgx["url"],
            "postgresql://10.0.1.1:5432,[2001:db8::2]:5433/connect_timeout%3D9\
             ?target_session_attrs=read-write&connect_timeout=6"
        );
        let ApplicationSettings::Text(text) = settings(ApplicationDriver::Psycopg, name, 6_000)
        else {
            panic!("psycopg reads a connection string");
        };
        assert!(text.contains(" connect_timeout=6 dbname='connect_timeout=9' "), "{text}");
    }

    #[test]
    fn node_postgres_gets_separate_hosts_and_no_database_unless_one_is_given() {
        let expected = json!({
            "hosts": [{ "host": "10.0.1.1", "port": 5432 }, { "host": "2001:db8::2", "port": 5433 }],
            "pool": {
                "connectionTimeoutMillis": 1000,
                "keepAlive": true,
                "keepAliveInitialDelayMillis": 1000,
            },
            "shortStatementTimeoutMs": 1000,
        });
        assert_eq!(
            settings(ApplicationDriver::NodePostgres, "", 600),
            ApplicationSettings::Json(expected)
        );
    }
}

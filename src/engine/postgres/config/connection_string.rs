//! Builds the libpq connection strings with which a standby connects to its upstream.

use super::quoting::conn_value;
use crate::orders::Upstream;
use crate::postgres::auth::ssl::{self, PostgresTlsFiles};
use crate::postgres::names::REPLICATION_ROLE;
use crate::postgres::options::PostgresOptions;

/// Builds `primary_conninfo` for streaming from `upstream`. The password comes from the passfile.
/// `wal_sender_timeout` is set per connection, so the upstream notices a dead standby within two
/// seconds while other WAL receivers keep the operator's timeout. From PostgreSQL 17 on, `dbname`
/// is used to synchronize logical slots.
pub(crate) fn conninfo(upstream: &Upstream, options: &PostgresOptions) -> String {
    let (user, tls) = replication_login(options, &upstream.host, upstream.port);
    let outside = options.external_source_at(&upstream.host, upstream.port);
    format!(
        "host={} port={} user={} dbname=postgres application_name={} passfile={} \
         connect_timeout=2 keepalives_idle=2 keepalives_interval=1 keepalives_count=2 \
         tcp_user_timeout=2000 options='-c wal_sender_timeout=2000'{}{}",
        conn_value(&upstream.host),
        upstream.port,
        user,
        conn_value(outside.as_ref().map_or(upstream.me.as_str(), |it| &it.stream)),
        conn_value(&options.passfile.to_string_lossy()),
        tls,
        hostaddr_params(&upstream.host),
    )
}

/// Returns the replication user and the TLS parameters for a connection string to this server.
pub(crate) fn replication_login(
    options: &PostgresOptions,
    host: &str,
    port: u16,
) -> (String, String) {
    match options.external_source_at(host, port) {
        Some(it) => (
            conn_value(&it.user),
            it.ca.as_deref().map(ssl::verify_full_params).unwrap_or_default(),
        ),
        None => (
            REPLICATION_ROLE.to_owned(),
            options.tls.as_ref().map(PostgresTlsFiles::conninfo_params).unwrap_or_default(),
        ),
    }
}

/// Returns connection parameters that make libpq use the last known addresses of `host` while still
/// verifying that name. They must come last in the connection string. This avoids DNS, because a
/// WAL receiver that waits for DNS cannot even be terminated.
pub(crate) fn hostaddr_params(host: &str) -> String {
    let known: Vec<_> =
        regent_names::cached_addresses(host).iter().map(ToString::to_string).collect();
    if known.is_empty() {
        return String::new();
    }
    let hosts = vec![host; known.len()].join(",");
    format!(" host={} hostaddr={}", conn_value(&hosts), known.join(","))
}

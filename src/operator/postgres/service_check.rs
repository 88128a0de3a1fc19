//! Checks a service from a client's point of view: whether the credentials in the `-app` Secret can
//! log in through the `-rw` Service. The result also holds what the operator needs from the
//! agent's metrics page.

use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::manifests::POSTGRES_PORT;
use crate::object::{secret_text, string_at};
use crate::scrape;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq)]
pub enum LoginResult {
    Works,
    /// The login failed for a reason that would also affect the application.
    Fails(String),
    /// The operator could not test the login, for example because a network policy or a
    /// `pg_hba.conf` rule blocks it. The application may still be able to log in.
    Untried(String),
}

#[derive(Clone, Debug, Default)]
pub struct ServiceCheck {
    /// Result of the test login, or `None` if `-rw` does not route to a primary that accepts
    /// writes.
    pub login: Option<LoginResult>,
    pub major_version: Option<u32>,
    /// Id of the catalog file (the declared roles and databases) that the agent has applied, if it
    /// reports one.
    pub catalog_id: Option<String>,
    pub removed_privileges: Vec<PrivilegeRemoval>,
}

const REMOVALS_METRIC: &str = "regent_instance_privilege_removed_timestamp_seconds";

/// A privilege that the agent of `instance` has removed from a role.
#[derive(Clone, Debug, PartialEq)]
pub struct PrivilegeRemoval {
    pub instance: String,
    pub role: String,
    pub privilege: String,
    pub at_s: u64,
}

/// Returns the removals in the metrics page of the agent of `instance`.
pub fn parse_removals(instance: &str, page: &str) -> Vec<PrivilegeRemoval> {
    let removal = |(labels, at_s): (Vec<String>, f64)| {
        let [role, privilege] = labels.try_into().ok()?;
        Some(PrivilegeRemoval { instance: instance.to_owned(), role, privilege, at_s: at_s as u64 })
    };
    scrape::series(page, REMOVALS_METRIC).into_iter().filter_map(removal).collect()
}

/// The cached result of the last check of a service. It is discarded when one of its inputs
/// changes.
pub struct CachedServiceCheck {
    pub inputs_digest: String,
    pub result: ServiceCheck,
    pub poll_interval: Duration,
    pub next_poll_at: Instant,
}

fn classify_login_error(error: &tokio_postgres::Error) -> LoginResult {
    let Some(db_error) = error.as_db_error() else {
        return LoginResult::Untried(error.to_string());
    };
    // A `pg_hba.conf` rejection has the same SQLSTATE as a role without `LOGIN`, so the
    // reporting routine distinguishes them.
    let is_of_rule = *db_error.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION
        && db_error.routine() != Some("InitializeSessionUserId");
    let why = db_error.message().to_owned();
    if is_of_rule { LoginResult::Untried(why) } else { LoginResult::Fails(why) }
}

async fn log_in(secret: &Value, ip: &str) -> LoginResult {
    let tls = secret_text(secret, "ca.crt").and_then(|it| regent_rpc::tls::client_trusting(&it));
    let (Some(tls), Ok(ip)) = (tls.map(MakeRustlsConnect::new), ip.parse()) else {
        return LoginResult::Untried("the Secret or the Service is not ready yet".to_owned());
    };
    let [host, user, password, database] = ["host", "username", "password", "dbname"]
        .map(|key| secret_text(secret, key).unwrap_or_default());
    let mut config = Config::new();
    config.host(host).hostaddr(ip).port(POSTGRES_PORT).ssl_mode(SslMode::Require);
    config.user(user).password(password).dbname(database).application_name("regent-operator");
    let ask = async {
        let (client, connection) = config.connect(tls).await?;
        // Dropping the client makes the connection close cleanly.
        let query = async move { client.simple_query("SHOW transaction_read_only").await };
        tokio::join!(query, connection).0
    };
    let writes = |it: &_| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("off"));
    match tokio::time::timeout(LOGIN_TIMEOUT, ask).await {
        Ok(Ok(rows)) if rows.iter().any(writes) => LoginResult::Works,
        Ok(Ok(_)) => LoginResult::Fails("the session is read-only".to_owned()),
        Ok(Err(error)) => classify_login_error(&error),
        Err(_) => LoginResult::Untried(format!("port {POSTGRES_PORT} does not answer")),
    }
}

/// Tests a login through the Service. If that is inconclusive, retries at the pod's own address, to
/// distinguish a broken Service from a network policy that blocks the operator.
pub async fn test_service_login(secret: &Value, service_ip: &str, pod: &Value) -> LoginResult {
    let why = match log_in(secret, service_ip).await {
        LoginResult::Untried(why) => why,
        known => return known,
    };
    match log_in(secret, string_at(pod, "/status/podIP")).await {
        LoginResult::Works => LoginResult::Fails(format!(
            "the primary answers directly, but not through the Service: {why}"
        )),
        other => other,
    }
}

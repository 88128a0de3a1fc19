//! What only a look from outside shows: whether the published Secret logs in through `-rw`, and what the
//! agent's page says about the catalog and the version.

use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::manifests::PORT;
use crate::object::{secret_text, text};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq)]
pub enum LoginResult {
    Works,
    /// The application would fail too.
    Fails(String),
    /// A network policy or an access rule keeps the operator out. That says nothing about the application.
    Untried(String),
}

#[derive(Clone, Debug, Default)]
pub struct ServiceCheck {
    /// `None`: no primary takes writes behind `-rw`.
    pub login: Option<LoginResult>,
    pub major_version: Option<u32>,
    /// The id of the catalog that is in force.
    pub catalog_id: Option<String>,
}

/// The last look. It is void when one of its inputs changes.
pub struct CachedCheck {
    pub inputs_digest: String,
    pub result: ServiceCheck,
    pub poll_interval: Duration,
    pub next_poll_at: Instant,
}

fn classify_login_error(error: &tokio_postgres::Error) -> LoginResult {
    let Some(db_error) = error.as_db_error() else {
        return LoginResult::Untried(error.to_string());
    };
    // A rule for the operator's address has the same code as a role that may not log in.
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
    config.host(host).hostaddr(ip).port(PORT).ssl_mode(SslMode::Require);
    config.user(user).password(password).dbname(database).application_name("regent-operator");
    let ask = async {
        let (client, connection) = config.connect(tls).await?;
        // The connection says goodbye when the client is dropped.
        let query = async move { client.simple_query("SHOW transaction_read_only").await };
        tokio::join!(query, connection).0
    };
    let writes = |it: &_| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("off"));
    match tokio::time::timeout(LOGIN_TIMEOUT, ask).await {
        Ok(Ok(rows)) if rows.iter().any(writes) => LoginResult::Works,
        Ok(Ok(_)) => LoginResult::Fails("the session is read-only".to_owned()),
        Ok(Err(error)) => classify_login_error(&error),
        Err(_) => LoginResult::Untried(format!("port {PORT} does not answer")),
    }
}

/// The pod's own address tells a dead Service from a network policy.
pub async fn test_service_login(secret: &Value, service_ip: &str, pod: &Value) -> LoginResult {
    let why = match log_in(secret, service_ip).await {
        LoginResult::Untried(why) => why,
        known => return known,
    };
    match log_in(secret, text(pod, "/status/podIP")).await {
        LoginResult::Works => LoginResult::Fails(format!(
            "the primary answers directly, but not through the Service: {why}"
        )),
        other => other,
    }
}

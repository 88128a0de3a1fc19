//! What only a look from outside shows: whether the published Secret logs in through `-rw`, and what the
//! agent's page says about the catalog and the version.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::facts::{Nodes, named};
use super::manifests::PORT;
use super::reconcile::Pass;
use super::status::Report;
use crate::error::Result;
use crate::object::{digest, secret_text, text};
use crate::{api, scrape};

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two looks doubles from the first to one of the others.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const WHILE_AWAITED: Duration = Duration::from_secs(4);
const AT_REST: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq)]
pub enum Login {
    Works,
    /// The application would fail too.
    Fails(String),
    /// A network policy or an access rule keeps the operator out. That says nothing about the application.
    Untried(String),
}

#[derive(Clone, Debug, Default)]
pub struct Sight {
    /// `None`: no primary takes writes behind `-rw`.
    pub login: Option<Login>,
    pub major: Option<u32>,
    /// The id of the catalog that is in force.
    pub catalog: Option<String>,
}

/// The last look. It is void when one of its inputs changes.
pub struct Look {
    inputs: String,
    sight: Sight,
    pause: Duration,
    again_at: Instant,
}

fn tls(secret: &Value) -> Option<MakeRustlsConnect> {
    let mut roots = rustls::RootCertStore::empty();
    let bundle = secret_text(secret, "ca.crt")?;
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().ok()?;
    Some(MakeRustlsConnect::new(config.with_root_certificates(roots).with_no_client_auth()))
}

fn judge(error: &tokio_postgres::Error) -> Login {
    let Some(said) = error.as_db_error() else { return Login::Untried(error.to_string()) };
    // A rule for the operator's address has the same code as a role that may not log in.
    let is_of_rule = *said.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION
        && said.routine() != Some("InitializeSessionUserId");
    let why = said.message().to_owned();
    if is_of_rule { Login::Untried(why) } else { Login::Fails(why) }
}

async fn log_in(secret: &Value, ip: &str) -> Login {
    let (Some(tls), Ok(ip)) = (tls(secret), ip.parse()) else {
        return Login::Untried("the Secret or the Service is not complete".to_owned());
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
    match tokio::time::timeout(ANSWER_WITHIN, ask).await {
        Ok(Ok(rows)) if rows.iter().any(writes) => Login::Works,
        Ok(Ok(_)) => Login::Fails("its session is read-only".to_owned()),
        Ok(Err(error)) => judge(&error),
        Err(_) => Login::Untried(format!("port {PORT} does not answer")),
    }
}

/// The pod's own address tells a dead Service from a network policy.
async fn log_in_through(secret: &Value, service_ip: &str, pod: &Value) -> Login {
    let why = match log_in(secret, service_ip).await {
        Login::Untried(why) => why,
        known => return known,
    };
    match log_in(secret, text(pod, "/status/podIP")).await {
        Login::Works => {
            Login::Fails(format!("the primary answers, and the Service does not: {why}"))
        }
        other => other,
    }
}

impl Pass<'_> {
    pub async fn look(
        &self,
        nodes: &Nodes,
        report: &Report,
        last: &mut Option<Look>,
    ) -> Result<Sight> {
        let serving = report.instances.iter().filter(|it| it.serves());
        let pod = serving.max_by_key(|it| it.is_primary).and_then(|it| self.objects.pod(&it.name));
        let Some(pod) = pod else { return Ok(Sight::default()) };
        let secrets = self.kube.cached(api::SECRET).await?;
        let secret = named(&secrets, &self.owner.child("app"));
        let ip = self.objects.cluster_ip(&self.owner.child("rw"));
        let way = secret.zip(ip).filter(|_| report.is_routed && nodes.takes_writes());
        let (epoch, wanted) = (format!("{:?}", nodes.role.epoch), self.catalog_id());
        let inputs = digest(&json!([epoch, wanted, pod["metadata"]["uid"], way]));
        let same = last.take().filter(|it| it.inputs == inputs);
        let pause = same.as_ref().map_or(FIRST_PAUSE, |it| it.pause * 2);
        if let Some(recent) = same.filter(|it| Instant::now() < it.again_at) {
            return Ok(last.insert(recent).sight.clone());
        }
        let login = async {
            let (secret, ip) = way?;
            Some(log_in_through(secret, ip, pod).await)
        };
        let (login, page) = tokio::join!(login, scrape::metrics(pod));
        let label = |metric| scrape::label(page.as_deref()?, metric).map(str::to_owned);
        let major = label("regent_instance_postgres_info").and_then(|it| it.parse().ok());
        let sight = Sight { login, major, catalog: label("regent_instance_catalog_info") };
        let lacks_catalog = way.is_some() && sight.catalog != wanted && self.spec.has_catalog();
        let pause = match &sight.login {
            Some(Login::Fails(_)) => pause.min(WHILE_AWAITED),
            _ if lacks_catalog => pause.min(WHILE_AWAITED),
            Some(Login::Works) if major.is_some() => AT_REST,
            _ => pause.min(AT_REST),
        };
        let look = Look { inputs, sight, pause, again_at: Instant::now() + pause };
        Ok(last.insert(look).sight.clone())
    }
}

//! From flags, environment and `client.toml` to answers: settings, channels, and one way to ask.
//!
//! [`Cluster::call`] tries the nodes in turn, through the client library's retry loop. A write carries
//! a request id, so asking a second node after a lost answer cannot do a thing twice.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use regent_rpc::calls::REQUEST_ID;
use regent_rpc::channel::{ChannelOptions, connect_lazy};
use regent_rpc::client::{CallError, Client, ClientOptions, OpenError, Pending, Safety};
use regent_rpc::convert::page::PaginatedResponse;
use regent_rpc::convert::status::Refused;
use regent_rpc::method::{Message, Method};
use regent_rpc::pb::v1;
use regent_rpc::tls::{ExpectPeer, Tls, TlsFiles};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::config::ClientConfigFile;
use crate::context::Globals;
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};

/// A request that is under way.
pub type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = CliResult<T>> + Send + 'a>>;

/// Everything needed to reach a cluster, from all sources together.
#[derive(Clone, Debug)]
pub struct ConnectionSettings {
    /// `host:port` of nodes.
    pub endpoints: Vec<String>,
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// Certificate authorities of the nodes.
    pub ca: PathBuf,
    /// Trust domain of the cluster; `None`: the one of the certificate.
    pub trust_domain: Option<String>,
    /// How long one request may take.
    pub timeout: Duration,
}

impl ConnectionSettings {
    /// Puts flags and environment over the file.
    ///
    /// # Errors
    /// Names everything that is missing at once, and how to give it.
    pub fn resolve(globals: &Globals) -> CliResult<Self> {
        let file = match &globals.config {
            Some(path) => ClientConfigFile::read(path)?,
            None => ClientConfigFile::default(),
        };
        let endpoints =
            if globals.endpoints.is_empty() { file.endpoints } else { globals.endpoints.clone() };
        let cert = globals.cert.clone().or(file.cert);
        let key = globals.key.clone().or(file.key);
        let ca = globals.ca.clone().or(file.ca);
        let trust_domain = globals.trust_domain.clone().or(file.trust_domain);
        match (cert, key, ca) {
            (Some(cert), Some(key), Some(ca)) if !endpoints.is_empty() => {
                Ok(Self { endpoints, cert, key, ca, trust_domain, timeout: globals.timeout })
            }
            (cert, key, ca) => {
                let missing = [
                    (
                        endpoints.is_empty(),
                        "--endpoints (REGENT_ENDPOINTS): the addresses of the coordinators",
                    ),
                    (cert.is_none(), "--cert (REGENT_CERT): the certificate that identifies you"),
                    (key.is_none(), "--key (REGENT_KEY): the private key of your certificate"),
                    (ca.is_none(), "--ca (REGENT_CA): the CA certificate of the cluster"),
                ];
                let error = CliError::usage("the settings to connect to a cluster are incomplete")
                    .hint(
                        "pass these options, or put them in a file and pass it with --config \
                     (REGENT_CONFIG); for a lab use `regent lab exec --dir D -- <command>`",
                    );
                Err(missing
                    .into_iter()
                    .filter(|(absent, _)| *absent)
                    .fold(error, |error, (_, name)| error.because(format!("missing {name}"))))
            }
        }
    }
}

/// The nodes of a cluster, ready to be asked.
#[derive(Debug)]
pub struct ClusterClient {
    settings: ConnectionSettings,
    nodes: Vec<(String, Channel)>,
    /// For nodes that only a hint names.
    dialer: Dialer,
    client: Client,
    client_id: u64,
    last_request_serial: AtomicU64,
}

impl ClusterClient {
    /// Makes channels to all endpoints; nothing is dialled yet.
    ///
    /// # Errors
    /// Settings are missing, or a certificate cannot be used.
    pub fn open(globals: &Globals) -> CliResult<Self> {
        Self::with_settings(ConnectionSettings::resolve(globals)?)
    }

    /// The same from settings.
    ///
    /// # Errors
    /// A certificate cannot be used, or an endpoint is no `host:port`.
    pub fn with_settings(settings: ConnectionSettings) -> CliResult<Self> {
        let dialer = Dialer::new(&settings)?;
        let options = ClientOptions { timeout: settings.timeout, ..ClientOptions::default() };
        let client = match Client::new(&settings.endpoints, Arc::clone(&dialer.tls), options) {
            Err(OpenError::Address(bad)) => Err(&bad)
                .or_usage(|| format!("{:?} is not a valid endpoint (HOST:PORT)", bad.address)),
            client => client.or_usage(|| "cannot use these endpoints".to_owned()),
        }?
        .in_turn();
        // A random lane: two runs of this program must never share one.
        let (client_id, last_request_serial) = (rand::rng().random(), AtomicU64::new(0));
        Ok(Self {
            settings,
            nodes: client.channels(),
            dialer,
            client,
            client_id,
            last_request_serial,
        })
    }

    /// The node at this address, whether it was given or only named by another one.
    ///
    /// # Errors
    /// It is no `host:port`.
    pub fn node_at(&self, address: &str) -> CliResult<(String, Channel)> {
        match self.nodes.iter().find(|(endpoint, _)| endpoint == address) {
            Some(known) => Ok(known.clone()),
            None => Ok((address.to_owned(), self.dialer.channel(address)?)),
        }
    }

    /// A connection of its own to one node.
    ///
    /// # Errors
    /// It is no `host:port`.
    pub fn connect(&self, endpoint: &str) -> CliResult<Channel> {
        self.dialer.channel(endpoint)
    }

    /// The client library's handle on the same cluster, for leases.
    ///
    /// # Errors
    /// A certificate cannot be used, or an endpoint is no `host:port`.
    pub fn client(&self) -> CliResult<Client> {
        self.client_starting_at(0)
    }

    /// The same, which tries the endpoint at this place first.
    ///
    /// # Errors
    /// As [`Cluster::client`].
    pub fn client_starting_at(&self, first: usize) -> CliResult<Client> {
        let mut endpoints = self.settings.endpoints.clone();
        endpoints.rotate_left(first % self.settings.endpoints.len().max(1));
        let tls = Arc::clone(&self.dialer.tls);
        let options = ClientOptions { timeout: self.settings.timeout, ..ClientOptions::default() };
        Client::new(&endpoints, tls, options).or_usage(|| "cannot use these endpoints".to_owned())
    }

    /// The settings in force.
    pub fn settings(&self) -> &ConnectionSettings {
        &self.settings
    }

    /// All nodes with their channels, for verbs that ask each of them.
    pub fn nodes(&self) -> &[(String, Channel)] {
        &self.nodes
    }

    /// The id of the next write: sent with every attempt of it.
    pub fn next_request_id(&self) -> Option<v1::RequestId> {
        let serial = self.last_request_serial.fetch_add(1, Ordering::Relaxed) + 1;
        Some(v1::RequestId { client: self.client_id, serial })
    }

    /// Begins the next question at another node than the last one.
    pub fn prefer_next(&self) {
        self.client.prefer_next();
    }

    /// Later requests go to this endpoint first, if it is one of the list.
    pub fn prefer(&self, endpoint: &str) {
        self.client.prefer(endpoint);
    }

    /// Asks the nodes in turn until one answers, within the timeout of the settings. `what` says
    /// what is being done, as in "list services". Only for reads, and for writes with a request id.
    ///
    /// # Errors
    /// The first answer that is a refusal, or the last reason why no node answered.
    pub fn call<Q: Message, A: Message + Default + 'static>(
        &self,
        what: &str,
        method: Method<Q, A>,
        request: &Q,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Read, self.client.call(Safety::Read, method, request))
    }

    /// The same for an act that carries no request id: asked again only after an answer that says
    /// that nothing was done.
    ///
    /// # Errors
    /// As [`Self::call`]; an unknown outcome is an error too.
    pub fn call_once<Q: Message, A: Message + Default + 'static>(
        &self,
        what: &str,
        method: Method<Q, A>,
        request: &Q,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Once, self.client.call(Safety::Once, method, request))
    }

    /// Reads all pages of a list. It fails as [`Self::call`] does.
    pub fn list<A: PaginatedResponse>(
        &self,
        what: &str,
        method: Method<A::Request, A>,
        request: A::Request,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Read, self.client.list(method, request))
    }

    /// Opens a stream of answers. It fails as [`Self::call`] does.
    pub fn stream<'a, Q: Message, A: Message + Default + Clone + 'static>(
        &'a self,
        what: &str,
        method: Method<Q, Streaming<A>>,
        request: &'a Q,
    ) -> ResponseFuture<'a, Streaming<A>> {
        self.call_with(what, move |channel| method.open(channel, request))
    }

    /// [`Self::call`] for an attempt that is more than one plain RPC.
    pub fn call_with<'a, T: Send + 'static, F>(
        &'a self,
        what: &str,
        call: impl Fn(Channel) -> F + Send + 'a,
    ) -> ResponseFuture<'a, T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let answer = self.client.retry(Safety::Read, move |node, _| call(node.channel()));
        self.with_cli_errors(what, Safety::Read, answer)
    }

    /// [`Self::call_once`] for an attempt that is more than one plain RPC.
    pub fn call_once_with<'a, T: Send + 'static, F>(
        &'a self,
        what: &str,
        call: impl Fn(Channel) -> F + Send + 'a,
    ) -> ResponseFuture<'a, T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let answer = self.client.retry(Safety::Once, move |node, _| call(node.channel()));
        self.with_cli_errors(what, Safety::Once, answer)
    }

    fn with_cli_errors<'a, T: 'static>(
        &self,
        what: &str,
        safety: Safety,
        answer: Pending<'a, T>,
    ) -> ResponseFuture<'a, T> {
        let (what, has_time) = (what.to_owned(), !self.settings.timeout.is_zero());
        Box::pin(async move {
            match has_time {
                true => answer.await.map_err(|error| call_failure(&what, safety, &error)),
                false => Err(zero_timeout_error(&what)),
            }
        })
    }
}

fn zero_timeout_error(what: &str) -> CliError {
    CliError::unreachable(format!("cannot {what}")).because("--timeout must be greater than zero")
}

/// A call that was repeated until its time was up has reached no node, even if overloaded nodes answered.
fn call_failure(what: &str, safety: Safety, error: &CallError) -> CliError {
    let failure = error_from_call(what, error);
    let nobody_answered = safety != Safety::Once && error.is_transient();
    CliError {
        kind: if nobody_answered { CliErrorKind::Unreachable } else { failure.kind },
        ..failure
    }
}

/// Makes channels with one identity.
#[derive(Debug)]
pub struct Dialer {
    tls: Arc<Tls>,
    options: ChannelOptions,
}

impl Dialer {
    /// Reads the certificates.
    ///
    /// # Errors
    /// Names the file and what is wrong with it.
    pub fn new(settings: &ConnectionSettings) -> CliResult<Self> {
        let files = TlsFiles {
            cert: settings.cert.clone(),
            key: settings.key.clone(),
            ca: settings.ca.clone(),
            revoked: None,
            trust: settings.trust_domain.clone(),
        };
        let tls = Tls::load(files).map_err(|error| {
            CliError::usage("cannot use these certificates").caused_by(error).hint(
                "check --cert, --key and --ca; `regent pki show FILE` shows what a file \
                     contains",
            )
        })?;
        Ok(Self { tls, options: ChannelOptions::default() })
    }

    /// Trust domain of the cluster.
    pub fn trust_domain(&self) -> String {
        self.tls.trust()
    }

    /// A new connection to one node, dialled when it is first used.
    ///
    /// # Errors
    /// The endpoint is no `host:port`.
    pub fn channel(&self, endpoint: &str) -> CliResult<Channel> {
        connect_lazy(endpoint, Arc::clone(&self.tls), ExpectPeer::AnyNode, self.options)
            .or_usage(|| format!("{endpoint:?} is not a valid endpoint (HOST:PORT)"))
    }
}

/// What a failed call of the client library means to a person.
pub fn error_from_call(what: &str, error: &CallError) -> CliError {
    error_from_status(what, &error.endpoint, &error.status)
}

/// What a status means to a person.
pub fn error_from_status(what: &str, endpoint: &str, status: &Status) -> CliError {
    let what = format!("cannot {what}");
    let message = status.message();
    let error = match status.code() {
        Code::Unavailable | Code::Cancelled => {
            CliError::unreachable(what).because(format!("{endpoint}: {message}")).hint(
                "see `regent status`. Coordinators do not answer if they have lost their \
                 majority, or if your certificate has expired or is denied",
            )
        }
        Code::DeadlineExceeded => {
            CliError::unreachable(what).because(format!("{endpoint}: {message}")).hint(
                "see whether `regent status` shows a leader, or raise --timeout. If you \
                 requested a change, it may have been applied: check before you retry",
            )
        }
        Code::Unknown => {
            CliError::unreachable(what).because(format!("{endpoint}: {message}")).hint(
                "the coordinator may have refused your certificate: check --cert, --ca and \
                 --trust-domain against the coordinator's log",
            )
        }
        Code::InvalidArgument => CliError::usage(what).because(message),
        Code::PermissionDenied | Code::Unauthenticated => {
            CliError::refused(what).because(message).hint(
                "use the certificate of a role that has this permission; the attempt was recorded",
            )
        }
        Code::NotFound => CliError::refused(what).because(message),
        Code::Aborted | Code::AlreadyExists => CliError::refused(what).because(message).hint(
            "someone else may have created or changed it in the meantime: check its current state \
                before you retry",
        ),
        Code::FailedPrecondition | Code::ResourceExhausted | Code::OutOfRange => {
            CliError::refused(what).because(message)
        }
        Code::Unimplemented => CliError::internal(what)
            .because(format!("{endpoint} does not support this request"))
            .hint(
                "the server at that address runs another version of Regent, or is not a Regent \
                coordinator",
            ),
        code => CliError::internal(what).because(format!("{endpoint}: {code:?}: {message}")),
    };
    with_details(error, status)
}

/// Adds what the node put into the status's details: the rule, the field, the hint.
fn with_details(mut error: CliError, status: &Status) -> CliError {
    error.code = Some(status.code());
    let id = status.metadata().get(REQUEST_ID).and_then(|id| id.to_str().ok());
    error.request_id = id.map(Box::from);
    let Some(refused) = Refused::from_status(status) else { return error };
    error.reason = refused.reason.map(Box::new);
    if !refused.rule.is_empty() {
        error.rule = Some(refused.rule.into());
    }
    // What the node advises is more precise than what the code alone suggests.
    if !refused.hint.is_empty() {
        error.hint = Some(refused.hint);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_is_missing_is_named_at_once_with_a_hint() {
        let globals = Globals {
            endpoints: vec!["db1:7400".into()],
            cert: None,
            key: None,
            ca: None,
            trust_domain: None,
            config: None,
            output: crate::render::OutputOption::Format(crate::render::OutputFormat::Table),
            timeout: Duration::from_secs(1),
            verbose: 0,
        };
        let error = ConnectionSettings::resolve(&globals).expect_err("too little");
        assert_eq!(error.kind.exit_code(), 2);
        let text = error.to_string();
        for name in ["--cert", "--key", "--ca", "hint: "] {
            assert!(text.contains(name), "{name} is missing in {text}");
        }
        assert!(!text.contains("--endpoints"), "that one was given: {text}");
    }

    #[test]
    fn each_answer_of_a_node_has_the_documented_exit_code() {
        let codes = [
            (Code::Unavailable, 3),
            (Code::DeadlineExceeded, 3),
            (Code::Unknown, 3),
            (Code::FailedPrecondition, 1),
            (Code::Aborted, 1),
            (Code::NotFound, 1),
            (Code::PermissionDenied, 1),
            (Code::ResourceExhausted, 1),
            (Code::OutOfRange, 1),
            (Code::InvalidArgument, 2),
            (Code::Internal, 4),
            (Code::DataLoss, 4),
            (Code::Unimplemented, 4),
        ];
        for (code, exit) in codes {
            let error = error_from_status("do it", "db1:7400", &Status::new(code, "because"));
            assert_eq!(error.kind.exit_code(), exit, "{code:?}");
        }
    }

    #[test]
    fn the_rule_and_the_hint_of_the_node_reach_the_person() {
        let refused = Refused { hint: "ask for 1900 ms".into(), ..Refused::of("c6_ttl_too_short") };
        let status = refused.into_status(Code::InvalidArgument, "a ttl of 5 ms is too short");
        let error = error_from_status("open a session", "db1:7400", &status);
        assert_eq!(
            error.to_string(),
            "error: cannot open a session\n  because: a ttl of 5 ms is too short\n\
             hint: ask for 1900 ms"
        );
        assert_eq!(error.to_json()["error"]["rule"], "c6_ttl_too_short");
    }

    #[test]
    fn the_id_under_which_the_nodes_log_has_a_request_reaches_the_person() {
        let mut status = Status::failed_precondition("another client leads");
        status.metadata_mut().insert(REQUEST_ID, "00c0ffee".parse().expect("plain"));
        let error = error_from_status("proclaim", "db1:7400", &status);
        let text = "error: cannot proclaim\n  because: another client leads\n  request 00c0ffee";
        assert_eq!(error.to_string(), text);
        assert_eq!(error.to_json()["error"]["request"], "00c0ffee");
    }

    #[test]
    fn overloaded_nodes_count_as_unreachable_only_after_repeated_attempts() {
        let status = regent_rpc::convert::status::overloaded("busy", Duration::ZERO);
        let refused = Refused::from_status(&status);
        let error = CallError { status, refused, endpoint: "db1:7400".into(), attempts: 1 };
        assert_eq!(call_failure("list", Safety::Read, &error).kind.exit_code(), 3);
        assert_eq!(call_failure("remove", Safety::Once, &error).kind.exit_code(), 1);
    }
}

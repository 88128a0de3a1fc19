//! Resolves the connection settings from flags, environment variables and `client.toml`, and sends
//! requests to the coordinators.
//!
//! `ClusterClient::call` tries the coordinators in turn, using the client library's retry loop. A
//! write carries a request ID, so retrying it on another coordinator after a lost response cannot
//! apply it twice.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use regent_rpc::calls::REQUEST_ID_METADATA_KEY;
use regent_rpc::channel::{ChannelOptions, connect_lazy};
use regent_rpc::client::{
    CallError, CallErrorKind, Client, ClientOptions, OpenError, Pending, Safety,
};
use regent_rpc::convert::page::PaginatedResponse;
use regent_rpc::convert::status::Refused;
use regent_rpc::method::{Message, Method};
use regent_rpc::pb::v1;
use regent_rpc::tls::{ExpectPeer, Tls, TlsFiles};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::config::ClientConfigFile;
use crate::context::GlobalOptions;
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};

/// The future of a request to the coordinators.
pub type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = CliResult<T>> + Send + 'a>>;

/// The settings for connecting to a cluster, merged from flags, environment variables and
/// `client.toml`.
#[derive(Clone, Debug)]
pub struct ConnectionSettings {
    /// Addresses of the coordinators, as `host:port`.
    pub endpoints: Vec<String>,
    /// Path of the client's TLS certificate chain.
    pub cert: PathBuf,
    /// Path of the client's private key.
    pub key: PathBuf,
    /// Path of the CA certificates that verify the coordinators.
    pub ca: PathBuf,
    /// Domain name in the identities of the cluster's certificates. If `None`, it is taken from the
    /// client's certificate.
    pub trust_domain: Option<String>,
    /// Time limit for one request, including retries.
    pub timeout: Duration,
}

impl ConnectionSettings {
    /// Merges the settings, with flags and environment variables overriding the configuration file.
    ///
    /// # Errors
    /// Fails if settings are missing. The error lists all of them and how to provide them.
    pub fn resolve(globals: &GlobalOptions) -> CliResult<Self> {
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
                    .fold(error, |error, (_, name)| {
                        error.with_cause_text(format!("missing {name}"))
                    }))
            }
        }
    }
}

/// The CLI's client for sending requests to a cluster's coordinators.
#[derive(Debug)]
pub struct ClusterClient {
    settings: ConnectionSettings,
    nodes: Vec<(String, Channel)>,
    /// Connects to coordinators outside the configured endpoints, whose addresses another
    /// coordinator reported.
    dialer: CoordinatorDialer,
    client: Client,
    client_id: u64,
    last_request_serial: AtomicU64,
}

impl ClusterClient {
    /// Creates channels to all configured endpoints. Connections are opened on first use.
    ///
    /// # Errors
    /// Fails if settings are missing or a certificate is unusable.
    pub fn open(globals: &GlobalOptions) -> CliResult<Self> {
        Self::with_settings(ConnectionSettings::resolve(globals)?)
    }

    /// Creates a client from settings that are already resolved.
    ///
    /// # Errors
    /// Fails if a certificate is unusable or an endpoint is not `host:port`.
    pub fn with_settings(settings: ConnectionSettings) -> CliResult<Self> {
        let dialer = CoordinatorDialer::new(&settings)?;
        let options = ClientOptions { timeout: settings.timeout, ..ClientOptions::default() };
        let client = match Client::new(&settings.endpoints, Arc::clone(&dialer.tls), options) {
            Err(OpenError::Address(bad)) => Err(&bad)
                .or_usage(|| format!("{:?} is not a valid endpoint (HOST:PORT)", bad.address)),
            client => client.or_usage(|| "cannot use these endpoints".to_owned()),
        }?
        .in_turn();
        // The client ID is random, because two runs of this program must never produce the same
        // request ID.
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

    /// Returns the address and channel of a coordinator, which need not be one of the configured
    /// endpoints.
    ///
    /// # Errors
    /// Fails if `address` is not `host:port`.
    pub fn coordinator_at(&self, address: &str) -> CliResult<(String, Channel)> {
        match self.nodes.iter().find(|(endpoint, _)| endpoint == address) {
            Some(known) => Ok(known.clone()),
            None => Ok((address.to_owned(), self.dialer.channel(address)?)),
        }
    }

    /// Creates a dedicated connection to one coordinator.
    ///
    /// # Errors
    /// Fails if `endpoint` is not `host:port`.
    pub fn connect(&self, endpoint: &str) -> CliResult<Channel> {
        self.dialer.channel(endpoint)
    }

    /// Creates a client library `Client` for the same cluster, for commands that hold leases.
    ///
    /// # Errors
    /// Fails if a certificate is unusable or an endpoint is not `host:port`.
    pub fn library_client(&self) -> CliResult<Client> {
        self.library_client_starting_at(0)
    }

    /// Like `ClusterClient::library_client`, but the client tries the endpoint at index `first` first.
    ///
    /// # Errors
    /// Same as `ClusterClient::library_client`.
    pub fn library_client_starting_at(&self, first: usize) -> CliResult<Client> {
        let mut endpoints = self.settings.endpoints.clone();
        endpoints.rotate_left(first % self.settings.endpoints.len().max(1));
        let tls = Arc::clone(&self.dialer.tls);
        let options = ClientOptions { timeout: self.settings.timeout, ..ClientOptions::default() };
        Client::new(&endpoints, tls, options).or_usage(|| "cannot use these endpoints".to_owned())
    }

    pub fn settings(&self) -> &ConnectionSettings {
        &self.settings
    }

    /// Returns the address and channel of every configured coordinator, for commands that query
    /// each one.
    pub fn nodes(&self) -> &[(String, Channel)] {
        &self.nodes
    }

    /// Allocates the request ID for the next write. Every retry of that write must send the same
    /// ID.
    pub fn next_request_id(&self) -> Option<v1::RequestId> {
        let serial = self.last_request_serial.fetch_add(1, Ordering::Relaxed) + 1;
        Some(v1::RequestId { client: self.client_id, serial })
    }

    /// Makes the next request start at a different coordinator than the previous one.
    pub fn prefer_next_endpoint(&self) {
        self.client.prefer_next();
    }

    /// Makes later requests try `endpoint` first, if it is one of the configured endpoints.
    pub fn prefer_endpoint(&self, endpoint: &str) {
        self.client.prefer(endpoint);
    }

    /// Sends a request to the coordinators in turn until one responds or the timeout expires. Use
    /// it only for reads. `what` describes the action for error messages, as in "list services".
    ///
    /// # Errors
    /// Returns the first refusal, or the last error if no coordinator responded.
    pub fn call<Q: Message, A: Message + Default + 'static>(
        &self,
        what: &str,
        method: Method<Q, A>,
        request: &Q,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Read, self.client.call(Safety::Read, method, request))
    }

    /// Like `Self::call`, for a write that is safe to retry, usually because it has a request ID.
    ///
    /// # Errors
    /// Same as `Self::call`. The error warns if an unanswered attempt may have taken effect.
    pub fn call_write<Q: Message, A: Message + Default + 'static>(
        &self,
        what: &str,
        method: Method<Q, A>,
        request: &Q,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Write, self.client.call(Safety::Write, method, request))
    }

    /// Like `Self::call`, for a write that is not safe to repeat. It is retried only after a
    /// response that guarantees it had no effect.
    ///
    /// # Errors
    /// Same as `Self::call`. An unknown outcome is also an error.
    pub fn call_once<Q: Message, A: Message + Default + 'static>(
        &self,
        what: &str,
        method: Method<Q, A>,
        request: &Q,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Once, self.client.call(Safety::Once, method, request))
    }

    /// Reads all pages of a list. It fails as [`Self::call`] does.
    pub fn list_all_pages<A: PaginatedResponse>(
        &self,
        what: &str,
        method: Method<A::Request, A>,
        request: A::Request,
    ) -> ResponseFuture<'_, A> {
        self.with_cli_errors(what, Safety::Read, self.client.list(method, request))
    }

    /// Opens a response stream. It fails in the same cases as `Self::call`.
    pub fn stream<'a, Q: Message, A: Message + Default + Clone + 'static>(
        &'a self,
        what: &str,
        method: Method<Q, Streaming<A>>,
        request: &'a Q,
    ) -> ResponseFuture<'a, Streaming<A>> {
        self.call_with(what, move |channel| method.open(channel, request))
    }

    /// Like `Self::call`, but each attempt runs a closure, for requests that are more than one
    /// plain RPC.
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

    /// Like `Self::call_once`, but each attempt runs a closure, for requests that are more than one
    /// plain RPC.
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
    CliError::unreachable(format!("cannot {what}"))
        .with_cause_text("--timeout must be greater than zero")
}

/// Converts a failed call into a CLI error. A call that was retried until its timeout counts as
/// unreachable, even if overloaded coordinators responded.
fn call_failure(what: &str, safety: Safety, error: &CallError) -> CliError {
    let mut failure = error_from_call(what, error);
    // The hint for an exceeded deadline already contains this warning.
    let is_connection_lost =
        error.status.code() != Code::DeadlineExceeded && error.refused.is_none();
    if safety != Safety::Read && is_connection_lost && error.kind() == CallErrorKind::OutcomeUnknown
    {
        let usual = failure.hint.take().unwrap_or_default();
        failure.hint =
            Some(format!("the change may have been applied, so check before you retry; {usual}"));
    }
    let nobody_answered = safety != Safety::Once && error.is_transient();
    CliError {
        kind: if nobody_answered { CliErrorKind::Unreachable } else { failure.kind },
        ..failure
    }
}

/// Creates channels to coordinators, all using the same client certificate.
#[derive(Debug)]
pub struct CoordinatorDialer {
    tls: Arc<Tls>,
    options: ChannelOptions,
}

impl CoordinatorDialer {
    /// Loads the TLS certificates and the private key.
    ///
    /// # Errors
    /// Fails if a file is unusable. The error identifies the file and the problem.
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

    pub fn trust_domain(&self) -> String {
        self.tls.trust()
    }

    /// Creates a channel to one coordinator, which connects on first use.
    ///
    /// # Errors
    /// Fails if `endpoint` is not `host:port`.
    pub fn channel(&self, endpoint: &str) -> CliResult<Channel> {
        connect_lazy(endpoint, Arc::clone(&self.tls), ExpectPeer::AnyNode, self.options)
            .or_usage(|| format!("{endpoint:?} is not a valid endpoint (HOST:PORT)"))
    }
}

/// Converts a client library error into a user-facing error.
pub fn error_from_call(what: &str, error: &CallError) -> CliError {
    error_from_status(what, &error.endpoint, &error.status)
}

/// Converts a gRPC status into a user-facing error with a hint.
pub fn error_from_status(what: &str, endpoint: &str, status: &Status) -> CliError {
    let what = format!("cannot {what}");
    let message = status.message();
    let error = match status.code() {
        Code::Unavailable | Code::Cancelled => {
            CliError::unreachable(what).with_cause_text(format!("{endpoint}: {message}")).hint(
                "see `regent status`. Coordinators do not answer if they have lost their \
                 majority, or if your certificate has expired or is denied",
            )
        }
        Code::DeadlineExceeded => {
            CliError::unreachable(what).with_cause_text(format!("{endpoint}: {message}")).hint(
                "see whether `regent status` shows a leader, or raise --timeout. If you \
                 requested a change, it may have been applied: check before you retry",
            )
        }
        Code::Unknown => {
            CliError::unreachable(what).with_cause_text(format!("{endpoint}: {message}")).hint(
                "the connection broke. If that happens again, the coordinator may have refused \
                 your certificate: check --cert, --ca and --trust-domain against its log",
            )
        }
        Code::InvalidArgument => CliError::usage(what).with_cause_text(message),
        Code::PermissionDenied | Code::Unauthenticated => {
            CliError::refused(what).with_cause_text(message).hint(
                "use the certificate of a role that has this permission; the attempt was recorded",
            )
        }
        Code::NotFound => CliError::refused(what).with_cause_text(message),
        Code::Aborted | Code::AlreadyExists => CliError::refused(what).with_cause_text(message).hint(
            "someone else may have created or changed it in the meantime: check its current state \
                before you retry",
        ),
        Code::FailedPrecondition | Code::ResourceExhausted | Code::OutOfRange => {
            CliError::refused(what).with_cause_text(message)
        }
        Code::Unimplemented => CliError::internal(what)
            .with_cause_text(format!("{endpoint} does not support this request"))
            .hint(
                "the server at that address runs another version of Regent, or is not a Regent \
                coordinator",
            ),
        code => CliError::internal(what).with_cause_text(format!("{endpoint}: {code:?}: {message}")),
    };
    with_details(error, status)
}

/// Copies the details of a gRPC status into the error: the status code, request ID, reason,
/// violated rule and hint.
fn with_details(mut error: CliError, status: &Status) -> CliError {
    error.code = Some(status.code());
    let id = status.metadata().get(REQUEST_ID_METADATA_KEY).and_then(|id| id.to_str().ok());
    error.request_id = id.map(Box::from);
    let Some(refused) = Refused::from_status(status) else { return error };
    error.reason = refused.reason.map(Box::new);
    if !refused.rule.is_empty() {
        error.rule = Some(refused.rule.into());
    }
    // Prefer the coordinator's hint, which is more precise than the generic hint for the status
    // code.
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
        let globals = GlobalOptions {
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
        status.metadata_mut().insert(REQUEST_ID_METADATA_KEY, "00c0ffee".parse().expect("plain"));
        let error = error_from_status("proclaim", "db1:7400", &status);
        let text = "error: cannot proclaim\n  because: another client leads\n  request 00c0ffee";
        assert_eq!(error.to_string(), text);
        assert_eq!(error.to_json()["error"]["request"], "00c0ffee");
    }

    #[test]
    fn a_lost_connection_warns_that_a_change_may_have_been_applied() {
        for code in [Code::Unavailable, Code::Unknown, Code::Cancelled] {
            let (status, endpoint) = (Status::new(code, "the connection broke"), "db1:7400".into());
            let error = CallError { status, refused: None, endpoint, attempts: 1 };
            let warns =
                |safety| call_failure("remove", safety, &error).to_string().contains("applied");
            assert_eq!([Safety::Once, Safety::Write, Safety::Read].map(warns), [true, true, false]);
        }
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

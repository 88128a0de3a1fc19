//! Sends a single HTTP POST to a server outside the cluster. Error messages never include the URL,
//! because it may be a secret.

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use http::Uri;
use ureq::ProxyProtocol;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// Number of bytes read from a response body, which is enough for the server's error message.
const MAX_RESPONSE_BODY_BYTES: u64 = 4_096;
const NO_HTTP_PROXY: &str = "the proxy environment variable for this URL does not specify an HTTP \
                             proxy; SOCKS is not supported";

/// An HTTP POST request.
pub struct HttpPost {
    /// The target, as validated by [`parse_url`].
    pub url: Uri,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

/// An HTTP response, with any status code.
pub struct HttpPostResponse {
    pub status: u16,
    /// The `Retry-After` header, if it is a number of seconds.
    pub retry_after: Option<Duration>,
    /// The first 4 KiB of the body.
    pub body: String,
}

/// Parses an HTTP or HTTPS URL with a host. Returns `None` for anything else.
pub fn parse_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    // The parser treats an invalid port as no port.
    let has_valid_port = url.port().is_some() || url.authority()?.as_str().ends_with(url.host()?);
    (matches!(url.scheme_str()?, "http" | "https") && !url.host()?.is_empty() && has_valid_port)
        .then_some(url)
}

/// Loads the trusted CA certificates from `ca_file`, or else from the system's trust store.
///
/// # Errors
/// A message for the operator if no certificate is found.
pub fn load_ca_certificates(ca_file: Option<&Path>) -> Result<Vec<Vec<u8>>, String> {
    let found = match ca_file {
        Some(_) => rustls_native_certs::load_certs_from_paths(ca_file, None),
        None => rustls_native_certs::load_native_certs(),
    };
    match ca_file {
        _ if !found.certs.is_empty() => Ok(found.certs.iter().map(|it| it.to_vec()).collect()),
        Some(file) => Err(format!("cannot read a PEM certificate from {}", file.display())),
        None => Err(
            "the system has no trusted CA certificates; install ca-certificates, or set ca_file"
                .into(),
        ),
    }
}

/// Replaces common TLS errors, which rustls reports only by name, with an explanation.
fn explain_tls_error(error: &str) -> &str {
    let known = [
        ("UnknownIssuer", "its certificate is signed by an unknown CA; add that CA to ca_file"),
        (
            "CaUsedAsEndEntity",
            "it uses a CA certificate as its server certificate; issue one with CA:FALSE",
        ),
        ("InvalidContentType", "it does not use TLS on this port"),
    ];
    known.into_iter().find(|(name, _)| error.contains(name)).map_or(error, |(_, text)| text)
}

impl HttpPost {
    /// Sends the request, and blocks for at most `timeout`. Redirects are not followed, because
    /// they would turn the request into a GET.
    ///
    /// # Errors
    /// A message for the operator if no response is received.
    pub fn send(
        &self,
        ca_file: Option<&Path>,
        timeout: Duration,
    ) -> Result<HttpPostResponse, String> {
        let roots = if self.url.scheme_str() == Some("https") {
            load_ca_certificates(ca_file)?
        } else {
            Vec::new()
        };
        let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(crate::tls::crypto_provider());
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let proxy = crate::proxy::for_url(&self.url, |name| std::env::var(name).ok());
        // The error omits the variable's value, because it may contain a password.
        let usable =
            |it: &ureq::Proxy| matches!(it.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
        let proxy = proxy
            .map(|it| ureq::Proxy::new(&it).ok().filter(usable).ok_or(NO_HTTP_PROXY))
            .transpose()?;
        let host = match &proxy {
            Some(proxy) => format!("{host} (through the proxy {}:{})", proxy.host(), proxy.port()),
            None => host.to_owned(),
        };
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .proxy(proxy)
            .timeout_global(Some(timeout))
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent(concat!("regent/", env!("CARGO_PKG_VERSION")));
        let request = config.build().new_agent().post(&self.url);
        let request =
            self.headers.iter().fold(request, |it, (name, value)| it.header(*name, value));
        let mut answer = request.send(&self.body).map_err(|error| match error {
            ureq::Error::Timeout(_) => {
                format!("{host} gave no answer within {} s", timeout.as_secs())
            }
            ureq::Error::BadUri(_) => "the URL is not valid".to_owned(),
            ureq::Error::Io(error) => format!("{host}: {}", explain_tls_error(&error.to_string())),
            error => format!("{host}: {}", explain_tls_error(&error.to_string())),
        })?;
        let seconds =
            answer.headers().get("retry-after").and_then(|it| it.to_str().ok()?.parse().ok());
        let mut body = Vec::new();
        // Ignore a truncated body, because only the status code determines success.
        let _ = answer.body_mut().as_reader().take(MAX_RESPONSE_BODY_BYTES).read_to_end(&mut body);
        Ok(HttpPostResponse {
            status: answer.status().as_u16(),
            retry_after: seconds.map(Duration::from_secs),
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }
}

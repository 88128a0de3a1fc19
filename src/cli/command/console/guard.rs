//! Ensures that the web console accepts requests only from its own page.
//!
//! Any website open in the user's browser, and any user of the machine, can reach the loopback
//! interface. Checking `Host` stops DNS rebinding, checking `Origin` stops other websites, and the
//! access token stops other users. The token is not a cookie, because browsers send cookies to
//! every port of a host.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};

use super::assets;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::text;

/// Minimum length of the access token, equal to 128 bits in hexadecimal.
const MIN_TOKEN_CHARS: usize = 32;
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; \
    font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, a browser may send `Origin: null` for the page's own actions.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The URL at which a reverse proxy publishes the console.
#[derive(Clone, Debug)]
pub struct PublicUrl {
    /// The origin as a browser sends it: in lower case, and without a default port.
    origin: String,
    host: String,
    /// The URL's path without a trailing slash, which may be empty.
    prefix: String,
}

impl PublicUrl {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let shape = "use a URL such as https://ops.example.org/regent";
        let uri: Uri = text.parse().map_err(|_| shape)?;
        let (scheme, usual) = match uri.scheme_str() {
            Some("https") => ("https", 443),
            Some("http") => ("http", 80),
            _ => return Err(shape),
        };
        let (host, prefix) =
            (uri.host().ok_or(shape)?.to_lowercase(), uri.path().trim_end_matches('/'));
        let is_own = prefix.split('/').nth(1) == Some("api") || assets::is_asset_path(prefix);
        if text.contains(['?', '#', '@']) || !is_alphanumeric_or(prefix, "/-_.") || is_own {
            return Err(shape);
        }
        let port = uri.port_u16().filter(|port| *port != usual).map(|port| format!(":{port}"));
        let origin = format!("{scheme}://{host}{}", port.unwrap_or_default());
        Ok(Self { origin, host, prefix: prefix.to_owned() })
    }

    pub fn base(&self) -> String {
        format!("{}{}", self.origin, self.prefix)
    }
}

fn is_alphanumeric_or(text: &str, marks: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
}

/// Reads the access token from `file`, or generates a random one if `file` is `None`.
pub fn load_or_generate_token(file: Option<&Path>) -> CliResult<String> {
    let Some(file) = file else { return Ok(text::hex(&rand::random::<[u8; 20]>())) };
    let what = || format!("cannot use the token in {}", file.display());
    let token = std::fs::read_to_string(file).or_usage(what)?.trim().to_owned();
    if token.len() < MIN_TOKEN_CHARS || !is_alphanumeric_or(&token, "-_") {
        return Err(CliError::usage(what())
            .with_cause_text(format!(
                "the token needs at least {MIN_TOKEN_CHARS} characters, and only letters, \
                 digits, - and _ are allowed"
            ))
            .hint("generate a token with `openssl rand -hex 20`"));
    }
    Ok(token)
}

pub struct ConsoleAccessGuard {
    pub token: String,
    /// The console's URL behind a reverse proxy. If it is set, the console is read-only.
    pub public: Option<PublicUrl>,
}

impl ConsoleAccessGuard {
    /// Wraps every route in the access checks. Routes are also served under the public URL's
    /// prefix, because a proxy may or may not strip it.
    pub fn protect(self, mut router: Router) -> Router {
        if !self.prefix().is_empty() {
            let home = format!("{}/", self.prefix());
            let redirect = Redirect::temporary(&home);
            router = router.clone().nest(&home, router).route(self.prefix(), get(redirect));
            let page = Html(assets::index_with_prefix(self.prefix()));
            router = Router::new().route("/", get(page)).fallback_service(router);
        }
        router.layer(middleware::from_fn_with_state(Arc::new(self), check_access))
    }

    fn prefix(&self) -> &str {
        self.public.as_ref().map_or("", |it| &it.prefix)
    }

    fn rejection_reason(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<(StatusCode, &'static str)> {
        let header = |name: &str| headers.get(name).map(|it| it.to_str().unwrap_or_default());
        let (host, public) = (header("host").unwrap_or_default(), self.public.as_ref());
        // Accept any port, because a tunnel may expose the console on a different one.
        let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        let name = name.map_or(host, |(name, _)| name);
        let is_local = matches!(name, "127.0.0.1" | "localhost" | "[::1]");
        if !is_local && public.is_none_or(|it| it.host != name) {
            return Some((
                StatusCode::FORBIDDEN,
                "the console does not serve this host name; use \
                localhost, or the host in --public-url",
            ));
        }
        let only_reads = matches!(*method, Method::GET | Method::HEAD);
        let is_own = |origin: &str| {
            is_local && origin.strip_prefix("http://") == Some(host)
                || public.is_some_and(|it| it.origin == origin)
        };
        if !header("origin").map_or(only_reads, is_own) {
            return Some((StatusCode::FORBIDDEN, "cross-origin requests are not allowed"));
        }
        let is_file = |path: &str| path.is_empty() || assets::is_asset_path(path);
        if only_reads && (is_file(path) || path.strip_prefix(self.prefix()).is_some_and(is_file)) {
            return None;
        }
        let given = header("authorization").and_then(|it| it.strip_prefix("Bearer "));
        if !given.is_some_and(|it| constant_time_eq(it, &self.token)) {
            return Some((
                StatusCode::UNAUTHORIZED,
                "the token is missing or wrong; open the \
                console's full link, which ends in #token=...",
            ));
        }
        (!only_reads && public.is_some())
            .then_some((StatusCode::FORBIDDEN, "this console is read-only"))
    }
}

/// Compares two tokens in a time that does not depend on where they differ.
fn constant_time_eq(given: &str, token: &str) -> bool {
    let differences =
        given.bytes().zip(token.bytes()).fold(0, |all, (a, b)| black_box(all | (a ^ b)));
    given.len() == token.len() && differences == 0
}

async fn check_access(
    State(guard): State<Arc<ConsoleAccessGuard>>,
    request: Request,
    next: Next,
) -> Response {
    let refusal = guard.rejection_reason(request.method(), request.uri().path(), request.headers());
    let mut response = match refusal {
        Some((code, why)) => (code, Json(CliError::refused(why).to_json())).into_response(),
        None => next.run(request).await,
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

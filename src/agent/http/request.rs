//! Reads the path and the query of a health check as tolerantly as Patroni does.
//!
//! Tools around Patroni depend on that tolerance. For example, vip-manager requests `//leader`, and
//! would give the virtual IP address to no host if every agent answered with an error.

use std::collections::BTreeMap;

use axum::extract::Request;

use crate::roster::Roster;

/// Patroni selects these endpoints by the first segment of the path.
const ENDPOINTS: [&str; 7] =
    ["cluster", "config", "history", "liveness", "metrics", "patroni", "readiness"];
/// Patroni selects these health checks by a word anywhere in the path. The first match applies.
const CHECKS_BY_WORD: [(&str, &str); 8] = [
    ("standby_leader", "standby-leader"),
    ("standby-leader", "standby-leader"),
    ("leader", "primary"),
    ("master", "primary"),
    ("primary", "primary"),
    ("read-write", "primary"),
    ("replica", "replica"),
    ("health", "health"),
];
/// The checks for which Patroni ignores tags.
const CHECKS_WITHOUT_TAGS: [&str; 3] = ["/primary", "/liveness", "/readiness"];
/// The checks that do not depend on a standby's lag.
const CHECKS_WITHOUT_LAG: [&str; 4] = ["/primary", "/standby-leader", "/health", "/liveness"];
/// The tags that describe an instance's locality. They are Regent's own, and apply to every check.
const LOCALITY_TAGS: [&str; 3] = ["region", "zone", "host"];

/// Returns the name of the route that answers `path`.
fn route_name(path: &str) -> &str {
    let path = path.trim_matches('/');
    match path.split('/').next().unwrap_or_default() {
        "" => "primary",
        first if ENDPOINTS.contains(&first) => first,
        _ => {
            let check = CHECKS_BY_WORD.iter().find(|(word, _)| path.contains(word));
            let is_read_only =
                path.contains("read-only") && !path.contains("sync") && !path.contains("quorum");
            check.map_or(if is_read_only { "read-only" } else { path }, |(_, name)| name)
        }
    }
}

/// Replaces the request's path with that of the route that answers it.
pub async fn with_canonical_path(mut request: Request) -> Request {
    let uri = request.uri();
    let target = format!("/{}?{}", route_name(uri.path()), uri.query().unwrap_or_default());
    if let Ok(uri) = target.parse() {
        *request.uri_mut() = uri;
    }
    request
}

/// The query parameters of a health check request.
pub struct HealthCheckParams {
    /// Maximum replay lag in bytes.
    pub lag: Option<u64>,
    /// The partition of an active-active pair that the client wants to write or read.
    pub partition: Option<String>,
    /// The required tags. `tag_zone=a` requires the tag `zone` with the value `a`.
    tags: BTreeMap<String, String>,
}

impl HealthCheckParams {
    /// Reads the query of the check at the canonical `path`. As in Patroni, the first of two values
    /// applies, and an empty value is ignored.
    ///
    /// # Errors
    /// A message for the client, if `lag` is not a size. Patroni ignores such a limit, but a
    /// standby of any lag would then pass the check.
    pub fn parse(path: &str, query: Vec<(String, String)>) -> Result<Self, String> {
        let mut query: BTreeMap<_, _> = query.into_iter().rev().collect();
        let lag = query
            .remove("lag")
            .filter(|text| !text.is_empty() && !CHECKS_WITHOUT_LAG.contains(&path))
            .map(|text| {
                parse_bytes(&text).ok_or_else(|| {
                    format!("lag: {text:?} is not a valid size; use a value such as 16MB")
                })
            })
            .transpose()?;
        let partition = query.remove("partition");
        let applies =
            |tag: &str| !CHECKS_WITHOUT_TAGS.contains(&path) || LOCALITY_TAGS.contains(&tag);
        let tags = query.into_iter().filter_map(|(key, value)| {
            let tag = key.strip_prefix("tag_").filter(|tag| applies(tag) && !value.is_empty())?;
            Some((tag.to_owned(), value))
        });
        Ok(Self { lag, partition, tags: tags.collect() })
    }

    /// True if the instance has every required tag.
    pub fn matches_tags(&self, roster: &Roster) -> bool {
        self.tags.iter().all(|(tag, value)| roster.has_tag(tag, value))
    }
}

/// Parses a size such as `1048576`, `0x100000`, `16MB`, `16 mb` or `1.5GB`.
fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    if let Some(digits) = text.strip_prefix("0x") {
        return u64::from_str_radix(digits, 16).ok();
    }
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let power = match &text[number.len()..] {
        "" | "b" => 0,
        "kb" => 1,
        "mb" => 2,
        "gb" => 3,
        "tb" => 4,
        _ => return None,
    };
    let count: f64 = number.trim_end().parse().ok()?;
    Some((count * 1024_f64.powi(power)).round() as u64)
}

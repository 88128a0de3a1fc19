//! Finds unknown keys in a configuration file, and suggests the nearest valid key for each.

use regent_core::spec::SpecError;

/// The valid keys of each table, by table path. `[]` in a path denotes a list element.
const KEYS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "node_id",
            "cluster",
            "data_dir",
            "volume_id",
            "listen",
            "advertise",
            "locality",
            "label",
            "tls",
            "profile",
            "timing",
            "join",
            "initial_members",
            "limits",
            "log",
            "otlp",
            "dns",
            "sentinel",
            "coordinators_survive",
            "leader_regions",
            "hooks",
            "notify",
            "audit",
        ],
    ),
    ("listen", &["grpc", "http", "http_plaintext", "monitor"]),
    ("advertise", &["grpc", "http"]),
    ("locality", &["region", "zone", "host"]),
    ("tls", &["cert", "key", "ca", "trust_domain", "revoked"]),
    (
        "timing",
        &[
            "heartbeat_ms",
            "election_min_ms",
            "election_max_ms",
            "commit_tick_ms",
            "round_ms",
            "dial_ms",
        ],
    ),
    ("initial_members[]", &["id", "address", "http_address", "locality", "label"]),
    ("initial_members[].locality", &["region", "zone", "host"]),
    (
        "limits",
        &[
            "max_connections",
            "max_connections_per_client",
            "max_streams_per_connection",
            "max_request_bytes",
            "max_inflight",
        ],
    ),
    ("audit", &["keep_records"]),
    ("log", &["format", "level"]),
    ("hooks", &["question", "fence", "timeout_ms"]),
    ("notify", &["escalate_after_ms", "console_url", "receivers"]),
    ("notify.receivers[]", &["name", "kind", "url", "secret_file", "ca_file", "min_severity"]),
    ("otlp", &["endpoint"]),
    ("dns", &["listen", "zone", "ttl", "ns"]),
    ("sentinel", &["listen"]),
];

/// Every unknown key of `table`, with a suggestion.
pub fn find_unknown_keys(table: &toml::Table) -> Vec<SpecError> {
    let mut found = Vec::new();
    walk("", "", table, &mut found);
    found
}

/// Checks `table` recursively. `kind` is its path in [`KEYS`], and `shown` is its path in error
/// messages.
fn walk(kind: &str, shown: &str, table: &toml::Table, found: &mut Vec<SpecError>) {
    let Some((_, keys)) = KEYS.iter().find(|(path, _)| *path == kind) else {
        return;
    };
    for (key, value) in table {
        let path = |base: &str| if base.is_empty() { key.clone() } else { format!("{base}.{key}") };
        let (kind, shown) = (path(kind), path(shown));
        if !keys.contains(&key.as_str()) {
            found.push(SpecError {
                field: shown,
                problem: "unknown key".into(),
                fix: suggest(key, keys).into(),
            });
            continue;
        }
        match value {
            toml::Value::Table(inner) => walk(&kind, &shown, inner, found),
            toml::Value::Array(items) => {
                for (at, item) in items.iter().enumerate() {
                    if let toml::Value::Table(inner) = item {
                        walk(&format!("{kind}[]"), &format!("{shown}[{at}]"), inner, found);
                    }
                }
            }
            _ => {}
        }
    }
}

fn suggest(key: &str, keys: &[&str]) -> String {
    match regent_rpc::suggest::closest_known_word(key, keys.iter().copied()) {
        Some(near) => format!("did you mean {near:?}?"),
        None => format!("the valid keys here are {}", keys.join(", ")),
    }
}

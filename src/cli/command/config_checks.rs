//! Finds errors in a coordinator's or an agent's configuration that do not prevent the process from
//! starting.
//!
//! Earlier releases accepted such configurations, so a normal start only logs a warning, while
//! `--check` fails.

use std::path::Path;

use regent_agent::AgentConfig;
use regent_node::config::NodeConfig;
use regent_rpc::channel::host_port;
use regent_rpc::tls::{Tls, TlsDefect};

use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

pub(super) fn definite_error(text: String) -> TlsDefect {
    TlsDefect { is_certain: true, text }
}

/// Reports a path that contains `~`, which only a shell would expand.
fn check_tilde(key: &str, path: &Path) -> Option<TlsDefect> {
    let why = || {
        format!("{key}: {} contains ~, which is not expanded; use an absolute path", path.display())
    };
    path.iter().any(|part| part == "~").then(|| definite_error(why()))
}

fn check_directory(key: &str, path: &Path) -> Option<TlsDefect> {
    let file = path.ancestors().find(|it| it.is_file());
    check_tilde(key, path)
        .or_else(|| Some(definite_error(format!("{key}: {} is not a directory", file?.display()))))
}

/// Reports an error if two listen addresses would need the same port.
fn check_port_conflict(keys: &str, one: &str, other: &str) -> Option<TlsDefect> {
    let ((host, port), (other_host, other_port)) = (one.rsplit_once(':')?, other.rsplit_once(':')?);
    let overlap = host == other_host
        || [host, other_host].iter().any(|it| ["0.0.0.0", "[::]", "*"].contains(it));
    (overlap && port == other_port && port != "0")
        .then(|| definite_error(format!("{keys} both use port {port}")))
}

pub(super) fn check_coordinator(config: &NodeConfig, tls: &Tls) -> Vec<TlsDefect> {
    // Member addresses must not be URLs, because they are stored in the cluster and dialed by
    // binaries of earlier releases.
    let urls = config.initial_members.iter().filter(|it| it.address.contains('/'));
    let urls = urls.map(|it| {
        definite_error(format!("initial_members: {:?} is a URL; use host:port instead", it.address))
    });
    let members = config.initial_members.iter().map(|it| &it.locality);
    let known: Vec<_> = members.chain([&config.locality]).map(|it| it.region.as_str()).collect();
    // Skip this check for a joining coordinator, whose file does not list the other coordinators'
    // regions.
    let regions = check_leader_regions(&config.leader_regions, &known)
        .filter(|_| !config.initial_members.is_empty());
    let ports = check_port_conflict(
        "listen.grpc and listen.http",
        &config.listen.grpc,
        &config.listen.http,
    );
    let receivers = config.notify.receivers.iter().filter_map(|it| {
        Some(definite_error(format!("notify.receivers: {}: {}", it.name, it.check_files().err()?)))
    });
    urls.chain(regions)
        .chain(receivers)
        .chain(ports)
        .chain(check_directory("data_dir", &config.data_dir))
        .chain(tls.defects())
        .collect()
}

/// Reports a preferred leader region that has no initial member. This is a definite error only if
/// no listed region is known, because a coordinator may have joined in another region later.
fn check_leader_regions(preferred: &[String], known: &[&str]) -> Option<TlsDefect> {
    let unknown: Vec<_> = preferred.iter().filter(|it| !known.contains(&it.as_str())).collect();
    let text = format!(
        "leader_regions: no coordinator in initial_members is in region {:?}; check the spelling. \
         If the region belongs to a coordinator that joined later, keep it, and append a region \
         from initial_members to leader_regions",
        unknown.first()?
    );
    Some(TlsDefect { is_certain: unknown.len() == preferred.len(), text })
}

pub(super) fn check_agent(config: &AgentConfig, tls: &Tls) -> Vec<TlsDefect> {
    let nodes = config.nodes.iter().filter_map(|it| host_port(it).err());
    let postgres = &config.postgres;
    let paths = [
        ("state_dir", Some(&config.state_dir)),
        ("postgres.data_dir", Some(&postgres.data_dir)),
        ("postgres.wal_dir", postgres.wal_dir.as_ref()),
        ("postgres.socket_dir", postgres.socket_dir.as_ref()),
    ];
    let paths = paths.into_iter().filter_map(|(key, path)| check_directory(key, path?));
    let database = format!("{}:{}", postgres.listen_host, postgres.port);
    let urls = config.nodes.iter().filter(|it| it.starts_with("https://")).map(|it| TlsDefect {
        is_certain: false,
        text: format!("nodes: {it:?} works, but an agent of release 0.1.0 needs host:port"),
    });
    (nodes.map(|error| definite_error(format!("nodes: {error}"))).chain(urls).chain(paths))
        .chain(check_tilde("postgres.passfile", &postgres.passfile))
        .chain(check_port_conflict(
            "http.address and postgres.port",
            &config.http.address,
            &database,
        ))
        .chain(tls.defects())
        .collect()
}

/// Handles the findings for `--check`: fails on definite errors, and prints the others as warnings.
pub(super) fn fail_on_errors(
    context: &CommandContext,
    file: &Path,
    findings: Vec<TlsDefect>,
) -> CliResult {
    let mut causes = Vec::new();
    for finding in findings {
        match finding.is_certain {
            true => causes.push(finding.text),
            false => context.out.note(&format!("warning: {}", finding.text)),
        }
    }
    let error = CliError::usage(format!("the configuration in {} has errors", file.display()));
    if causes.is_empty() { Ok(()) } else { Err(CliError { causes, ..error }) }
}

/// Handles the findings for a normal start, by logging each as a warning.
pub(super) fn log_warnings(findings: Vec<TlsDefect>) {
    for finding in findings {
        tracing::warn!(problem = finding.text, "the configuration has a problem; starting anyway");
    }
}

#[cfg(test)]
mod tests {
    use regent_rpc::tls::DenyList;

    #[test]
    fn fuzzed_deny_lists_are_refused_exactly_when_one_of_their_lines_is() {
        let sha256 =
            format!("sha256 Fingerprint={}AB\nsha256:{}", "AB:".repeat(31), "0f".repeat(32));
        let serials = "serial=0AFF\r\nSerial Number: 2815 (0xaff)\n\
          \"serial_number\": \"340282366920938463463\",\n0a:ff";
        let samples = [sha256.as_str(), serials, "# list\nURI:spiffe://t/operator/bob # gone\n"];
        let reads = |text: &str| DenyList::parse(text, "t").is_ok();
        assert!(samples.into_iter().all(reads));
        regent_formats::fuzz::texts(&samples, |text| {
            if !text.contains('\u{feff}') {
                assert_eq!(reads(text), text.lines().all(reads));
            }
        });
    }

    #[test]
    fn a_shared_port_and_a_file_in_the_place_of_a_directory_are_found() {
        let clashes = |other| super::check_port_conflict("", "10.0.0.1:7400", other).is_some();
        let others = ["10.0.0.1:7400", "0.0.0.0:7400", "10.0.0.2:7400", "10.0.0.1:7401"];
        assert_eq!(others.map(clashes), [true, true, false, false]);
        let home = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let is_refused = |name| super::check_directory("", &home.join(name)).is_some();
        assert_eq!(["lib.rs", "lib.rs/data", "new/data"].map(is_refused), [true, true, false]);
    }

    #[test]
    fn leader_regions_without_any_known_region_are_refused() {
        let is_certain = |names: &str| {
            let names: Vec<_> = names.split_whitespace().map(str::to_owned).collect();
            super::check_leader_regions(&names, &["eu", "us"]).map(|finding| finding.is_certain)
        };
        assert_eq!(
            ["", "us eu", "ap eu", "ue"].map(is_certain),
            [None, None, Some(false), Some(true)]
        );
    }
}

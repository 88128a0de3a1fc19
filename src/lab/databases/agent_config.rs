//! Generates the configuration file that `regent agent --config` reads for a lab instance. The
//! module defines its own types for the file, because the lab crate must not depend on the agent
//! crate.

use std::path::PathBuf;

use serde::Serialize;
use serde_json::json;

use super::{LabDatabases, LabEngine, LabInstance};
use crate::layout::Lab;

/// Interval between an agent's status reports. It is shorter than the default, which is meant for
/// real networks, so that a failover on loopback does not wait for a report.
const REPORT_INTERVAL_MS: u64 = 200;

#[derive(Serialize)]
struct AgentFile {
    service: String,
    instance: String,
    nodes: Vec<String>,
    state_dir: PathBuf,
    report_interval_ms: u64,
    tls: TlsSection,
    http: HttpSection,
    postgres: Option<PostgresSection>,
    driver: Option<DriverSection>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<BackupSection>,
}

#[derive(Serialize)]
struct DriverSection {
    command: Vec<String>,
    data_dir: PathBuf,
    listen_host: String,
    port: u16,
    settings: serde_json::Value,
}

#[derive(Serialize)]
struct BackupSection {
    program: Vec<String>,
}

#[derive(Serialize)]
struct TlsSection {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    trust_domain: String,
}

#[derive(Serialize)]
struct HttpSection {
    address: String,
}

#[derive(Serialize)]
struct PostgresSection {
    data_dir: PathBuf,
    listen_host: String,
    port: u16,
    passfile: PathBuf,
    tls: ServerTls,
    bin_dir: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_untested_version: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    run_as: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    wal_level: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    socket_dir: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_hba: Option<[&'static str; 2]>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_bin_dirs: Vec<PathBuf>,
}

#[derive(Serialize)]
struct ServerTls {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

/// Returns the name in an agent's certificate: `service/instance`.
pub fn agent_certificate_name(service: &str, instance: &str) -> String {
    format!("{service}/{instance}")
}

/// Returns the paths of a Valkey lab's shared files: the server configuration, the driver's
/// password and the clients' password.
pub fn valkey_files(lab: &Lab) -> [PathBuf; 3] {
    ["valkey.conf", "regent.password", "app.password"].map(|name| lab.dir.join(name))
}

fn driver_section(lab: &Lab, engine: &LabEngine, instance: &LabInstance) -> Option<DriverSection> {
    let [config, password, _] = valkey_files(lab).map(|path| path.display().to_string());
    let (command, settings) = match engine.clone() {
        LabEngine::Postgres => return None,
        LabEngine::Valkey => (
            ["regent", "driver", "valkey"].map(str::to_owned).into(),
            json!({ "config_file": config, "user": "regent", "password_file": password }),
        ),
        LabEngine::Driver { command, settings } => (command, settings),
    };
    let (data_dir, listen_host) = (instance.data_dir(), instance.host.clone());
    Some(DriverSection { command, data_dir, listen_host, port: instance.port, settings })
}

/// Renders the agent configuration of `instance` as TOML.
///
/// # Errors
/// Serialization fails, for example because a path is not valid UTF-8.
pub fn render(
    lab: &Lab,
    databases: &LabDatabases,
    instance: &LabInstance,
) -> Result<String, toml::ser::Error> {
    let pki = lab.pki_dir();
    // Match the certificate authority's file names, which use `+` because a file name cannot
    // contain a slash.
    let stem = format!("agent-{}+{}", databases.service, instance.id);
    toml::to_string(&AgentFile {
        service: databases.service.clone(),
        instance: instance.id.clone(),
        nodes: lab.endpoints(),
        state_dir: instance.state_dir(),
        report_interval_ms: REPORT_INTERVAL_MS,
        tls: TlsSection {
            cert: pki.join(format!("{stem}.crt")),
            key: pki.join(format!("{stem}.key")),
            ca: pki.join("bundle.crt"),
            trust_domain: lab.trust_domain.clone(),
        },
        http: HttpSection { address: instance.http.clone() },
        driver: driver_section(lab, &databases.engine, instance),
        postgres: databases.engine.is_postgres().then(|| PostgresSection {
            data_dir: instance.data_dir(),
            listen_host: instance.host.clone(),
            port: instance.port,
            passfile: instance.passfile(),
            tls: ServerTls {
                cert: instance.server_tls_file("crt"),
                key: instance.server_tls_file("key"),
                ca: instance.server_tls_file("ca"),
            },
            bin_dir: databases.bin_dir.clone(),
            allow_untested_version: super::prerequisites::untested_version(&databases.bin_dir),
            run_as: databases.run_as.clone(),
            wal_level: (instance.site.is_some() || databases.later_bin_dir.is_some())
                .then_some("logical"),
            socket_dir: databases.supports_cutovers().then(|| instance.dir.clone()),
            // `trust` is safe here, because only the owner of the instance's directory can reach
            // the socket in it.
            client_hba: databases
                .supports_cutovers()
                .then_some(["local all postgres trust", "host all all all scram-sha-256"]),
            other_bin_dirs: databases.later_bin_dir.iter().cloned().collect(),
        }),
        backup: databases
            .archive_dir
            .as_deref()
            .map(|dir| BackupSection { program: super::archive::program(dir) }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::databases::tests::lab;

    #[test]
    fn an_agents_file_has_every_key_of_the_contract() {
        let lab = lab();
        let databases = lab.databases.as_ref().expect("it has some");
        let text = render(&lab, databases, &databases.instances[1]).expect("plain data");
        let file: toml::Table = text.parse().expect("TOML");
        assert_eq!(file["service"].as_str(), Some("orders"));
        assert_eq!(file["instance"].as_str(), Some("pg2"));
        assert_eq!(file["nodes"].as_array().map(Vec::len), Some(1));
        assert_eq!(file["state_dir"].as_str(), Some("/lab/pg2/agent"));
        assert_eq!(file["tls"]["cert"].as_str(), Some("/lab/pki/agent-orders+pg2.crt"));
        assert_eq!(file["http"]["address"].as_str(), Some("127.0.0.1:22002"));
        let postgres = &file["postgres"];
        assert_eq!(postgres["data_dir"].as_str(), Some("/lab/pg2/data"));
        assert_eq!(postgres["port"].as_integer(), Some(23_002));
        assert_eq!(postgres["passfile"].as_str(), Some("/lab/pg2/regent.pgpass"));
        assert_eq!(postgres["run_as"].as_str(), Some("postgres"));
    }
}

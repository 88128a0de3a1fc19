//! Implements `regent deploy`, which generates the certificates, configuration files and systemd
//! units for a new cluster in a local directory.
//!
//! The command contacts no host. It refuses to write into an existing directory, because a second
//! run with a different host list could assign a coordinator's ID to another host.

mod environment;
mod files;
mod host;
mod hosts;
mod patroni;

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use regent_core::authz::AccessRole;
use regent_core::spec::Policy;
use regent_rpc::pki;
use serde_json::json;

pub use self::hosts::DeployHostsArgs;
use self::hosts::{DeployHost, DeploymentLayout};
use self::patroni::PatroniImport;
use super::pki::to_cli_error;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

const APP_PASSWORD_FILE: &str = "app.password";
const PATRONI_REPORT_FILE: &str = "patroni-report.txt";
const INSTALL_SCRIPT: &str = include_str!("../../../../deploy/host/install");
const NODE_UNIT: &str = include_str!("../../../../deploy/systemd/regent.service");
const AGENT_UNIT: &str = include_str!("../../../../deploy/systemd/regent-agent.service");

/// Generates the deployment directory, and removes it again if generation fails.
pub fn run(context: &CommandContext, args: DeployHostsArgs) -> CliResult {
    let dir = args.dir.clone();
    let layout = DeploymentLayout::from_args(args, context.globals.trust_domain.clone())?;
    let import = create_deployment_dir(&layout, &dir)?;
    let folders: Vec<_> = layout.hosts().map(|host| dir.join("hosts").join(&host.name)).collect();
    let declaration = layout.service.as_ref().map(|_| dir.join("service.toml"));
    let client = dir.join("client.toml");
    let report = import.as_ref().map(|_| dir.join(PATRONI_REPORT_FILE));
    let policy = declaration.as_deref().map(read_policy).transpose()?;
    let text = || {
        let summary = import.as_ref().zip(report.as_ref()).map(|(it, file)| it.summary(file));
        let mut text = summary.unwrap_or_default();
        for folder in &folders {
            text += &format!(
                "{}: copy this directory to its host, and run its `install` script as root\n",
                folder.display()
            );
        }
        text += &format!(
            "{}: your client configuration; set REGENT_CONFIG to this path\n",
            client.display()
        );
        if let Some(file) = &declaration {
            text += &format!(
                "{}: review this file, then apply it with `regent services apply -f`\n",
                file.display()
            );
        }
        if layout.has_valkey() {
            text += &format!(
                "{}: the password of the Valkey user `app`\n",
                dir.join(APP_PASSWORD_FILE).display()
            );
        }
        text + &format!(
            "{}: the certificate authority; keep it safe, and do not copy it to the hosts\n\n{}",
            dir.join("pki").display(),
            layout.timeouts.as_text(policy.as_ref())
        )
    };
    let notes = import.as_ref().map(|it| &it.notes);
    let decisions = import.as_ref().map(|it| &it.decisions);
    let value = || {
        json!({
            "hosts": folders, "client": client, "service": declaration, "patroni": notes,
            "patroni_decisions": decisions, "patroni_report": report,
            "timeouts": layout.timeouts.as_json(policy.as_ref()),
        })
    };
    context.out.print(value, text);
    Ok(())
}

/// Reads the policy from the generated declaration, in which an import may have changed the mode.
fn read_policy(file: &Path) -> CliResult<Policy> {
    let text =
        fs::read_to_string(file).or_internal(|| format!("cannot read {}", file.display()))?;
    Ok(crate::declare::parse("the generated declaration", &text)?.spec.policy)
}

fn create_deployment_dir(
    layout: &DeploymentLayout,
    dir: &Path,
) -> CliResult<Option<PatroniImport>> {
    fs::DirBuilder::new().mode(0o700).create(dir).map_err(|error| {
        let failed = CliError::usage(format!("cannot create {}", dir.display()));
        match error.kind() {
            std::io::ErrorKind::AlreadyExists => {
                failed.with_cause_text("the directory already exists").hint(
                    "choose a new directory; to extend a running cluster, use `regent members add` \
                 and `regent instances add`",
                )
            }
            _ => failed.caused_by(error),
        }
    })?;
    write_deployment_files(layout, dir).inspect_err(|_| {
        // Ignore a cleanup failure, because the original error matters more.
        let _ = fs::remove_dir_all(dir);
    })
}

/// Writes the service declaration, including the settings imported from Patroni if its files were
/// given.
fn write_declaration(layout: &DeploymentLayout, dir: &Path) -> CliResult<Option<PatroniImport>> {
    let Some(service) = &layout.service else { return Ok(None) };
    let usual = files::declaration(layout, service);
    let spec = crate::declare::parse("the list of hosts", &usual)?.spec;
    let import = layout.patroni.as_ref().map(|it| it.import(service, &usual, &spec)).transpose()?;
    if let Some(import) = &import {
        crate::declare::parse("the Patroni configuration", &import.declaration)?;
        write(&dir.join(PATRONI_REPORT_FILE), &import.details())?;
    }
    write(&dir.join("service.toml"), import.as_ref().map_or(&usual, |it| &it.declaration))?;
    Ok(import)
}

fn write_deployment_files(
    layout: &DeploymentLayout,
    dir: &Path,
) -> CliResult<Option<PatroniImport>> {
    let import = write_declaration(layout, dir)?;
    let authority = dir.join("pki");
    pki::create_ca(&authority, &layout.trust_domain, pki::CA_VALIDITY_DAYS, false)
        .map_err(|error| to_cli_error("cannot create the certificate authority", error))?;
    let issue = |role: AccessRole, name: String, host: Option<&DeployHost>| {
        let what = format!("cannot issue a certificate for {role}/{name}");
        let names = host.iter().flat_map(|it| [it.name.clone(), it.ip.to_string()]).collect();
        let request = pki::CertificateRequest { names, ..pki::CertificateRequest::new(role, name) };
        pki::issue(&authority, &request).map_err(|error| to_cli_error(&what, error))
    };
    let admin = issue(AccessRole::Admin, layout.admin.clone(), None)?;
    let stem = admin.cert.file_stem().unwrap_or_default().to_string_lossy();
    write(&dir.join("client.toml"), &files::client_config(layout, &stem))?;
    let valkey = layout.has_valkey().then(files::generate_valkey_credentials);
    if let Some((_, password)) = &valkey {
        write_secret(&dir.join(APP_PASSWORD_FILE), password)?;
    }
    for host in layout.hosts() {
        let folder = dir.join("hosts").join(&host.name);
        let failed = || format!("cannot write {}", folder.display());
        fs::create_dir_all(&folder).or_internal(failed)?;
        let copy = |from: &Path, name: &str| fs::copy(from, folder.join(name)).or_internal(failed);
        let process = |stem: &str, pair: pki::IssuedCertificate, config: String| {
            copy(&pair.cert, &format!("{stem}.crt"))?;
            copy(&pair.key, &format!("{stem}.key"))?;
            // An agent's file can contain secrets in its access rules and its `restore_command`.
            let write = if stem == "agent" { write_secret } else { write };
            write(&folder.join(format!("{stem}.toml")), &config)
        };
        copy(&authority.join("bundle.crt"), "bundle.crt")?;
        if let Some(id) = layout.node_id(host) {
            let pair = issue(AccessRole::Node, id.to_string(), Some(host))?;
            process("node", pair, files::coordinator_config(layout, id, host))?;
            write(&folder.join("regent.service"), NODE_UNIT)?;
        }
        if let Some(service) = layout.service.as_ref().filter(|it| it.hosts.contains(host)) {
            let pair =
                issue(AccessRole::Agent, format!("{}/{}", service.name, host.name), Some(host))?;
            let usual = files::agent_config(layout, service, host);
            let imported = import.as_ref().map(|it| it.agent_config(host, &usual)).transpose()?;
            process("agent", pair, imported.unwrap_or(usual))?;
            write(&folder.join("regent-agent.service"), AGENT_UNIT)?;
            for (name, text) in import.iter().flat_map(|it| it.secrets(host)) {
                let secrets = folder.join("secrets");
                fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(&secrets)
                    .or_internal(failed)?;
                write_secret(&secrets.join(name), &format!("{text}\n"))?;
            }
            for (name, text) in valkey.iter().flat_map(|(files, _)| files) {
                write_secret(&folder.join(name), text)?;
            }
        }
        let script = folder.join("install");
        write(&script, INSTALL_SCRIPT)?;
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).or_internal(failed)?;
    }
    Ok(import)
}

fn write(path: &Path, text: &str) -> CliResult {
    fs::write(path, text).or_internal(|| format!("cannot write {}", path.display()))
}

/// Writes a file with mode 0600. The directory is already private, but the mode also protects
/// copies of the file.
fn write_secret(path: &Path, text: &str) -> CliResult {
    write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
        .or_internal(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests;

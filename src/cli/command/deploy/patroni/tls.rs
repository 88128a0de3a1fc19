//! Imports PostgreSQL's TLS certificate, so that clients see the same one after the migration.
//!
//! With `[postgres.tls]`, the instances verify each other's certificates. If that cannot work, the
//! table is left out, and the settings that Patroni wrote into `postgresql.conf` stay in effect.

use std::path::Path;

use regent_core::spec::Parameters;

use super::keys::{ImportTarget, ImportedSettings, KeyMapping};
use super::report::DecisionTopic;
use super::values::{parse_bool, set_at_path};

/// The parameters that `[postgres.tls]` sets. `ssl_ca_file` is also declared, because PostgreSQL
/// verifies the certificates of clients with it.
pub const TLS_PARAMETERS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];

/// Returns the certificate, key and CA file for `[postgres.tls]`, or the reason why the table cannot
/// be used.
fn tls_files<'a>(all: &'a Parameters, data_dir: &str) -> Result<[&'a str; 3], &'static str> {
    let value = |name: &str| all.get(name).map(String::as_str).filter(|it| !it.is_empty());
    let (Some(cert), Some(key)) = (value("ssl_cert_file"), value("ssl_key_file")) else {
        return Err("Patroni's files do not name the certificate and its key");
    };
    let ca = value("ssl_ca_file").ok_or("ssl_ca_file is not set")?;
    if value("ssl_passphrase_command").is_some() {
        return Err("the key needs a passphrase");
    }
    let files = [cert, key, ca];
    match files.iter().all(|it| it.starts_with('/') && !Path::new(it).starts_with(data_dir)) {
        true => Ok(files),
        false => Err("the files are in the data directory, which a clone replaces"),
    }
}

impl ImportedSettings {
    /// Imports [`TLS_PARAMETERS`] from `all`, the host's parameters.
    pub fn import_tls(&mut self, all: &Parameters, target: ImportTarget<'_>) {
        let is_on = all.get("ssl").map(|it| parse_bool(it) == Ok(true));
        let mapping = if is_on.unwrap_or(all.contains_key("ssl_cert_file")) {
            self.import_certificate(all, target)
        } else {
            || KeyMapping::needless("PostgreSQL will offer TLS with the agent's certificate")
        };
        for name in TLS_PARAMETERS.into_iter().filter(|name| all.contains_key(*name)) {
            self.add_mapping(&format!("postgresql.parameters.{name}"), mapping());
        }
    }

    fn import_certificate(
        &mut self,
        all: &Parameters,
        target: ImportTarget<'_>,
    ) -> fn() -> KeyMapping {
        match tls_files(all, &target.service.data_dir) {
            Ok(files) => {
                for (key, file) in ["cert", "key", "ca"].into_iter().zip(files) {
                    set_at_path(&mut self.agent, &format!("postgres.tls.{key}"), file);
                }
                let text = "The instances will verify each other's certificates with ssl_ca_file, so \
                    each must be valid for its host's IP address. `regent agent adopt` checks that.";
                self.add_decision(DecisionTopic::Tls, text);
                || KeyMapping::unchecked("postgres.tls")
            }
            Err(why) => {
                self.keeps_own_tls = true;
                let text = format!(
                    "PostgreSQL keeps its certificate, but the instances will not verify each \
                     other, because {why}. To change that, add [postgres.tls] to each agent.toml."
                );
                self.add_decision(DecisionTopic::Tls, &text);
                || KeyMapping::needless("the value in postgresql.conf stays in effect")
            }
        }
    }
}

//! `regent pki`: a small certificate authority (CA) kept in a directory, for clusters that have no
//! other CA.
//!
//! Only `rotate check` requires a running cluster. The CA's private key never leaves
//! the directory; processes receive only their own certificates and keys, and the CA bundle.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use regent_core::authz::AccessRole;
use regent_rpc::pki;
use serde_json::{Value, json};
use x509_parser::pem::Pem;
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate};

use super::bundles::CaBundleRollout;
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::table::TextTable;
use crate::render::text;

const BUNDLE_FILE: &str = "bundle.crt";
const COPY_BUNDLE_HINT: &str =
    "copy bundle.crt to the hosts of these processes; they reload it automatically within seconds";

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum PkiCommand {
    /// Create a certificate authority (CA)
    #[command(after_help = "\
Example: create a CA, and certificates for three coordinators and one administrator
  regent pki init --dir pki --trust-domain example.org
  regent pki issue --dir pki node 1
  regent pki issue --dir pki node 2
  regent pki issue --dir pki node 3
  regent pki issue --dir pki admin alice

Every process needs its certificate, its private key and bundle.crt. Never copy ca.key out of the
CA directory.
")]
    Init {
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Validity period of the CA, in days
        #[arg(long, default_value_t = pki::CA_VALIDITY_DAYS)]
        days: u32,
        /// Replace an existing CA, which invalidates every certificate that it signed
        #[arg(long = "overwrite", alias = "force")]
        force: bool,
    },
    /// Issue a certificate
    #[command(after_help = "\
Roles: `node` (a coordinator), agent, router, client, observer, operator, approver, auditor, admin.
The name of a coordinator is its ID, and the name of an agent is <service>/<instance>.

Examples:
  regent pki issue --dir pki node 4
  regent pki issue --dir pki client billing --name-also billing.example.org
  regent pki issue --dir pki node 4 --overwrite         reissue with a new key
")]
    Issue {
        /// Role of the certificate, which determines its permissions
        #[arg(value_parser = parse_role)]
        role: AccessRole,
        /// Name of the person or process that will use the certificate
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Additional DNS names or IP addresses, for TLS clients that verify the host name
        #[arg(long, value_delimiter = ',', value_name = "NAME")]
        name_also: Vec<String>,
        /// Validity period in days; the certificate never expires later than the CA
        #[arg(long, default_value_t = pki::DEFAULT_LEAF_VALIDITY_DAYS)]
        days: u32,
        /// Replace an existing certificate and key
        #[arg(long = "overwrite", alias = "force")]
        force: bool,
    },
    /// Replace the certificate authority in three steps, without interrupting connections
    #[command(after_help = "\
Run the steps in this order, and distribute the files after each one:
  begin    create the new CA, and trust both CAs      then copy bundle.crt to every process
  switch   reissue all certificates with the new CA   then give every process its new files
  finish   trust only the new CA                      then copy bundle.crt to every process

Processes reload their files automatically within seconds. `check` lists the processes that have
not loaded the current bundle.crt. If a step is interrupted, you can run it again.
")]
    Rotate {
        /// Step of the CA replacement to run
        #[arg(value_enum)]
        step: RotationStep,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Show the certificates in a file
    Show {
        /// A PEM file
        file: PathBuf,
    },
}

/// A step of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RotationStep {
    /// Create the new CA, and trust both the old and the new one.
    Begin,
    /// Reissue all certificates with the new CA.
    Switch,
    /// Trust only the new CA.
    Finish,
    /// List the coordinators and agents that have not loaded bundle.crt, and change nothing.
    Check,
}

fn parse_role(text: &str) -> Result<AccessRole, String> {
    text.parse().map_err(|error: regent_core::authz::UnknownRole| error.to_string())
}

/// Runs a subcommand of `regent pki`.
pub async fn run(context: &CommandContext, verb: PkiCommand) -> CliResult {
    match verb {
        PkiCommand::Init { dir, days, force } => {
            let Some(trust) = &context.globals.trust_domain else {
                return Err(CliError::usage(
                    "cannot create a certificate authority without a trust domain",
                )
                .hint(
                    "add --trust-domain NAME, such as example.org; it becomes the first part of \
                     every identity",
                ));
            };
            let made = pki::create_ca(&dir, trust, days, force)
                .map_err(|error| to_cli_error("cannot create the certificate authority", error))?;
            print_issued(context, &made);
            Ok(())
        }
        PkiCommand::Issue { role, name, dir, name_also, days, force } => {
            let what = format!("cannot issue a certificate for {role}/{name}");
            let request = pki::CertificateRequest { role, name, names: name_also, days, force };
            let made = pki::issue(&dir, &request).map_err(|error| to_cli_error(&what, error))?;
            print_issued(context, &made);
            Ok(())
        }
        PkiCommand::Rotate { step, dir } => {
            let step = match step {
                RotationStep::Begin => pki::CaRotationStep::Begin,
                RotationStep::Switch => pki::CaRotationStep::Switch,
                RotationStep::Finish => pki::CaRotationStep::Finish,
                RotationStep::Check => return check_bundle_rollout(context, &dir).await,
            };
            if !matches!(step, pki::CaRotationStep::Begin) {
                warn_of_missed_step(context, &dir).await;
            }
            let done = pki::rotate(&dir, step)
                .map_err(|error| to_cli_error("cannot rotate the certificate authority", error))?;
            context.out.print(
                || json!({ "written": done.written, "next": done.next }),
                || {
                    let written: Vec<String> = done
                        .written
                        .iter()
                        .map(|path| format!("wrote {}", path.display()))
                        .collect();
                    format!("{}\nnext: {}", written.join("\n"), done.next)
                },
            );
            Ok(())
        }
        PkiCommand::Show { file } => show(context, file),
    }
}

async fn check_bundle_rollout(context: &CommandContext, dir: &Path) -> CliResult {
    let all = CaBundleRollout::fetch(context, &dir.join(BUNDLE_FILE)).await?;
    context.out.print(
        || json!({"loaded": all.loaded, "lacking": all.lacking, "unknown": all.unknown}),
        || format!("{} coordinators and agents have loaded {BUNDLE_FILE}", all.loaded.len()),
    );
    match all.rotation_risk() {
        None => Ok(()),
        Some(risk) => Err(CliError::refused("the next step of the CA rotation is not safe yet")
            .with_cause_text(risk)
            .hint(COPY_BUNDLE_HINT)),
    }
}

/// Warns if some processes have not loaded the CA bundle of the previous rotation step. It never
/// blocks the step, because the CA's host may be unable to reach the coordinators.
async fn warn_of_missed_step(context: &CommandContext, dir: &Path) {
    let note = match CaBundleRollout::fetch(context, &dir.join(BUNDLE_FILE))
        .await
        .map(|all| all.rotation_risk())
    {
        Ok(None) => return,
        Ok(Some(risk)) => format!(
            "warning: {risk}. Do not distribute the files of this step until these processes have \
             loaded the {BUNDLE_FILE} of the previous step"
        ),
        Err(error) => format!(
            "note: cannot check which processes have loaded {BUNDLE_FILE} ({}); run `regent pki rotate \
             check` on a host that can reach the coordinators",
            error.what
        ),
    };
    context.out.note(&note);
}

pub fn to_cli_error(what: &str, error: pki::PkiError) -> CliError {
    use pki::PkiError as E;
    let base = match &error {
        E::Exists { .. } | E::Order(_) => CliError::refused(what),
        E::Request(_) | E::Content { .. } => CliError::usage(what),
        E::File { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            CliError::usage(what).hint("create a certificate authority first: `regent pki init`")
        }
        E::File { .. } | E::Make(_) => CliError::internal(what),
    };
    base.caused_by(error)
}

fn print_issued(context: &CommandContext, made: &pki::IssuedCertificate) {
    let valid_ms = u64::try_from(made.valid_for.as_millis()).unwrap_or(u64::MAX);
    context.out.print(
        || {
            json!({
                "spiffe": made.spiffe,
                "cert": made.cert,
                "key": made.key,
                "valid_for_ms": valid_ms,
            })
        },
        || {
            let mut table = TextTable::pairs();
            table.pair("identity", &made.spiffe);
            table.pair("certificate", made.cert.display());
            table.pair("key", made.key.display());
            table.pair("valid for", duration::format_rounded(valid_ms));
            table.to_string()
        },
    );
}

/// The fields of an X.509 certificate that `regent pki show` prints.
struct CertificateSummary {
    uris: Vec<String>,
    subject: String,
    issuer: String,
    serial: String,
    is_ca: bool,
    not_before_ms: u64,
    not_after_ms: u64,
}

fn show(context: &CommandContext, file: PathBuf) -> CliResult {
    let what = || format!("cannot read {} as certificates", file.display());
    let bytes =
        std::fs::File::open(&file).and_then(regent_rpc::text::read_bytes_limited).or_usage(what)?;
    let pem = regent_rpc::tls::plain_pem(&bytes);
    let mut all = Vec::new();
    for part in Pem::iter_from_buffer(pem.as_bytes()) {
        let part = part.or_usage(what)?;
        if part.label == "CERTIFICATE" {
            let certificate = part.parse_x509().or_usage(what)?;
            all.push(summarize_certificate(&certificate));
        }
    }
    if all.is_empty() {
        return Err(CliError::usage(what()).with_cause_text("the file contains no certificate"));
    }
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    context.out.print(
        || json!(all.iter().map(|one| as_json(one, now_ms)).collect::<Vec<_>>()),
        || all.iter().map(|one| as_text(one, now_ms)).collect::<Vec<_>>().join("\n"),
    );
    Ok(())
}

fn summarize_certificate(certificate: &X509Certificate<'_>) -> CertificateSummary {
    let ms = |at: x509_parser::time::ASN1Time| {
        u64::try_from(at.timestamp()).unwrap_or(0).saturating_mul(1_000)
    };
    let mut uris = Vec::new();
    for extension in certificate.extensions() {
        if let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() {
            uris.extend(names.general_names.iter().filter_map(|name| match name {
                GeneralName::URI(uri) => Some((*uri).to_owned()),
                _ => None,
            }));
        }
    }
    CertificateSummary {
        uris,
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        serial: text::hex(certificate.raw_serial()),
        is_ca: certificate.is_ca(),
        not_before_ms: ms(certificate.validity().not_before),
        not_after_ms: ms(certificate.validity().not_after),
    }
}

fn as_json(one: &CertificateSummary, now_ms: u64) -> Value {
    json!({
        "uris": one.uris,
        "subject": one.subject,
        "issuer": one.issuer,
        "serial": one.serial,
        "authority": one.is_ca,
        "not_before": text::timestamp(one.not_before_ms),
        "not_after": text::timestamp(one.not_after_ms),
        "expires_in_ms": one.not_after_ms.saturating_sub(now_ms),
    })
}

fn as_text(one: &CertificateSummary, now_ms: u64) -> String {
    let mut table = TextTable::pairs();
    table.pair("identity", one.uris.join(", "));
    table.pair("subject", &one.subject);
    table.pair("issuer", &one.issuer);
    table.pair("serial", &one.serial);
    table.pair("is a CA", if one.is_ca { "yes" } else { "no" });
    table.pair("valid from", text::timestamp(one.not_before_ms));
    let left = match one.not_after_ms.saturating_sub(now_ms) {
        0 => "EXPIRED".to_owned(),
        left => format!("in {}", duration::format_rounded(left)),
    };
    table.pair("valid until", format!("{} ({left})", text::timestamp(one.not_after_ms)));
    table.to_string()
}

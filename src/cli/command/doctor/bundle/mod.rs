//! `regent doctor --bundle`: writes a support bundle, which is one archive with the information
//! that is needed to diagnose an incident. See docs/support-bundle.md.
//!
//! `cluster` and `host` collect the items. They pass declarations and configuration files through
//! `allow_list`, which hides every value that could be a secret and adds it to `known_secrets`.
//! `redact` then removes those values from all other text, and `archive` applies the size limit.
//!
//! A source that fails never fails the command, because a bundle is needed most when the cluster is
//! broken. Its item is listed as missing instead.

mod allow_list;
mod archive;
mod cluster;
mod config_file;
mod files;
mod host;
mod item;
mod known_secrets;
mod logs;
mod program;
mod redact;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use self::archive::Bundle;
use self::known_secrets::KnownSecrets;
use self::redact::Redactor;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::private_file::StagedFile;

/// Time that each stage of the collection gets in addition to two request timeouts. It covers the
/// fixed waits of `regent status` for slow coordinators.
const STAGE_MARGIN: Duration = Duration::from_secs(10);

/// The options of `doctor` that write a support bundle.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Support bundle")]
pub struct BundleArgs {
    /// Write a support bundle to this .tar.gz file, instead of printing the findings
    #[arg(long, value_name = "FILE", conflicts_with_all = ["all", "fail_on", "ignore"])]
    pub bundle: Option<PathBuf>,
    /// Overwrite an existing file
    #[arg(long, requires = "bundle")]
    overwrite: bool,
    /// Size limit of the bundle before compression, in MiB. Logs keep their newest lines
    #[arg(long, value_name = "N", default_value_t = 20, requires = "bundle")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1024))]
    max_mib: u16,
    /// Configuration file of a coordinator or an agent on this host, in addition to those in
    /// /etc/regent. Repeat the option for more files
    #[arg(long, value_name = "FILE", requires = "bundle")]
    host_config: Vec<PathBuf>,
    /// Also include this log file. Repeat the option for more files
    #[arg(long, value_name = "FILE", requires = "bundle")]
    include_log: Vec<PathBuf>,
    /// Also include the log of PostgreSQL or another managed server, which may contain row data
    #[arg(long, requires = "bundle")]
    include_database_log: bool,
}

impl BundleArgs {
    fn max_bytes(&self) -> usize {
        usize::from(self.max_mib) << 20
    }
}

/// Collects the bundle for one service or for all, and writes it to `path`.
pub async fn run(
    context: &CommandContext,
    service: Option<&str>,
    path: &Path,
    args: &BundleArgs,
) -> CliResult {
    if path.symlink_metadata().is_ok() && !args.overwrite {
        return Err(CliError::usage(format!("{} already exists", path.display()))
            .hint("choose another file name, or add --overwrite"));
    }
    let cannot_write = || format!("cannot write {}", path.display());
    let file = StagedFile::for_path(path).or_usage(cannot_write)?;

    // The cluster and the host are read at the same time, and each of them in two stages.
    let stage_limit = context.globals.timeout.saturating_mul(2).saturating_add(STAGE_MARGIN);
    context.out.note(&format!(
        "Collecting from the coordinators and from this host. This takes at most {} s.",
        stage_limit.as_secs().saturating_mul(2)
    ));
    let mut secrets = KnownSecrets::default();
    let (mut items, host) = tokio::join!(
        cluster::collect(context, service, stage_limit, &mut secrets),
        host::collect(context, args, stage_limit),
    );
    items.extend(host.items);
    secrets.merge(host.secrets);

    context.out.note("Removing secrets and writing the archive.");
    let warnings = std::mem::take(&mut secrets.warnings);
    let redactor = Redactor::new(secrets, &items)
        .or_internal(|| "cannot prepare the search for secrets".to_owned())?;
    let items = items.into_iter().map(|item| redactor.redact_item(item)).collect();
    let warnings = warnings.iter().map(|text| redactor.redact_text(text)).collect();
    let bundle = Bundle::within_limit(items, warnings, args.max_bytes());
    bundle.write(file.file(), &directory_name(path)).or_internal(cannot_write)?;
    let size_bytes = file.file().metadata().or_internal(cannot_write)?.len();
    file.finish().or_internal(cannot_write)?;

    context.out.print(
        || {
            let (items, warnings) = (bundle.items_json(), &bundle.warnings);
            let file = path.display().to_string();
            json!({ "file": file, "bytes": size_bytes, "items": items, "warnings": warnings })
        },
        || {
            let (path, size_kib) = (path.display(), size_bytes.div_ceil(1024));
            format!("Wrote {path} ({size_kib} KiB): {}", bundle.contents())
        },
    );
    Ok(())
}

/// Returns the name of the directory into which the archive unpacks. It follows the file's name, so
/// that the bundles of several hosts can be unpacked side by side.
fn directory_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.strip_suffix(".tar.gz").or_else(|| name.strip_suffix(".tgz"));
    stem.filter(|stem| !stem.is_empty() && !stem.starts_with('.'))
        .map_or_else(|| "regent-bundle".to_owned(), str::to_owned)
}

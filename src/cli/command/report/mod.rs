//! `regent report`: generates the post-mortem of an operation, such as a failover
//! (docs/reports.md).
//!
//! `sources` and `trail` read the data from the coordinators. The other modules do no I/O, and turn
//! that data into a page.

mod compose;
mod impact;
mod sections;
mod sources;
#[cfg(test)]
mod tests;
mod timeline;
mod trail;
mod wording;

use regent_cli_base::page::ReportPage;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::{self, Output};

/// Options of `report`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent report orders
  regent report 1672 --format html > failover.html

The report includes audit records only if your certificate has the auditor or admin role.
")]
pub struct ReportArgs {
    /// Number of an operation (see `regent operations list`), or a service for its latest operation
    operation: String,
    /// Number of the operation, if the first argument is a service
    number: Option<u64>,
    /// Format of the report [default: md, or json with `-o json`]
    #[arg(long, value_enum)]
    format: Option<ReportFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ReportFormat {
    #[value(alias = "markdown")]
    Md,
    Html,
    Json,
}

pub async fn run(context: &CommandContext, args: ReportArgs) -> CliResult {
    let out = match args.format {
        Some(ReportFormat::Json) => Output { format: render::OutputFormat::Json },
        Some(_) if context.out.is_json() => {
            return Err(CliError::usage("--format conflicts with -o json")
                .hint("use only one of the two options"));
        }
        _ => context.out,
    };
    let cluster = ClusterClient::open(&context.globals)?;
    let page = match (args.operation.parse(), args.number) {
        (Ok(id), None) => generate(&cluster, None, id).await?,
        (_, id) => generate(&cluster, Some(&args.operation), id.unwrap_or(0)).await?,
    };
    let is_html = args.format == Some(ReportFormat::Html);
    out.print_verbatim(|| page.json(), || if is_html { page.html() } else { page.markdown() });
    Ok(())
}

/// Generates the report of operation `id`. If a service is given, an `id` of 0 selects its latest
/// operation.
///
/// # Errors
/// Fails if the operation cannot be read. Any other data that cannot be read is noted in the report
/// instead.
pub async fn generate(
    cluster: &ClusterClient,
    service: Option<&str>,
    id: u64,
) -> CliResult<ReportPage> {
    Ok(compose::page(&sources::read(cluster, service, id).await?))
}

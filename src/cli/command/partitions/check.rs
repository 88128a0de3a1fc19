//! Implements `regent partitions check`, which reports the schema changes needed for active-active
//! replication. It does not modify the database.

use std::path::PathBuf;
use std::time::Duration;

use regent_engine::postgres::dsn::DsnLogin;
use regent_engine::postgres::partitions::{SchemaCatalog, SchemaFinding, SchemaReport, check};
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Timeout for the login and all queries together, because a frozen server accepts connections but
/// never answers.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPT_HEAD: &str = "\
-- Run with `psql -X -v ON_ERROR_STOP=1 -f FILE` as the owner of the tables, outside a transaction.
-- If a lock times out, run the check again to get the remaining statements.
SET client_encoding = 'UTF8'; SET standard_conforming_strings = on;
";

/// Options of `partitions check`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent partitions check 'host=db1 user=app dbname=shop'
  regent partitions check postgresql://app@db1/shop --shared currencies,logins --sql > fixes.sql

The check needs no coordinators and no special privileges, and changes nothing. It reads the
password from PGPASSWORD.
Exit codes: 0 the schema is ready, or --sql printed a script; 1 changes are needed; 2 invalid input;
3 the database is unreachable.
")]
pub struct PartitionsCheckArgs {
    /// Connection string or URI of the database, on a primary or a standby
    dsn: String,
    /// CA certificate of the database server; enables TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// The integer column that assigns each row to a partition (a set of rows that only one site
    /// may write)
    #[arg(long, default_value = "part", value_parser = parse_column_name)]
    column: String,
    /// Tables that only one site writes and both sites read, such as currencies or logins
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    shared: Vec<String>,
    /// Tables to exclude from replication
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    local: Vec<String>,
    /// Print all statements as one psql script, in the order in which they must run
    #[arg(long)]
    sql: bool,
}

fn parse_column_name(text: &str) -> Result<String, &'static str> {
    (1..=63)
        .contains(&text.len())
        .then(|| text.to_owned())
        .ok_or("a column name must be 1 to 63 bytes long")
}

pub(super) async fn run(context: &CommandContext, args: PartitionsCheckArgs) -> CliResult {
    let report = check(&read_catalog(&args).await?, &args.shared, &args.local)
        .or_usage(|| "cannot check the schema".to_owned())?;
    if report.tables.is_empty() {
        return Err(CliError::usage("the database has no tables")
            .hint("specify the application's database with dbname= in the connection string"));
    }
    if args.sql {
        return print_script(context, &report);
    }
    context.out.print(|| as_json(&report), || render_report(&report));
    let lacking = report.tables.values().filter(|(_, found)| !found.is_empty()).count();
    if lacking == 0 {
        return if report.server.is_empty() {
            Ok(())
        } else {
            Err(CliError::refused("all tables are ready, but the server's configuration is not"))
        };
    }
    let hint = match report.fix_script() {
        Some(_) => {
            "add --sql to get these statements as a script, in the right order and with lock \
             timeouts"
        }
        None => {
            "first fix the items marked \"by hand\"; --sql then prints a script for the rest, \
             with lock timeouts"
        }
    };
    Err(CliError::refused(format!("{lacking} of {} tables are not ready", report.tables.len()))
        .hint(hint))
}

async fn read_catalog(args: &PartitionsCheckArgs) -> CliResult<SchemaCatalog> {
    const HINT: &str =
        "use the form 'host=... user=... dbname=...'; for TLS, omit sslmode and add --dsn-ca FILE";
    let login = DsnLogin::new(&args.dsn, args.dsn_ca.as_deref(), |name| std::env::var(name).ok());
    let login = login
        .or_usage(|| "cannot use this connection string".to_owned())
        .map_err(|error| error.hint(HINT))?;
    if !login.has_hosts() {
        return Err(CliError::usage("the connection string does not specify a host").hint(HINT));
    }
    let unread = |why: String| CliError::unreachable("cannot read the schema").with_cause_text(why);
    let read = tokio::time::timeout(READ_TIMEOUT, SchemaCatalog::read(login, &args.column)).await;
    read.map_err(|_| unread("the database did not respond within a minute".to_owned()))?
        .map_err(|error| unread(error.server_message()))
}

fn print_script(context: &CommandContext, report: &SchemaReport) -> CliResult {
    let Some(script) = report.fix_script() else {
        let manual = report.findings().filter(|(_, it)| it.needs_manual_fix());
        let error =
            CliError::refused("cannot generate a script until you fix these problems by hand");
        return Err(manual.fold(error, |error, (table, it)| {
            error.with_cause_text(format!("{table}: {}; {}", it.problem, it.advice))
        }));
    };
    let statements = script.iter().map(|statement| format!("{statement};\n"));
    context.out.print_verbatim(
        || as_json(report),
        || SCRIPT_HEAD.to_owned() + &statements.collect::<String>(),
    );
    for it in &report.server {
        context.out.note(&format!("warning: {}; {}", it.problem, it.advice));
    }
    for (table, it) in report.findings().filter(|(_, it)| !it.advice.is_empty()) {
        context.out.note(&format!("warning: {table}: {}", it.advice));
    }
    Ok(())
}

fn as_json(report: &SchemaReport) -> Value {
    let one = |it: &SchemaFinding| {
        let statements = Value::from_iter(it.fix_statements());
        json!({ "rule": it.rule, "problem": it.problem, "advice": it.advice, "statements": statements })
    };
    let all = |found: &[SchemaFinding]| Value::from_iter(found.iter().map(one));
    let tables = report.tables.iter().map(|(name, (kind, found))| {
        json!({ "name": name, "kind": kind.as_str(), "findings": all(found) })
    });
    json!({
        "server": all(&report.server),
        "tables": Value::from_iter(tables),
        "script": report.fix_script(),
    })
}

fn render_report(report: &SchemaReport) -> String {
    let tables = report
        .tables
        .iter()
        .map(|(name, (kind, found))| (format!("{name} ({})", kind.as_str()), found));
    let mut lines = Vec::new();
    for (title, found) in [("the server".to_owned(), &report.server)].into_iter().chain(tables) {
        lines.push(if found.is_empty() { format!("{title}: ready") } else { title });
        for it in found {
            lines.push(format!("  - {}", it.problem));
            if !it.advice.is_empty() {
                lines.push(format!(
                    "    {}: {}",
                    if it.needs_manual_fix() { "by hand" } else { "note" },
                    it.advice
                ));
            }
            lines.extend(it.fix_statements().map(|statement| format!("      {statement};")));
        }
    }
    lines.join("\n")
}

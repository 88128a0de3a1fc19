//! Implements `regent audit`, which lists and exports the audit log and checks that no record has
//! been modified.
//!
//! `verify` trusts no coordinator: it recomputes every hash locally.

use std::io::{BufRead, BufWriter, Write};
use std::path::{Path, PathBuf};

use regent_core::id::Revision;
use regent_core::state::audit::{AuditChainVerifier, AuditHash, AuditRecord};
use regent_core::time::WallMs;
use regent_rpc::convert::audit;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::audit::{fetch_audit_head, stream};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::private_file::StagedFile;
use crate::render::table::TextTable;
use crate::render::{json, progress, text};

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum AuditCommand {
    /// List the records of the audit log
    #[command(after_help = "\
Examples:
  regent audit list --last 20
  regent audit list --from 1000 --limit 50 -o json
")]
    List(AuditRangeArgs),
    /// Check the hash chain of the audit log or of an export, and report missing records
    #[command(after_help = "\
Examples:
  regent audit verify
  regent audit verify --file audit.jsonl

The exit code is 1 if a record was modified, or is missing on all coordinators. If the retention
limit (audit.keep_records) has deleted old records, the remaining ones are verified, and the
output shows the anchor: the number and hash of the last deleted record. With --from, every record
from that number on must exist.
")]
    Verify {
        /// Record to start at; default: the oldest retained record, or the first one in the file
        #[arg(long, value_name = "NUMBER")]
        from: Option<u64>,
        /// Verify this exported file instead, without contacting a coordinator
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Export the audit log as JSON lines, oldest record first
    #[command(after_help = "\
Example: export only the records that were added since an earlier export
  regent audit export --from 41822 --file audit.jsonl
")]
    Export {
        /// Number of the first record to export; 0: the oldest retained record
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        from: u64,
        /// File to write; default: stdout
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

/// Which records.
#[derive(Clone, Debug, clap::Args)]
pub struct AuditRangeArgs {
    /// Show this many of the newest records
    #[arg(long, value_name = "N", default_value_t = 50, conflicts_with = "from")]
    pub last: u64,
    /// Show the records starting at this number
    #[arg(long, value_name = "NUMBER")]
    pub from: Option<u64>,
    /// With --from: show at most this many records
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        requires = "from",
        hide_default_value = true
    )]
    pub limit: u64,
}

/// Runs a subcommand of `regent audit`.
pub async fn run(context: &CommandContext, verb: AuditCommand) -> CliResult {
    if let AuditCommand::Verify { file: Some(path), from } = &verb {
        return verify_file(context, path, *from);
    }
    let cluster = ClusterClient::open(&context.globals)?;
    match verb {
        AuditCommand::List(range) => list(context, &cluster, range).await,
        AuditCommand::Verify { from, .. } => verify(context, &cluster, from).await,
        AuditCommand::Export { from, file } => export(context, &cluster, from, file).await,
    }
}

async fn list(
    context: &CommandContext,
    cluster: &ClusterClient,
    range: AuditRangeArgs,
) -> CliResult {
    let request = match range.from {
        Some(from) => v1::ListAuditRequest { from, limit: range.limit, last: 0 },
        None => v1::ListAuditRequest { from: 0, limit: 0, last: range.last },
    };
    let mut records = Vec::new();
    stream(cluster, request, |record| {
        records.push(record);
        Ok(())
    })
    .await?;
    context.out.table(
        || json!(records.iter().map(json::audit_record).collect::<Vec<_>>()),
        || {
            let mut table = TextTable::new(["number", "at", "who", "what", "on", "outcome", "why"]);
            for record in &records {
                table.row([
                    record.number.to_string(),
                    format_timestamp(record.at_ms),
                    record.who.clone(),
                    record.what.clone(),
                    record.resource.clone(),
                    record.outcome_reason.as_ref().map_or(&record.outcome, |it| &it.text).clone(),
                    record.why_reason.as_ref().map_or(&record.why, |it| &it.text).clone(),
                ]);
            }
            // Fit the table only to a terminal. In a pipe, each record stays on one line for
            // `grep`.
            if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
                table.fit_to_screen()
            } else {
                table
            }
        },
    );
    Ok(())
}

/// Formats a record's timestamp. Returns an empty string for 0, because Raft membership changes
/// carry no wall-clock time.
fn format_timestamp(at_ms: u64) -> String {
    if at_ms == 0 { String::new() } else { text::timestamp(at_ms) }
}

async fn export(
    context: &CommandContext,
    cluster: &ClusterClient,
    from: u64,
    file: Option<PathBuf>,
) -> CliResult {
    let request = v1::ListAuditRequest { from, limit: 0, last: 0 };
    let what = || match &file {
        Some(path) => format!("cannot write {}", path.display()),
        None => "cannot write to stdout".to_owned(),
    };
    // Hide the progress bar when exporting to stdout, where it would be mixed with the records.
    let bar = match &file {
        Some(_) => {
            let head = fetch_audit_head(cluster).await?.number;
            progress::count_bar(context.out, "records", (head + 1).saturating_sub(from.max(1)))
        }
        None => progress::hidden(),
    };
    // Write to a temporary file first. The file being replaced may be the only copy of its records,
    // and a truncated export would still pass verification.
    let staged_file = file.as_deref().map(StagedFile::for_path).transpose().or_usage(what)?;
    let mut sink: Box<dyn Write + Send> = match &staged_file {
        Some(staged_file) => Box::new(BufWriter::new(staged_file.file())),
        None => Box::new(BufWriter::new(std::io::stdout())),
    };
    let (mut count, mut gaps) = (0u64, RecordGaps::new(from));
    let written = stream(cluster, request, |record| {
        count += 1;
        gaps.add(record.number);
        bar.inc(1);
        writeln!(sink, "{}", json::audit_record(&record)).or_internal(what)
    })
    .await;
    bar.finish_and_clear();
    written?;
    sink.flush().or_internal(what)?;
    drop(sink);
    staged_file.map_or(Ok(()), StagedFile::finish).or_internal(what)?;
    let kept_from = first_retained_record(cluster, &gaps.missing).await;
    let deleted = if from == 0 { gaps.take_deleted(kept_from) } else { None };
    if let Some(last) = deleted {
        let first = last + 1;
        context
            .out
            .note(&format!("the export starts at record {first}: {}", retention_message(first)));
    }
    if let Some((first, _)) = gaps.missing.first() {
        let why = match *first < kept_from {
            true => retention_message(kept_from),
            false => "none of the reachable coordinators has these records".to_owned(),
        };
        context.out.note(&format!(
            "warning: the export is missing {}: {why}",
            describe_gaps(&gaps.missing)
        ));
    }
    if let Some(path) = &file {
        let result = || {
            json!({ "records": count, "file": path, "missing": gaps.missing,
                   "kept_from": deleted.map_or(kept_from, |last| last + 1) })
        };
        context.out.print(result, || format!("{count} records in {}", path.display()));
    }
    Ok(())
}

/// Returns the number of the oldest retained record; `missing` records before it were deleted by
/// the retention limit, not lost. Call this after reading the records, because retention advances
/// meanwhile. Returns 1 if the query fails, so that all missing records count as lost.
async fn first_retained_record(cluster: &ClusterClient, missing: &[(u64, u64)]) -> u64 {
    if missing.is_empty() {
        return 1;
    }
    fetch_audit_head(cluster).await.map_or(1, |head| head.kept_from.max(1))
}

fn retention_message(kept_from: u64) -> String {
    format!("the retention limit (audit.keep_records) has deleted the records before {kept_from}")
}

/// Tracks the record numbers that are missing from an export.
struct RecordGaps {
    next_expected: u64,
    /// First and last number of each gap.
    missing: Vec<(u64, u64)>,
}

impl RecordGaps {
    fn new(from: u64) -> Self {
        Self { next_expected: from.max(1), missing: Vec::new() }
    }

    fn add(&mut self, number: u64) {
        if number > self.next_expected {
            self.missing.push((self.next_expected, number - 1));
        }
        self.next_expected = number.saturating_add(1);
    }

    /// Removes the records before `kept_from` from a gap at the start of the log, because the
    /// retention limit deleted them. Returns the last removed number, or `None` if there is no such
    /// gap.
    fn take_deleted(&mut self, kept_from: u64) -> Option<u64> {
        let gap = self.missing.first_mut().filter(|gap| gap.0 == 1 && kept_from > 1)?;
        let last = gap.1.min(kept_from - 1);
        gap.0 = last + 1;
        self.missing.retain(|(first, last)| first <= last);
        Some(last)
    }
}

/// Formats ranges of missing records, such as "record 3, records 7 to 9".
pub fn describe_gaps(gaps: &[(u64, u64)]) -> String {
    let one = |(first, last): &(u64, u64)| match first == last {
        true => format!("record {first}"),
        false => format!("records {first} to {last}"),
    };
    gaps.iter().map(one).collect::<Vec<_>>().join(", ")
}

async fn verify(
    context: &CommandContext,
    cluster: &ClusterClient,
    asked: Option<u64>,
) -> CliResult {
    let from = asked.unwrap_or(1).max(1);
    // Read the head of the chain first. Records may be added during the check, but all records up
    // to this head must exist.
    let head = fetch_audit_head(cluster).await?;
    let bar = progress::count_bar(context.out, "records", head.number);
    let mut chain = ChainVerifier { head_number: head.number, ..ChainVerifier::new(Some(from)) };
    let request = v1::ListAuditRequest { from, ..v1::ListAuditRequest::default() };
    let followed = stream(cluster, request, |record| {
        bar.set_position(record.number);
        chain.add(record_from_proto(record)?)
    })
    .await;
    bar.finish_and_clear();
    followed?;
    chain.check_reaches_head(head.number, &head.hash)?;
    chain.first_retained = first_retained_record(cluster, chain.walk.gaps()).await;
    if asked.is_none() {
        chain.walk.ignore_gaps_before(chain.first_retained);
    }
    chain.check_no_gaps()?;
    chain.report(context);
    Ok(())
}

/// Verifies an exported audit log without contacting a coordinator.
fn verify_file(context: &CommandContext, path: &Path, from: Option<u64>) -> CliResult {
    let what = || format!("cannot read {}", path.display());
    let file = std::fs::File::open(path).or_usage(what)?;
    let mut chain = ChainVerifier::new(from);
    for (at, line) in std::io::BufReader::new(file).lines().enumerate() {
        let line = line.or_usage(what)?;
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() {
            continue;
        }
        let record = parse_exported_record(line).ok_or_else(|| {
            CliError::usage(format!("line {} of {} is not an audit record", at + 1, path.display()))
                .hint("specify a file that was written by `regent audit export`")
        })?;
        chain.add(record)?;
    }
    if chain.walk.anchor().is_none() {
        return Err(CliError::refused(format!("{} contains no audit record", path.display()))
            .hint(
                "a failed export can leave an empty file: export again, and check the exit code",
            ));
    }
    chain.check_no_gaps()?;
    chain.report(context);
    Ok(())
}

/// Converts an audit record from its protobuf form.
pub fn record_from_proto(record: v1::AuditRecord) -> CliResult<AuditRecord> {
    audit::record_from_proto(record)
        .or_internal(|| "the coordinator sent a malformed audit record".to_owned())
}

/// Parses one line of an export, as [`json::audit_record`] wrote it. Returns `None` if the line is
/// malformed.
fn parse_exported_record(line: &str) -> Option<AuditRecord> {
    let value: Value = serde_json::from_str(line).ok()?;
    let number = |name: &str| value.get(name)?.as_u64();
    let text = |name: &str| value.get(name)?.as_str().map(str::to_owned);
    let hash = |name: &str| text::unhex(value.get(name)?.as_str()?)?.try_into().ok();
    Some(AuditRecord {
        number: number("number")?,
        revision: Revision(number("revision")?),
        incarnation: number("incarnation")?,
        at: WallMs(number("at_ms")?),
        who: text("who")?,
        what: text("what")?,
        resource: text("resource")?,
        why: text("why")?.into(),
        outcome: text("outcome")?.into(),
        before: hash("before")?,
        hash: hash("hash")?,
    })
}

/// Verifies the hash chain of the audit log, one record at a time.
#[derive(Default)]
struct ChainVerifier {
    walk: AuditChainVerifier,
    /// Number of the oldest record that the coordinator retains. The retention limit has deleted
    /// all earlier records.
    first_retained: u64,
    /// Number of the newest record when verification began. Its hash is compared with the head hash
    /// that the coordinator reported then.
    head_number: u64,
    head_hash: Option<AuditHash>,
}

impl ChainVerifier {
    /// Creates a verifier for a chain that must begin with record number `from`. `None` accepts any
    /// first record, as in an incremental export.
    fn new(from: Option<u64>) -> Self {
        Self { walk: AuditChainVerifier::new(from), ..Self::default() }
    }

    fn add(&mut self, record: AuditRecord) -> CliResult {
        self.walk.verify_next_record(&record).map_err(|fault| {
            CliError::refused("the hash chain of the audit log is broken").caused_by(fault).hint(
                "compare with the other coordinators (--endpoints) and with an earlier export",
            )
        })?;
        if record.number == self.head_number {
            self.head_hash = Some(record.hash);
        }
        Ok(())
    }

    fn check_reaches_head(&self, number: u64, hash: &[u8]) -> CliResult {
        if self.walk.end().number < number {
            return Err(CliError::refused("the audit log is incomplete").with_cause_text(format!(
                "the last record received is {}, but the log should end at record {number} or \
                 later",
                self.walk.end().number
            )));
        }
        match self.head_hash {
            Some(seen) if seen[..] != *hash => Err(CliError::refused(
                "the hash chain of the audit log is broken",
            )
            .with_cause_text(format!(
                "record {number} has hash {}, but the coordinator reported {} for it",
                text::hex(&seen),
                text::hex(hash)
            ))),
            _ => Ok(()),
        }
    }

    fn check_no_gaps(&self) -> CliResult {
        let Some((first, _)) = self.walk.gaps().first() else { return Ok(()) };
        let error = CliError::refused("the audit log is incomplete")
            .with_cause_text(format!("missing: {}", describe_gaps(self.walk.gaps())));
        if *first < self.first_retained {
            return Err(error.with_cause_text(retention_message(self.first_retained)).hint(
                "omit --from to verify the remaining records, or use --endpoints to query a \
                 coordinator that retains more",
            ));
        }
        Err(error.hint(
            "none of the reachable coordinators has these records; look for them in earlier \
             exports, and verify the rest with --from",
        ))
    }

    fn report(&self, context: &CommandContext) {
        let (anchor, end) = (self.walk.anchor(), self.walk.end());
        let (first, last) = (anchor.map_or(0, |it| it.number + 1), end.number);
        let count = anchor.map_or(0, |it| last - it.number);
        let anchor = anchor.filter(|it| it.number > 0).map(|it| (it.number, text::hex(&it.hash)));
        let hash = text::hex(&end.hash);
        context.out.print(
            || {
                let anchor = anchor.as_ref().map(|it| json!({ "number": it.0, "hash": it.1 }));
                json!({ "verified": true, "records": count, "first": first, "last": last,
                       "head": hash, "anchor": anchor })
            },
            || {
                let lines = [
                    Some(format!(
                        "the audit log's hash chain verifies: {count} records, {first} to {last}"
                    )),
                    (self.first_retained > 1).then(|| retention_message(first)),
                    anchor
                        .as_ref()
                        .map(|(number, hash)| format!("anchor {hash} (record {number})")),
                    Some(format!("head {hash}")),
                ];
                Vec::from_iter(lines.into_iter().flatten()).join("\n")
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use regent_core::state::audit::AuditChainPosition;

    use super::*;

    fn records(count: u64) -> Vec<AuditRecord> {
        let mut end = AuditChainPosition::default();
        (1..=count)
            .map(|number| {
                let mut record = AuditRecord {
                    number,
                    revision: Revision(number * 3),
                    incarnation: 1,
                    at: WallMs(1_700_000_000_000 + number),
                    who: "admin/root".into(),
                    what: "services.write".into(),
                    resource: "orders".into(),
                    why: "a \"test\"\n".into(),
                    outcome: "done".into(),
                    before: end.hash,
                    hash: [0; 32],
                };
                record.hash = record.computed_hash();
                end = AuditChainPosition { number, hash: record.hash };
                record
            })
            .collect()
    }

    #[test]
    fn an_exported_record_comes_back_as_it_was_and_still_verifies() {
        let mut chain = ChainVerifier::default();
        for record in records(3) {
            let line = json::audit_record(&audit::record_to_proto(&record)).to_string();
            let back = parse_exported_record(&line).expect("our own line");
            assert_eq!(back, record);
            chain.add(back).expect("it follows");
        }
        assert_eq!(chain.walk.end().number, 3);
    }

    /// docs/internals/formats.md
    #[test]
    fn formats_of_exports_are_read_and_written_as_each_release_did() {
        let encode = |record: &AuditRecord| {
            json::audit_record(&audit::record_to_proto(record)).to_string().into_bytes()
        };
        let decode = |bytes: &[u8]| {
            let record = std::str::from_utf8(bytes).ok().and_then(parse_exported_record);
            let record = record.filter(|record| record.computed_hash() == record.hash);
            record.ok_or_else(|| "no audit record, or one that does not give its hash".to_owned())
        };
        let home = env!("CARGO_MANIFEST_DIR");
        let format = regent_formats::Format::new(home, "audit-export", &encode, &decode);
        format.check_cases(vec![("record", records(2).remove(1))]);
    }

    #[test]
    fn a_changed_a_missing_and_a_cut_off_record_are_all_noticed() {
        let all = records(4);
        let mut changed = all.clone();
        changed[2].outcome = "refused".into();
        let mut missing = all.clone();
        missing.remove(1);
        for wrong in [changed, missing] {
            let mut chain = ChainVerifier::default();
            let found = wrong.into_iter().try_for_each(|record| chain.add(record));
            let found = found.and_then(|()| chain.check_no_gaps());
            assert_eq!(found.expect_err("noticed").kind.exit_code(), 1);
        }
        let mut chain = ChainVerifier { head_number: 4, ..ChainVerifier::default() };
        all[..3].iter().try_for_each(|record| chain.add(record.clone())).expect("so far good");
        assert!(chain.check_reaches_head(4, &all[3].hash).is_err());
    }

    #[test]
    fn an_export_names_the_records_that_it_lacks() {
        let lacks = |from, numbers: &[u64]| {
            let mut gaps = RecordGaps::new(from);
            numbers.iter().for_each(|number| gaps.add(*number));
            describe_gaps(&gaps.missing)
        };
        assert_eq!(lacks(0, &[4, 5, 7]), "records 1 to 3, record 6");
        assert_eq!([lacks(0, &[1, 2]), lacks(4, &[4, 5]), lacks(9, &[])], ["", "", ""]);
    }

    #[test]
    fn an_export_may_begin_anywhere_but_the_chain_of_a_cluster_with_its_first_record() {
        let mut chain = ChainVerifier::default();
        records(5)[2..].iter().try_for_each(|record| chain.add(record.clone())).expect("good");
        chain.check_no_gaps().expect("an export of what is new");
        let mut chain = ChainVerifier::new(Some(1));
        let mut some = records(9);
        some.drain(4..6);
        some[2..].iter().try_for_each(|record| chain.add(record.clone())).expect("good, each part");
        assert_eq!(chain.walk.gaps(), [(1, 2), (5, 6)]);
        let why = chain.check_no_gaps().expect_err("incomplete");
        assert_eq!(why.kind.exit_code(), 1);
        let mut first = records(1).remove(0);
        first.before = [7; 32];
        first.hash = first.computed_hash();
        assert!(ChainVerifier::default().add(first).is_err(), "record 1 follows nothing");
    }
}

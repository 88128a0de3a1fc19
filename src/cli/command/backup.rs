//! Implements `regent backup-state`, which saves the coordinators' replicated state and audit log
//! to a file. The file gets its final name only when it is complete.
//!
//! Saving the state has priority: a problem with older audit records never prevents it. The command
//! reports every record that the file lacks.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use regent_core::state::ReplicatedState;
use regent_core::state::snapshot::SnapshotError;
use regent_core::state::version::AUDIT_BACKUP_LEVEL;
use regent_node::offline::backup::{AuditCoverage, BackupError, StateBackupWriter};
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::audit::{describe_gaps, record_from_proto};
use crate::connect::{ClusterClient, error_from_status};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::progress;
use crate::render::{OutputOption, json};
use crate::{audit, backup_encryption};

/// Options of `backup-state`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent backup-state -f regent.backup
  regent backup-state --file regent.backup -o json
  regent backup-state -f state.age --encrypt-to age1...

The file contains the coordinators' state and the audit records that they still keep. It contains no
database data. Encrypt it, or store it as you store other secrets. If some audit records cannot be
read, the command still saves the state: it prints a warning, exits with 0, and sets
`audit.complete` to false in the JSON output.
To verify a backup without changing anything: `regent restore-state --config node.toml --from FILE`.
")]
pub struct BackupArgs {
    /// File to write. An existing file is replaced only with --overwrite
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// File to write (the same as --file), or the output format: table or json
    #[arg(short, long, default_value = "table", hide_default_value = true,
          value_name = "FILE or FORMAT", value_parser = OutputOption::parse)]
    pub output: OutputOption,
    /// Overwrite an existing file
    #[arg(long = "overwrite", alias = "force")]
    pub force: bool,
    /// Encrypt the backup with this age public key. Repeat the option for more keys
    #[arg(long, value_name = "KEY")]
    pub encrypt_to: Vec<String>,
    /// Omit older audit records: save only the coordinators' state and the newest 10,000 records
    #[arg(long)]
    pub state_only: bool,
}

impl BackupArgs {
    fn path(&self) -> CliResult<PathBuf> {
        match (&self.file, &self.output) {
            (Some(file), OutputOption::Format(_)) => Ok(file.clone()),
            (None, OutputOption::File(file)) => Ok(file.clone()),
            (Some(_), OutputOption::File(file)) => {
                Err(CliError::usage("both --file and -o specify a backup file")
                    .with_cause_text(format!(
                        "-o takes {:?} as a file name, because it is neither table nor json",
                        file
                    ))
                    .hint("specify the file with either --file or -o"))
            }
            (None, OutputOption::Format(_)) => Err(CliError::usage("no backup file was specified")
                .hint("use: regent backup-state -f FILE")),
        }
    }
}

/// Takes the backup and prints a summary.
pub async fn run(context: &CommandContext, args: BackupArgs) -> CliResult {
    let path = &args.path()?;
    if path.exists() && !args.force {
        return Err(CliError::usage(format!("{} already exists", path.display()))
            .hint("choose another file name, or add --overwrite"));
    }
    // Validate the encryption keys before contacting any coordinator.
    backup_encryption::encrypt_command(&args.encrypt_to)?;
    let cluster = ClusterClient::open(&context.globals)?;
    let (header, snapshot) = fetch_state(context, &cluster).await?;
    // Write to a temporary file next to the target, so that a partial file is never mistaken for a
    // backup.
    let unfinished = crate::private_file::unfinished_path(path);
    // `StagedFile` is not used here because it may write in place or skip a sync, which a backup
    // must not do. `file` holds the lock.
    let file = crate::private_file::create_locked(&unfinished)
        .or_usage(|| cannot_write_message(&unfinished))?;
    let target = UnfinishedBackup { file, path: &unfinished, keys: &args.encrypt_to };
    let saved = save(context, &cluster, &target, &snapshot, args.state_only).await;
    let renamed = saved.and_then(|saved| {
        let bytes = target.file.metadata().or_internal(|| cannot_write_message(&unfinished))?.len();
        regent_files::rename_durably(&unfinished, path)
            .or_internal(|| format!("cannot rename the finished backup to {}", path.display()))?;
        Ok((saved, bytes))
    });
    // Ignore a failure to remove the temporary file, because the original error matters more.
    let (saved, bytes) = renamed.inspect_err(|_| drop(std::fs::remove_file(&unfinished)))?;
    print_summary(context, path, bytes, &header, &saved);
    Ok(())
}

async fn fetch_state(
    context: &CommandContext,
    cluster: &ClusterClient,
) -> CliResult<(v1::BackupHeader, Vec<u8>)> {
    let what = "back up the coordinators' state";
    let request = v1::BackupRequest {};
    let mut chunks = cluster.stream(what, method::BACKUP, &request).await?;
    let (mut header, mut snapshot, mut bar) = (None, Vec::new(), progress::hidden());
    let ended = loop {
        let chunk = match chunks.message().await {
            Ok(Some(chunk)) => chunk,
            end => break end,
        };
        if let Some(head) = chunk.header {
            bar = progress::byte_bar(context.out, "state", head.size);
            header = Some(head);
        }
        snapshot.extend_from_slice(&chunk.data);
        bar.set_position(snapshot.len() as u64);
    };
    bar.finish_and_clear();
    ended.map_err(|status| error_from_status(what, "the coordinator", &status))?;
    let header =
        header.ok_or_else(|| CliError::internal("the coordinator did not send a valid backup"))?;
    if header.size != snapshot.len() as u64 {
        return Err(CliError::internal("the backup is incomplete").with_cause_text(format!(
            "received {} of {} bytes",
            snapshot.len(),
            header.size
        )));
    }
    Ok((header, snapshot))
}

fn cannot_write_message(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// The temporary file to which the backup is written, and the keys to encrypt it with.
struct UnfinishedBackup<'a> {
    file: File,
    path: &'a Path,
    keys: &'a [String],
}

impl UnfinishedBackup<'_> {
    /// Truncates the file and returns a writer positioned at its start.
    fn begin(&self) -> CliResult<backup_encryption::BackupFileWriter> {
        let encrypter = backup_encryption::encrypt_command(self.keys)?;
        let begun = self.file.try_clone().and_then(|mut file| {
            file.set_len(0)?;
            file.rewind()?;
            backup_encryption::BackupFileWriter::new(file, encrypter)
        });
        begun.or_internal(|| cannot_write_message(self.path))
    }

    fn write_snapshot_only(&self, snapshot: &[u8]) -> CliResult {
        let mut sink = self.begin()?;
        sink.write_all(snapshot)
            .and_then(|()| sink.finish())
            .or_internal(|| cannot_write_message(self.path))
    }
}

/// Describes which audit records a finished backup contains.
struct SavedAuditRecords {
    /// The audit records that are present and missing. `None` if this binary is too old to decode
    /// the state.
    coverage: Option<AuditCoverage>,
    /// Why records are missing. `None` if none are missing or the operator chose to omit them.
    problem: Option<String>,
}

async fn save(
    context: &CommandContext,
    cluster: &ClusterClient,
    target: &UnfinishedBackup<'_>,
    snapshot: &[u8],
    state_only: bool,
) -> CliResult<SavedAuditRecords> {
    let state = match ReplicatedState::decode_snapshot(snapshot) {
        Ok(state) => state,
        Err(SnapshotError::TooNew { .. }) => {
            target.write_snapshot_only(snapshot)?;
            let problem = (!state_only)
                .then(|| "this regent binary is older than the coordinators".to_owned());
            return Ok(SavedAuditRecords { coverage: None, problem });
        }
        Err(error) => {
            return Err(
                CliError::internal("the coordinator did not send a valid backup").caused_by(error)
            );
        }
    };
    let window = AuditCoverage::of_snapshot_window(state.recent_audit_log());
    let problem = if state_only || window.missing.is_empty() {
        None
    } else if state.feature_level() >= AUDIT_BACKUP_LEVEL {
        let mut sink = target.begin()?;
        let saved = save_with_audit_log(context, cluster, &mut sink, &state, snapshot).await;
        // Finishing also waits for `age` to exit, so that it cannot write into the state-only
        // fallback below.
        let finished = sink.finish().or_internal(|| cannot_write_message(target.path));
        match saved {
            Ok(saved) => return finished.map(|()| saved),
            Err(BackupError::Io(error)) => {
                return Err(CliError::internal(cannot_write_message(target.path))
                    .caused_by(error)
                    .hint("--state-only saves the state without the older audit records"));
            }
            Err(error) => Some(format!("the records failed verification: {error}")),
        }
    } else {
        Some(format!(
            "at feature level {}, backups use the previous release's format, which cannot hold \
             these records. Save them with `regent audit export`",
            state.feature_level()
        ))
    };
    target.write_snapshot_only(snapshot)?;
    Ok(SavedAuditRecords { coverage: Some(window), problem })
}

async fn save_with_audit_log(
    context: &CommandContext,
    cluster: &ClusterClient,
    sink: &mut backup_encryption::BackupFileWriter,
    state: &ReplicatedState,
    snapshot: &[u8],
) -> Result<SavedAuditRecords, BackupError> {
    let mut writer = StateBackupWriter::new(
        BufWriter::new(sink),
        state.feature_level(),
        snapshot,
        state.recent_audit_log(),
    )?;
    let bar = progress::count_bar(context.out, "audit records", *writer.remaining_range().end());
    let failure = copy_records(cluster, &mut writer, |number| bar.set_position(number)).await;
    bar.finish_and_clear();
    let failure = failure?;
    // Query the oldest retained record last, because the retention policy keeps deleting records
    // during the copy.
    let kept_from = match writer.lacks_records() {
        true => audit::fetch_audit_head(cluster).await.map_or(1, |head| head.kept_from),
        false => 1,
    };
    let coverage = writer.finish(kept_from)?;
    let problem = (!coverage.missing.is_empty()).then(|| match failure {
        Some(error) => [vec![error.what], error.causes].concat().join(": "),
        None => "none of the reachable coordinators has these records".to_owned(),
    });
    Ok(SavedAuditRecords { coverage: Some(coverage), problem })
}

/// Copies the audit records that are older than those in the state snapshot. If a stream breaks,
/// the copy resumes on another coordinator. Returns the error that ended the copy early, if any.
async fn copy_records(
    cluster: &ClusterClient,
    writer: &mut StateBackupWriter<'_, impl io::Write>,
    reached: impl Fn(u64),
) -> Result<Option<CliError>, BackupError> {
    let mut fruitless_count = 0;
    loop {
        let (from, last) = writer.remaining_range().into_inner();
        let request = v1::ListAuditRequest { from, limit: last + 1 - from, last: 0 };
        let (mut fatal, mut has_ended) = (None, false);
        let copied = audit::stream(cluster, request, |record| {
            reached(record.number);
            has_ended = record.number >= last;
            fatal = writer.append_audit_record(&record_from_proto(record)?).err();
            // Returning an error is the only way to stop the stream.
            match fatal.is_some() || has_ended {
                true => Err(CliError::internal("the copy has ended")),
                false => Ok(()),
            }
        });
        let failure = copied.await.err().filter(|_| !has_ended);
        fatal.map_or(Ok(()), Err)?;
        fruitless_count =
            if *writer.remaining_range().start() > from { 0 } else { fruitless_count + 1 };
        if failure.is_none() || fruitless_count >= cluster.nodes().len() {
            return Ok(failure);
        }
        cluster.prefer_next_endpoint();
    }
}

fn print_summary(
    context: &CommandContext,
    path: &Path,
    bytes: u64,
    header: &v1::BackupHeader,
    saved: &SavedAuditRecords,
) {
    if let Some(problem) = &saved.problem {
        let missing = saved.coverage.as_ref().map(|it| describe_gaps(&it.missing));
        let missing = missing.unwrap_or_else(|| "all but the newest 10,000 records".to_owned());
        context
            .out
            .note(&format!("warning: the backup is missing {missing} of the audit log: {problem}"));
    }
    let revision = header.stamp.map(|stamp| stamp.revision).unwrap_or_default();
    context.out.print(
        || {
            let mut audit =
                saved.coverage.as_ref().map_or(json!({ "complete": false }), audit_coverage_json);
            audit["problem"] = json!(saved.problem);
            json!({ "file": path, "bytes": bytes, "cluster": header.cluster,
                   "stamp": json::response_stamp(&header.stamp), "audit": audit })
        },
        || {
            let (path, cluster) = (path.display(), &header.cluster);
            let chain =
                saved.coverage.as_ref().map_or("not checked".to_owned(), audit_coverage_text);
            format!(
                "saved the coordinators' state of cluster {cluster}, up to revision {revision}, \
                 to {path} ({bytes} bytes)\naudit log: {chain}"
            )
        },
    );
}

/// Describes as JSON which audit records a backup contains.
pub fn audit_coverage_json(coverage: &AuditCoverage) -> Value {
    let AuditCoverage { kept_from, last, missing } = coverage;
    json!({ "complete": missing.is_empty(), "kept_from": kept_from, "last": last, "missing": missing })
}

/// Describes as text which audit records a backup contains.
pub fn audit_coverage_text(coverage: &AuditCoverage) -> String {
    let AuditCoverage { kept_from, last, missing } = coverage;
    let held = match missing.is_empty() {
        true => format!("records {kept_from} to {last}"),
        false => format!("INCOMPLETE, up to record {last} but missing {}", describe_gaps(missing)),
    };
    match kept_from {
        ..=1 => held,
        _ => format!("{held}; the retention policy has deleted the records before {kept_from}"),
    }
}

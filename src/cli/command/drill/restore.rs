//! Runs the `restore` step of a drill on this host. The backup program and check queries come from
//! a local recipe file instead of the drill plan, because a plan may come from anywhere and they
//! run with the database's privileges.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use regent_core::drill::{DrillMeasurements, LostRows};
use regent_engine::postgres::BackupArchiveOptions;
use regent_engine::postgres::staging::RestoreDrillSpec;
use serde::Deserialize;

use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecipeFileEntry {
    program: Vec<String>,
    dir: PathBuf,
    bin_dir: Option<PathBuf>,
    run_as: Option<String>,
    checks: Vec<RecipeCheckQuery>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecipeCheckQuery {
    database: String,
    sql: String,
}

/// Loads the recipe called `name` from `file`, for restoring the backup archive of `service`.
pub fn load_restore_recipe(
    file: Option<&Path>,
    name: &str,
    service: &str,
) -> CliResult<RestoreDrillSpec> {
    let file = file.ok_or_else(|| {
        CliError::usage("a drill that restores a backup needs a recipe file")
            .hint("add --recipes FILE")
    })?;
    let failed = || format!("cannot use the recipes in {}", file.display());
    let text = regent_rpc::text::read(file).or_usage(failed)?;
    let mut all: BTreeMap<String, RecipeFileEntry> = toml::from_str(&text).or_usage(failed)?;
    let wrong = |why: String| CliError::usage(failed()).with_cause_text(why);
    let it = all.remove(name).ok_or_else(|| wrong(format!("the file has no [{name}] section")))?;
    if !it
        .program
        .first()
        .is_some_and(|path| regent_rpc::hook::is_absolute_executable(Path::new(path)))
    {
        return Err(wrong(
            "`program` must start with the absolute path of an executable file".into(),
        ));
    }
    if it.checks.is_empty() || !it.dir.is_absolute() || !it.dir.is_dir() {
        return Err(wrong(
            "a recipe needs at least one check, and `dir` must be the absolute path of an \
             existing directory"
                .into(),
        ));
    }
    Ok(RestoreDrillSpec {
        archive: BackupArchiveOptions { program: it.program, service: service.to_owned() },
        dir: it.dir,
        bin_dir: it.bin_dir,
        run_as: it.run_as,
        checks: it.checks.into_iter().map(|check| (check.database, check.sql)).collect(),
    })
}

/// Runs the restore and stores the results in `measured`. The restore's duration is reported as
/// downtime, and the age of the restored data as data loss.
pub async fn run(
    context: &CommandContext,
    recipe: &RestoreDrillSpec,
    measured: &Mutex<DrillMeasurements>,
) {
    let (begun, begun_ms) = (Instant::now(), crate::instant::now_ms());
    let last_printed = Mutex::new(None::<Instant>);
    let progress = |text: String| {
        let mut last_printed = last_printed.lock();
        if last_printed.is_none_or(|at| at.elapsed().as_secs() >= 2)
            || text.starts_with(RestoreDrillSpec::CHECK_PROGRESS_PREFIX)
        {
            *last_printed = Some(Instant::now());
            context.out.note(&text);
        }
    };
    let ended = recipe.run(&progress).await;
    let mut figures = DrillMeasurements {
        gap_ms: begun.elapsed().as_millis() as u64,
        ..DrillMeasurements::default()
    };
    match ended {
        Ok(trial) => {
            context.out.note(&format!(
                "backup {} was restored and checked, and the test copy was removed",
                trial.backup
            ));
            trial.caveat.iter().for_each(|caveat| context.out.note(caveat));
            figures.acked_count = recipe.checks.len() as u64;
            figures.lost = Some(LostRows {
                row_count: 0,
                span_ms: begun_ms.saturating_sub(trial.newest_commit_time.0),
            });
        }
        Err(error) => figures.error = CliError::refused("").caused_by(error).causes.join(": "),
    }
    *measured.lock() = figures;
}

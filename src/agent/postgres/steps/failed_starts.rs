//! Explains why PostgreSQL exits during startup. It finds the last fatal error in the server's log,
//! and reports it in the `starts_fail` condition.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use regent_core::role::condition::ConditionKind;

use crate::postgres::steps::StepExecutor;
use crate::report::TaskReport;

/// How much of the end of the log is searched. Refused logins usually fill most of it.
const TAIL_BYTES: u64 = 64 << 10;
/// Maximum length of the error text, which leaves space for the log's path in the condition's
/// message.
const MAX_REASON_CHARS: usize = 130;

impl StepExecutor {
    /// Before a start: logs the last error of a server that died, or reports the condition if several starts
    /// in a row have failed.
    pub(crate) async fn report_failed_starts(&self) {
        let is_first_try = self.input.has_died && self.input.failure_count == 0;
        if !is_first_try && !self.input.are_starts_failing {
            return;
        }
        let (log, data_dir) = (self.log_path.clone(), self.data_dir.clone());
        let found = regent_tasks::spawn_blocking(move || find_start_failure(log, &data_dir)).await;
        let (reason, log) = found.ok().flatten().unzip();
        let log = log.unwrap_or_else(|| self.log_path.clone());
        if !self.input.are_starts_failing {
            tracing::warn!(
                last_fatal = reason,
                log = %log.display(),
                "PostgreSQL did not shut down cleanly; starting it again"
            );
            return;
        }
        let reason = reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
        let detail = format!(
            "PostgreSQL exits every time it is started{reason}; see the log \
                {}",
            log.display()
        );
        drop(self.reports.send(TaskReport::Condition(ConditionKind::StartsFail, Some(detail))));
    }
}

/// Returns the fatal error of the last start and the log file that contains it. With
/// `logging_collector`, the server's own output has only the errors from before the collector
/// started.
fn find_start_failure(log: PathBuf, data_dir: &Path) -> Option<(String, PathBuf)> {
    let own = read_log_tail(&log).unwrap_or_default();
    // Everything before this hint is irrelevant, because the server got past it.
    let own = own.rsplit("Future log output will appear").next().unwrap_or_default();
    if let Some(reason) = last_fatal_error(own) {
        return Some((reason, log));
    }
    let current = std::fs::read_to_string(data_dir.join("current_logfiles")).ok()?;
    current.lines().find_map(|line| {
        let log = data_dir.join(line.split_once(' ')?.1);
        Some((last_fatal_error(&read_log_tail(&log).ok()?)?, log))
    })
}

/// Extracts the message of a FATAL or PANIC error from a line of a plain, CSV or JSON log.
fn parse_fatal_message(line: &str) -> Option<&str> {
    ["PANIC", "FATAL"].into_iter().find_map(|level| {
        let (_, rest) = line.split_once(level)?;
        match rest.chars().next()? {
            ':' => Some(rest[1..].trim()),
            ',' => rest.split_once('"')?.1.split("\",").next(),
            _ => rest.split_once("\"message\":\"")?.1.split("\",\"").next(),
        }
    })
}

fn read_log_tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the last fatal error of the most recent start, ignoring logins that were refused because
/// the server was not ready.
fn last_fatal_error(log: &str) -> Option<String> {
    let last_start = log.lines().rev().take_while(|line| !line.contains("starting PostgreSQL"));
    let mut errors = last_start.filter_map(parse_fatal_message);
    let reason = errors.find(|text| !text.starts_with("the database system is"))?;
    Some(reason.chars().take(MAX_REASON_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_of_the_last_start_and_no_refused_login() {
        let earlier = "[1] FATAL:  terminating connection\n[2] LOG:  starting PostgreSQL 15.18\n";
        let refused = "[4] FATAL:  the database system is in recovery mode\n";
        assert_eq!(last_fatal_error(&format!("{earlier}{refused}")), None);
        let log =
            format!("{earlier}[3] PANIC:  could not locate a valid checkpoint record\n{refused}");
        assert_eq!(
            last_fatal_error(&log).as_deref(),
            Some("could not locate a valid checkpoint record")
        );
    }

    #[test]
    fn the_reason_is_found_in_the_file_of_the_log_collector_in_each_format() {
        let dir = std::env::temp_dir().join(format!("regent-starts-{}", rand::random::<u64>()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let write = |name: &str, text: &str| std::fs::write(dir.join(name), text).expect("a file");
        write(
            "own",
            "FATAL:  of an earlier start\nHINT:  Future log output will appear in directory\n",
        );
        write("current_logfiles", "stderr collected\n");
        for line in [
            "[3] FATAL:  no pg_twophase",
            "2026-12-29,,3,FATAL,58P01,\"no pg_twophase\",,,",
            r#"{"error_severity":"FATAL","state_code":"58P01","message":"no pg_twophase","query_id":0}"#,
        ] {
            write("collected", line);
            let want = ("no pg_twophase".to_owned(), dir.join("collected"));
            assert_eq!(find_start_failure(dir.join("own"), &dir), Some(want));
        }
        std::fs::remove_dir_all(&dir).expect("it is ours");
    }
}

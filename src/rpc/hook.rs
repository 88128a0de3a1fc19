//! Runs a user's hook program. The hook receives its input as environment variables and as JSON on
//! stdin, and its last line of output is the result.
//!
//! The hook's whole process group is killed at the timeout, because a late fence hook could power
//! off a host that has become primary again.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

/// Number of bytes kept from the end of the hook's stdout and of its stderr.
const OUTPUT_TAIL_BYTES: usize = 4_096;

/// Kills the hook's process group when dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // This fails harmlessly if all processes have already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// True if `program` is the absolute path of an executable file.
pub fn is_absolute_executable(program: &Path) -> bool {
    let runs = |it: std::fs::Metadata| it.is_file() && it.permissions().mode() & 0o111 != 0;
    program.is_absolute() && program.metadata().is_ok_and(runs)
}

/// Runs `command_line` without a shell, and returns the last line of its stdout.
///
/// # Errors
/// A message for the operator if the program did not exit with status 0 in time.
pub async fn run(
    command_line: &[String],
    facts: &Value,
    timeout: Duration,
) -> Result<String, String> {
    let (program, arguments) = command_line.split_first().ok_or("no program is configured")?;
    let variables = facts.as_object().into_iter().flatten().map(|(name, value)| {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        (format!("REGENT_HOOK_{}", name.to_uppercase()), value)
    });
    let mut command = Command::new(program);
    command.env_remove(crate::notify::NOTIFY_SOCKET_ENV);
    command.args(arguments).envs(variables).process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("{program} cannot be run: {error}"))?;
    let group = ProcessGroupGuard(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let ended = async {
        if let Some(mut stdin) = stdin {
            // Ignore write errors, because a hook does not have to read its stdin.
            let _ = stdin.write_all(format!("{facts}\n").as_bytes()).await;
        }
        let status = child.wait().await;
        drop(group);
        status
    };
    let all = async { tokio::join!(ended, last_line(stdout), last_line(stderr)) };
    match tokio::time::timeout(timeout, all).await {
        Ok((Ok(status), line, _)) if status.success() => Ok(line),
        Ok((Ok(status), _, why)) => Err(format!("{program} ended with {status}: {why}")),
        Ok((Err(error), ..)) => Err(format!("cannot get the exit status of {program}: {error}")),
        Err(_) => Err(format!("{program} did not end within {} ms", timeout.as_millis())),
    }
}

async fn last_line(output: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut output) = output else { return String::new() };
    let mut kept = Vec::with_capacity(2 * OUTPUT_TAIL_BYTES);
    while output.read_buf(&mut kept).await.is_ok_and(|read| read > 0) {
        kept.drain(..kept.len().saturating_sub(OUTPUT_TAIL_BYTES));
    }
    let text = String::from_utf8_lossy(&kept);
    text.trim_end().lines().last().unwrap_or_default().replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    async fn shell(script: &str, ms: u64) -> Result<String, String> {
        let command_line = ["/bin/sh", "-c", script].map(str::to_owned);
        run(&command_line, &json!({ "host": "db1; x", "loss_ms": null }), Duration::from_millis(ms))
            .await
    }

    #[tokio::test]
    async fn a_hook_gets_its_facts_both_ways_and_its_last_line_counts() {
        let said =
            shell("seq 100000; echo \"$REGENT_HOOK_HOST[$REGENT_HOOK_LOSS_MS]$(cat)\"", 30_000)
                .await;
        assert_eq!(said.as_deref(), Ok(r#"db1; x[]{"host":"db1; x","loss_ms":null}"#));
        let failed = shell("echo off; echo no power >&2; exit 3", 30_000).await;
        assert_eq!(failed, Err("/bin/sh ended with exit status: 3: no power".to_owned()));
    }

    #[tokio::test]
    async fn a_hook_ends_at_its_timeout_and_leaves_no_process() {
        assert_eq!(
            shell("sleep 600", 50).await,
            Err("/bin/sh did not end within 50 ms".to_owned())
        );
        // The output stays open for as long as the process in the background lives.
        assert_eq!(shell("sleep 600 & echo done", 30_000).await.as_deref(), Ok("done"));
    }
}

//! Runs a program for a support bundle, with limits on its time and on the size of its output.

use std::process::{ExitStatus, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::{Instant, timeout_at};

/// The reason for an item whose source did not respond before the deadline.
pub const TIMED_OUT: &str = "the time limit was reached; raise --timeout to wait longer";
/// How much of a program's stderr is kept, which is enough for an error message.
const MAX_STDERR_BYTES: u64 = 16 << 10;

pub struct ProgramOutput {
    pub stdout: String,
    pub stderr: String,
    /// `None` if the program was killed because its output exceeded the limit.
    pub status: Option<ExitStatus>,
}

/// Runs `command`, and kills it at the deadline or once it has printed more than `max_bytes`.
///
/// # Errors
/// Returns the reason if the program cannot be started or does not finish in time.
pub async fn run(
    mut command: Command,
    max_bytes: usize,
    deadline: Instant,
) -> Result<ProgramOutput, String> {
    if Instant::now() >= deadline {
        return Err(TIMED_OUT.to_owned());
    }
    let name = command.as_std().get_program().display().to_string();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let finish = async {
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        let read_stdout = async {
            let bytes = read_at_most(stdout, max_bytes as u64 + 1).await?;
            if bytes.len() > max_bytes {
                child.kill().await?;
                return Ok((bytes, None));
            }
            Ok((bytes, Some(child.wait().await?)))
        };
        let ((stdout, status), stderr) =
            tokio::try_join!(read_stdout, read_at_most(stderr, MAX_STDERR_BYTES))?;
        let [stdout, stderr] = [stdout, stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
        std::io::Result::Ok(ProgramOutput { stdout, stderr, status })
    };
    match timeout_at(deadline, finish).await {
        Ok(result) => result.map_err(|error| format!("cannot run {name}: {error}")),
        Err(_) => Err(TIMED_OUT.to_owned()),
    }
}

async fn read_at_most(pipe: impl AsyncRead + Unpin, max_bytes: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.take(max_bytes).read_to_end(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_program_is_stopped_at_the_deadline_and_at_the_size_limit() {
        let mut sleep = Command::new("sleep");
        sleep.arg("600");
        let hung = run(sleep, 10, Instant::now() + Duration::from_millis(50)).await;
        assert_eq!(hung.err().as_deref(), Some(TIMED_OUT));

        let endless = run(Command::new("yes"), 9, Instant::now() + Duration::from_secs(60)).await;
        let output = endless.expect("it starts");
        assert_eq!((output.stdout.as_str(), output.status), ("y\ny\ny\ny\ny\n", None));
    }
}

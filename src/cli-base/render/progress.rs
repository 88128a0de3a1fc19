//! Progress bars and spinners for long-running work. They are shown only on a terminal, and never
//! with JSON output.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::Output;

/// Redraw interval of spinners and time-based progress bars.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a progress bar that is never displayed.
pub fn hidden() -> ProgressBar {
    ProgressBar::hidden()
}

/// Returns a progress bar for transferring `total` bytes.
pub fn byte_bar(out: Output, what: &str, total: u64) -> ProgressBar {
    bar(out, total, &format!("{what} {{bar:30}} {{bytes}} of {{total_bytes}} ({{bytes_per_sec}})"))
}

/// Returns a progress bar for processing `total` items.
pub fn count_bar(out: Output, what: &str, total: u64) -> ProgressBar {
    bar(out, total, &format!("{what} {{bar:30}} {{pos}} of {{len}} {{msg}}"))
}

/// Shows a progress bar that counts elapsed seconds up to `whole`, until the returned guard is
/// dropped.
pub fn timed_bar(out: Output, what: &str, whole: Duration) -> ProgressGuard {
    let bar = count_bar(out, what, whole.as_secs());
    if bar.is_hidden() {
        return ProgressGuard { bar, task: None };
    }
    let (shown, begun) = (bar.clone(), Instant::now());
    let task = tokio::spawn(async move {
        loop {
            shown.set_position(begun.elapsed().as_secs().min(whole.as_secs()));
            tokio::time::sleep(REDRAW_INTERVAL).await;
        }
    });
    ProgressGuard { bar, task: Some(task) }
}

/// Shows a spinner with the elapsed time for work of unknown length, until the returned guard is
/// dropped.
pub fn spinner(out: Output, what: &str) -> ProgressGuard {
    if !out.shows_progress() {
        return ProgressGuard { bar: hidden(), task: None };
    }
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}")
        .expect("a constant template parses");
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style);
    bar.set_message(what.to_owned());
    bar.enable_steady_tick(REDRAW_INTERVAL);
    ProgressGuard { bar, task: None }
}

/// A self-updating progress bar or spinner that is cleared when this guard is dropped.
pub struct ProgressGuard {
    bar: ProgressBar,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl ProgressGuard {
    /// Replaces the message shown next to the progress bar or spinner.
    pub fn set_message(&self, what: &str) {
        self.bar.set_message(what.to_owned());
    }
}

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
        self.bar.finish_and_clear();
    }
}

fn bar(out: Output, total: u64, template: &str) -> ProgressBar {
    if !out.shows_progress() {
        return hidden();
    }
    let style = ProgressStyle::with_template(template).expect("a constant template parses");
    ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr()).with_style(style)
}

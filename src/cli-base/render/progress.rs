//! Progress of anything that can take long: a bar on a terminal, nothing in a pipe or for programs.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::Output;

/// How often a bar of seconds, or one that only turns, is drawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// A bar that is not shown.
pub fn hidden() -> ProgressBar {
    ProgressBar::hidden()
}

/// A bar over `total` bytes.
pub fn byte_bar(out: Output, what: &str, total: u64) -> ProgressBar {
    bar(out, total, &format!("{what} {{bar:30}} {{bytes}} of {{total_bytes}} ({{bytes_per_sec}})"))
}

/// A bar over `total` things.
pub fn count_bar(out: Output, what: &str, total: u64) -> ProgressBar {
    bar(out, total, &format!("{what} {{bar:30}} {{pos}} of {{len}} {{msg}}"))
}

/// Seconds of something that takes `whole`, however it goes. Gone when dropped.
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

/// A spinner for work of unknown length, with the time so far. Gone when dropped.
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

/// A bar that moves by itself, until this is dropped.
pub struct ProgressGuard {
    bar: ProgressBar,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl ProgressGuard {
    /// Says what is being waited for now.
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

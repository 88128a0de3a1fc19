//! Provides the version of the running program, which `--version`, `status` and the metrics
//! display.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static VERSION: OnceLock<String> = OnceLock::new();

/// Records the Git commit of this build. Only the binary knows it, and calls this at startup. Later
/// calls have no effect.
pub fn set_git_commit(commit: &str) {
    VERSION.get_or_init(|| format!("{RELEASE}+{commit}"));
}

/// Returns the release and commit as a semantic version, such as `0.2.0+4353d3d`.
pub fn version() -> &'static str {
    VERSION.get().map_or(RELEASE, String::as_str)
}

//! The version of the running program, as `--version`, `status` and the metrics show it.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static VERSION: OnceLock<String> = OnceLock::new();

/// Names the commit of this program. Only the binary knows it, and calls this first. Later calls do nothing.
pub fn set_commit(commit: &str) {
    VERSION.get_or_init(|| format!("{RELEASE}+{commit}"));
}

/// Release and commit as one word of semantic versioning, such as `0.2.0+4353d3d`.
pub fn version() -> &'static str {
    VERSION.get().map_or(RELEASE, String::as_str)
}

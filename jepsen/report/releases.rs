//! Lists Regent's releases, and labels the tested source code relative to them. A run is attributed
//! to a release only if it tested exactly that release's code, never merely similar code.

use std::path::Path;

use serde::Deserialize;

use crate::records::{self, FileError};

/// The file in the folder of the results.
const FILE: &str = "releases.json";

#[derive(Debug, Deserialize)]
struct Release {
    version: String,
    commit: String,
    /// The output of `scripts/code-hash` at that commit. The first release had no such script.
    code: Option<String>,
}

/// All releases, oldest first.
#[derive(Debug, Default, Deserialize)]
pub struct Releases(Vec<Release>);

/// A release, or the sources between two releases.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sources {
    /// Rises with time; `None`: the run names no known release.
    rank: Option<usize>,
    /// For people, as Markdown.
    pub name: String,
    /// A later release has replaced these sources.
    pub is_past: bool,
}

impl Releases {
    /// Reads the list. Without its file there are no releases.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(results: &Path) -> Result<Self, FileError> {
        let file = results.join(FILE);
        if file.exists() { records::read(&file) } else { Ok(Self::default()) }
    }

    /// The commit of the newest release.
    pub fn newest(&self) -> &str {
        self.0.last().map_or("", |release| &release.commit)
    }

    /// The sources that have this code, and follow the release of the commit `after`.
    pub fn sources(&self, code: &str, after: &str) -> Sources {
        if let Some(at) = self.0.iter().position(|it| it.code.as_deref() == Some(code)) {
            let Release { version, commit, .. } = &self.0[at];
            let name = format!("**{version}, `{commit}`**");
            return Sources { rank: Some(2 * at), name, is_past: at + 1 < self.0.len() };
        }
        let at = self.0.iter().position(|it| it.commit == after);
        let next = at.and_then(|at| self.0.get(at + 1));
        let name = match (at, next) {
            (None, _) => "no release".to_owned(),
            (_, None) => format!("after `{after}`"),
            (_, Some(next)) => format!("between `{after}` and `{}`", next.commit),
        };
        Sources { rank: at.map(|at| 2 * at + 1), name, is_past: next.is_some() }
    }
}

//! Builds the environment of the PostgreSQL server and its programs.
//!
//! Archive commands and backup programs need what a systemd unit or a login provides, such as
//! `HOME`, credentials and library paths. They therefore inherit the agent's variables, except
//! those that would let them act as the agent or would redirect a connection.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::sync::Arc;

use nix::unistd::{Uid, User};

use super::pgdata::durable::FileOwner;

/// Prefixes of the variables that are not inherited. They include the agent's connection to
/// systemd, and the locale, which is fixed because the agent parses the programs' output.
const NOT_INHERITED_PREFIXES: [&str; 10] = [
    "REGENT_",
    "NOTIFY_SOCKET",
    "LISTEN_",
    "WATCHDOG_",
    "LC_",
    "LANG",
    "XDG_",
    "SUDO_",
    "PWD",
    "OLDPWD",
];
/// Maximum total size of the inherited variables, so that the start command stays within the
/// fencer's size limit.
const MAX_INHERITED_BYTES: usize = 16 << 10;

/// A set of environment variables. Its `Debug` output omits the values, which may be secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Environment(Arc<BTreeMap<OsString, OsString>>);

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl<K: Into<OsString>, V: Into<OsString>> FromIterator<(K, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(all: I) -> Self {
        Self(Arc::new(all.into_iter().map(|(name, value)| (name.into(), value.into())).collect()))
    }
}

fn is_inherited(name: &str) -> bool {
    // With PGPASSWORD or PGSSLMODE, libpq would change how a standby logs in.
    let is_libpq =
        name.starts_with("PG") && !name.starts_with("PG_") && !name.starts_with("PGBACKREST_");
    !is_libpq && !NOT_INHERITED_PREFIXES.iter().any(|own| name.starts_with(own))
}

impl Environment {
    /// Returns the complete environment for a program that runs as `owner`. The variables in `self`
    /// override the inherited ones.
    pub(super) fn with_inherited(&self, owner: FileOwner) -> Self {
        self.merge_over(std::env::vars_os(), owner)
    }

    fn merge_over(
        &self,
        own: impl Iterator<Item = (OsString, OsString)>,
        owner: FileOwner,
    ) -> Self {
        let mut all = BTreeMap::from([("PATH".into(), OsString::from("/usr/bin:/bin"))]);
        let mut left = MAX_INHERITED_BYTES;
        for (name, value) in own.filter(|(name, _)| name.to_str().is_some_and(is_inherited)) {
            match left.checked_sub(name.len() + value.len()) {
                Some(rest) => (left, _) = (rest, all.insert(name, value)),
                None => {
                    tracing::warn!(
                        ?name,
                        "the agent's environment variables exceed the size limit; this variable \
                         is not passed on to PostgreSQL"
                    )
                }
            }
        }
        let uid = owner.map_or_else(Uid::effective, |(uid, _)| uid.into());
        if let Ok(Some(user)) = User::from_uid(uid) {
            let name = OsString::from(user.name);
            for (key, value) in
                [("HOME", user.dir.into()), ("USER", name.clone()), ("LOGNAME", name)]
            {
                // When the agent runs as root, replace root's values with those of the PostgreSQL
                // user.
                if owner.is_some() || !all.contains_key(&OsString::from(key)) {
                    all.insert(key.into(), value);
                }
            }
        }
        all.extend(self.0.as_ref().clone());
        all.insert("LC_ALL".into(), "C".into());
        Self(Arc::new(all))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&OsString, &OsString)> {
        self.0.iter()
    }

    /// Returns the variables for PostgreSQL's own tools. It omits `PG*`, because the agent
    /// specifies their targets explicitly.
    pub(super) fn for_tools(&self) -> impl Iterator<Item = (&OsString, &OsString)> {
        self.all().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"PG"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_inherits_what_the_site_needs_and_nothing_that_acts_for_the_agent() {
        let passed = ["AWS_PROFILE", "LD_LIBRARY_PATH", "PGBACKREST_STANZA", "PG_OOM_ADJUST_FILE"];
        let kept = ["NOTIFY_SOCKET", "PGPASSWORD", "PGHOST", "REGENT_KEY", "LC_MESSAGES"];
        let own = passed.iter().chain(&kept).chain(&["HOME"]).map(|it| (it.into(), "own".into()));
        let large = [("LARGE".into(), "x".repeat(MAX_INHERITED_BYTES).into())];
        let named = Environment::from_iter([("PGHOST", "named"), ("AWS_PROFILE", "named")]);
        let whole = named.merge_over(own.chain(large), Some((0, 0)));
        let value = |name: &str| whole.0.get(&OsString::from(name)).and_then(|it| it.to_str());
        assert_eq!(passed.map(value), [Some("named"), Some("own"), Some("own"), Some("own")]);
        assert_eq!(kept.map(value), [None, None, Some("named"), None, None]);
        assert_eq!(["HOME", "LC_ALL", "LARGE"].map(value), [Some("/root"), Some("C"), None]);
        assert!(whole.for_tools().all(|(name, _)| name != "PGHOST"));
        assert!(!format!("{whole:?}").contains("named"));
    }
}

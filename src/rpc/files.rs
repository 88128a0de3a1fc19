//! Raises the process's limit on open files, which also applies to sockets.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit on open files to `enough`, or to the hard limit if that is lower, and
/// returns the resulting limit. The default is low only for the sake of `select`, which Regent does
/// not use.
///
/// A program that starts child processes should request no more than it needs. Some children close
/// every descriptor up to the limit, and in containers the hard limit may be a billion.
pub fn raise_open_file_limit(enough: u64) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let desired = limit.maximum.map_or(enough, |hard| hard.min(enough));
    if limit.current.is_some_and(|soft| soft < desired) {
        let raised = Rlimit { current: Some(desired), maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!(
                %error,
                limit = limit.current,
                "cannot raise the limit on open files, so fewer connections may be possible; \
                 raise it with LimitNOFILE= in the systemd unit, or with `ulimit -n`"
            );
        }
    }
    let now = getrlimit(Resource::Nofile).current;
    now.map_or(usize::MAX, |now| now.try_into().unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_rises_as_far_as_requested_and_allowed_and_never_falls() {
        let before = getrlimit(Resource::Nofile);
        let soft = before.current.expect("a limit");
        assert_eq!(raise_open_file_limit(soft - 1) as u64, soft);
        let hard = before.maximum.unwrap_or(u64::MAX);
        assert_eq!(raise_open_file_limit(soft + 1) as u64, hard.min(soft + 1));
        assert_eq!(getrlimit(Resource::Nofile).maximum, before.maximum);
    }
}

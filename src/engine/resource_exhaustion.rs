//! Errors of this process, and not of the server that it asks: it has no file or memory left to ask with.
//!
//! If another program takes all files of a host, this host sees all others fall silent. Such errors
//! must not count as silence: they would have a healthy primary replaced.

use std::error::Error;
use std::io;

use rustix::io::Errno;

/// Whether an error, or what caused it, says that this process could not even ask.
pub fn is_local_resource_error(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if error.downcast_ref::<io::Error>().is_some_and(is_resource_exhausted) {
            return true;
        }
        next = error.source();
    }
    false
}

fn is_resource_exhausted(error: &io::Error) -> bool {
    let scarce = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS];
    error.raw_os_error().is_some_and(|code| scarce.iter().any(|one| one.raw_os_error() == code))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::error::{DiskError, SqlError};

    #[test]
    fn a_want_of_files_is_found_under_other_errors_and_a_refusal_is_none() {
        let disk = |errno: Errno| {
            let source = io::Error::from_raw_os_error(errno.raw_os_error());
            SqlError::Disk(DiskError::Io { what: "read", path: PathBuf::new(), source })
        };
        assert!(
            is_local_resource_error(&disk(Errno::MFILE))
                && is_local_resource_error(&disk(Errno::NFILE))
        );
        assert!(!is_local_resource_error(&disk(Errno::NOENT)));
        assert!(!is_local_resource_error(&io::Error::from(io::ErrorKind::ConnectionRefused)));
    }
}

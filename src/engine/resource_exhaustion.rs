//! Recognizes errors that mean that this process has run out of file descriptors or memory.
//!
//! If another program uses up a host's file descriptors, every other host appears unreachable from
//! it. Such errors must not count as a peer's failure, or a healthy primary could be replaced.

use std::error::Error;
use std::io;

use rustix::io::Errno;

/// True if the error, or one of its sources, shows that this process lacked the resources to make
/// the request.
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

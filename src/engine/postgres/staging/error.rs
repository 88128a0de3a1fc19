//! Why a step on a staged copy failed.

use crate::error::{DiskError, RebuildError, SqlError};

/// Why a stage cannot be done.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// Files or programs.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A question to a server.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// A copy of another server.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// Reasons for people.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

pub(crate) fn refused(why: impl Into<String>) -> StageError {
    StageError::Refused(vec![why.into()])
}

impl StageError {
    pub(crate) fn unless(obstacles: Vec<String>) -> Result<(), Self> {
        if obstacles.is_empty() { Ok(()) } else { Err(Self::Refused(obstacles)) }
    }
}

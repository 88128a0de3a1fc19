//! Why a step on a staged copy failed.

use crate::capability::StageError;

pub(crate) fn refused(why: impl Into<String>) -> StageError {
    StageError::Refused(vec![why.into()])
}

impl StageError {
    pub(crate) fn unless(obstacles: Vec<String>) -> Result<(), Self> {
        if obstacles.is_empty() { Ok(()) } else { Err(Self::Refused(obstacles)) }
    }
}

//! Helper functions for creating and formatting the errors of a restore or upgrade.

use crate::capability::CutoverPhaseError;

pub(crate) fn refused(why: impl Into<String>) -> CutoverPhaseError {
    CutoverPhaseError::Refused(vec![why.into()])
}

impl CutoverPhaseError {
    /// Returns the error's message followed by those of all its causes.
    pub(crate) fn with_causes(&self) -> String {
        let all = std::iter::successors(Some(self as &dyn std::error::Error), |it| it.source());
        all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }

    pub(crate) fn fail_if_any(obstacles: Vec<String>) -> Result<(), Self> {
        if obstacles.is_empty() { Ok(()) } else { Err(Self::Refused(obstacles)) }
    }
}

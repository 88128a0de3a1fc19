//! The failure of a step, with its causes in one sentence.

/// Why a step failed; it is tried again as long as it is the next one.
#[derive(Debug, thiserror::Error)]
#[error("{action}: {reason}")]
pub struct StepError {
    /// What was being done.
    pub action: &'static str,
    /// Causes, without any secret.
    pub reason: String,
}

pub(crate) fn failed<E: std::error::Error>(action: &'static str) -> impl FnOnce(E) -> StepError {
    move |error| {
        let mut reason = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            reason = format!("{reason}: {cause}");
            source = cause.source();
        }
        StepError { action, reason }
    }
}

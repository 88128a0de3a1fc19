//! The error of a failed agent step, with its chain of causes flattened into one message.

/// The reason why a step failed. The step is retried for as long as the state machine still chooses
/// it.
#[derive(Debug, thiserror::Error)]
#[error("{action}: {reason}")]
pub struct StepError {
    /// The action that failed, such as "promoting".
    pub action: &'static str,
    /// The chain of causes. It never contains a secret.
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

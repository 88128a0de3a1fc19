//! The failure of a step, with its causes in one sentence.

/// Why a step failed; it is tried again as long as it is the next one.
#[derive(Debug, thiserror::Error)]
#[error("{doing}: {why}")]
pub struct StepError {
    /// What was being done.
    pub doing: &'static str,
    /// Causes, without any secret.
    pub why: String,
}

pub(crate) fn failed<E: std::error::Error>(doing: &'static str) -> impl FnOnce(E) -> StepError {
    move |error| {
        let mut why = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            why = format!("{why}: {cause}");
            source = cause.source();
        }
        StepError { doing, why }
    }
}

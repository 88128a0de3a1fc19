//! The error type that explains why the suite cannot continue, or why a fault had no effect. It is
//! plain text for a human reader, because no code needs to distinguish kinds of errors.

use std::fmt;

/// What went wrong, with its causes.
#[derive(Clone, Debug)]
pub struct Error(pub String);

/// A result of the suite.
pub type Result<T = ()> = std::result::Result<T, Error>;

impl fmt::Display for Error {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.0)
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Self {
        let causes = std::iter::successors(error.source(), |cause| cause.source());
        Self(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
    }
}

/// An error with this text.
pub fn fail<T>(text: impl Into<String>) -> Result<T> {
    Err(Error(text.into()))
}

/// Says what could not be done.
pub trait Doing<T> {
    /// `what` follows the word "cannot".
    fn doing(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: Into<Error>> Doing<T> for std::result::Result<T, E> {
    fn doing(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Error(format!("cannot {what}: {}", error.into())))
    }
}

impl<T> Doing<T> for Option<T> {
    fn doing(self, what: impl fmt::Display) -> Result<T> {
        self.ok_or_else(|| Error(format!("cannot {what}")))
    }
}

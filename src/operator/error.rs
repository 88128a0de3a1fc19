//! The operator's error type. A step that fails is retried by the next reconciliation.

use regent_rpc::client::CallError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("error from the Kubernetes API server: {}", describe(.0))]
    Kube(Box<kube::Error>),
    #[error("a request to the coordinators failed: {0}")]
    Call(Box<CallError>),
    #[error("{0}")]
    Other(String),
}

fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

impl Error {
    pub fn other(text: impl std::fmt::Display) -> Self {
        Self::Other(text.to_string())
    }

    /// Returns the HTTP status code if the error is a response from the API server.
    pub fn code(&self) -> Option<u16> {
        let Self::Kube(error) = self else { return None };
        let kube::Error::Api(status) = &**error else { return None };
        Some(status.code)
    }

    /// Returns the error's text without the prefix that says where it came from.
    pub fn server_message(&self) -> String {
        match self {
            Self::Kube(error) => describe(error),
            other => other.to_string(),
        }
    }

    /// Returns true if the object already exists, or has changed since it was read.
    pub fn is_conflict(&self) -> bool {
        self.code() == Some(409)
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        Self::Kube(Box::new(error))
    }
}

impl From<kube::core::request::Error> for Error {
    fn from(error: kube::core::request::Error) -> Self {
        kube::Error::BuildRequest(error).into()
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        Self::Call(Box::new(error))
    }
}

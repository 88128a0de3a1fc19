//! Errors of the Valkey driver. Only the message text reaches the agent, so it must include the
//! cause and must never contain a password.

use std::io::{self, ErrorKind};
use std::path::Path;

pub type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the server is not listening")]
    Down,
    #[error("the server does not respond")]
    Silent,
    #[error("the server has closed the connection")]
    Closed,
    #[error("the server refuses {command}: {reply}")]
    Reply { command: String, reply: String },
    #[error("{0}")]
    Other(String),
}

impl Error {
    pub fn other(why: impl Into<String>) -> Self {
        Self::Other(why.into())
    }

    pub fn file(verb: &str, path: &Path, error: &io::Error) -> Self {
        Self::Other(format!("cannot {verb} {}: {error}", path.display()))
    }

    /// Returns the first word of the server's error reply, such as `BUSY`, or `None` for
    /// other errors.
    pub fn code(&self) -> Option<&str> {
        let Self::Reply { reply, .. } = self else { return None };
        reply.split(' ').next()
    }

    /// Truncates the server's error reply at its first quote, because the reply may echo a secret
    /// argument.
    pub fn redacted(mut self) -> Self {
        if let Self::Reply { reply, .. } = &mut self {
            reply.truncate(reply.find(['\'', '`']).unwrap_or(reply.len()));
        }
        self
    }
}

/// Converts socket errors only. Use [`Error::file`] for file errors.
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => Self::Down,
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Self::Silent,
            ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                Self::Closed
            }
            _ => Self::Other(format!("cannot reach the server: {error}")),
        }
    }
}

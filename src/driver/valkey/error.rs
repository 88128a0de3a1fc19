//! The failures of a call. Only their text reaches the agent, so it includes the cause, and never a password.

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

    /// The first word of an error reply, such as `BUSY`.
    pub fn code(&self) -> Option<&str> {
        let Self::Reply { reply, .. } = self else { return None };
        reply.split(' ').next()
    }

    /// Removes the text of a reply, which may repeat a secret argument.
    pub fn redacted(mut self) -> Self {
        if let Self::Reply { reply, .. } = &mut self {
            reply.truncate(reply.find(['\'', '`']).unwrap_or(reply.len()));
        }
        self
    }
}

/// For errors of sockets only. [`Error::file`] is for files.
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

//! What an error of a login or a query says of the server that it came from.
//!
//! An error with an SQLSTATE was written by a living server: it must never be read as the death of
//! a primary. Two codes still mean that there is no service. With one the server starts, shuts down
//! or recovers. With the other it has just crashed.

use std::error::Error as _;

use tokio_postgres::error::SqlState;

use crate::error::SqlError;

/// What a living server answered to a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginRejection {
    /// It refuses this role, database or address.
    Refused,
    /// It has no free connection for it.
    Full,
    /// The new session was ended, or the server begins to shut down: the next login shows which.
    Ended,
}

impl SqlError {
    /// What a living and serving server answered; `None`: the error does not prove that there is one.
    pub fn login_rejection(&self) -> Option<LoginRejection> {
        match self {
            Self::Connect(source) | Self::Statement { source, .. } => classify_error(source),
            Self::Hidden(_) | Self::NoPrimaryYet | Self::NoPassword(_) => {
                Some(LoginRejection::Refused)
            }
            Self::TimedOut(_) | Self::OtherServer(_) | Self::Disk(_) | Self::Source(_) => None,
        }
    }

    /// Whether the server has answered a login by saying that it starts, shuts down or recovers.
    pub(crate) fn cannot_connect_now(&self) -> bool {
        matches!(self, Self::Connect(source) if source.code() == Some(&SqlState::CANNOT_CONNECT_NOW))
    }

    /// The server's own words, with its code and hint; without any, the error's.
    pub fn server_message(&self) -> String {
        let source = match self {
            Self::Connect(source) | Self::Statement { source, .. } => source,
            Self::NoPassword(source) => {
                return format!("the agent cannot read its database password: {source}");
            }
            other => return other.to_string(),
        };
        let Some(error) = source.as_db_error() else {
            let cause = source.source().map(|cause| format!(": {cause}"));
            return format!("{source}{}", cause.unwrap_or_default());
        };
        let hint = error.hint().map(|hint| format!("; {hint}")).unwrap_or_default();
        format!("{} ({}){hint}", error.message(), error.code().code())
    }
}

fn classify_error(error: &tokio_postgres::Error) -> Option<LoginRejection> {
    let Some(code) = error.code() else {
        // It asked for a kind of login that the agent does not know. The library hides its kinds of
        // errors behind their texts.
        let asked = error.to_string().starts_with("authentication error");
        return asked.then_some(LoginRejection::Refused);
    };
    match *code {
        // "the database system is starting up", "... is shutting down", "... is in recovery mode"; and
        // the crash of one process, after which the server ends.
        SqlState::CANNOT_CONNECT_NOW | SqlState::CRASH_SHUTDOWN => None,
        SqlState::TOO_MANY_CONNECTIONS => Some(LoginRejection::Full),
        SqlState::ADMIN_SHUTDOWN => Some(LoginRejection::Ended),
        _ => Some(LoginRejection::Refused),
    }
}

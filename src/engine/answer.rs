//! Classifies a login or query error by whether it proves that the server is alive.
//!
//! An error with an SQLSTATE comes from a running server, so it must not be mistaken for the death
//! of a primary. Two codes are exceptions and mean that there is no service: one for a server that
//! is starting, shutting down or recovering, and one for a server that has just crashed.

use std::error::Error as _;

use tokio_postgres::error::SqlState;

use crate::error::SqlError;
use crate::row_values::hide_row_value;

/// The SQLSTATE class of data exceptions, whose messages quote the offending value.
const DATA_EXCEPTION_CLASS: &str = "22";

/// The way in which a running server rejected a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginRejection {
    /// The server refuses this role, database or address.
    Refused,
    /// The server has no free connection slot.
    Full,
    /// The new session was terminated, or the server is beginning to shut down. The next login
    /// shows which.
    Ended,
}

impl SqlError {
    /// Returns how the server rejected the request, or `None` if the error does not prove that a
    /// server is running and serving.
    pub fn login_rejection(&self) -> Option<LoginRejection> {
        match self {
            Self::Connect(source) | Self::Statement { source, .. } => classify_error(source),
            Self::Hidden(_) | Self::NoPrimaryYet | Self::NoPassword(_) => {
                Some(LoginRejection::Refused)
            }
            Self::TimedOut(_) | Self::OtherServer(_) | Self::Disk(_) | Self::Source(_) => None,
        }
    }

    /// True if the server refused a login because it is starting, shutting down or recovering.
    pub(crate) fn cannot_connect_now(&self) -> bool {
        matches!(self, Self::Connect(source) if source.code() == Some(&SqlState::CANNOT_CONNECT_NOW))
    }

    /// Returns the server's error message with its SQLSTATE and hint, or this error's text if the
    /// server sent none. The value of a row is removed from the message.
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
        let code = error.code();
        // An invalid parameter is in the same class, but its value is a setting and not a row.
        let is_about_row = code.code().starts_with(DATA_EXCEPTION_CLASS)
            && *code != SqlState::INVALID_PARAMETER_VALUE;
        let message =
            if is_about_row { hide_row_value(error.message()) } else { error.message().to_owned() };
        format!("{message} ({}){hint}", code.code())
    }
}

fn classify_error(error: &tokio_postgres::Error) -> Option<LoginRejection> {
    let Some(code) = error.code() else {
        // The server requested an authentication method that the agent does not support.
        // tokio-postgres exposes the kind of an error only through its text.
        let asked = error.to_string().starts_with("authentication error");
        return asked.then_some(LoginRejection::Refused);
    };
    match *code {
        // `CANNOT_CONNECT_NOW` means that the server is starting up, shutting down or in recovery
        // mode. `CRASH_SHUTDOWN` means that a process crashed, after which the server exits.
        SqlState::CANNOT_CONNECT_NOW | SqlState::CRASH_SHUTDOWN => None,
        SqlState::TOO_MANY_CONNECTIONS => Some(LoginRejection::Full),
        SqlState::ADMIN_SHUTDOWN => Some(LoginRejection::Ended),
        _ => Some(LoginRejection::Refused),
    }
}

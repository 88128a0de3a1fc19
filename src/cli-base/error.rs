//! The error that a failed command shows: what failed, why, and a hint for what to do next.
//!
//! The exit code depends only on the error's kind, so that scripts can branch on it. It is 1 if the
//! cluster refused, 2 for an invalid request, 3 if no coordinator was reachable, and 4 for a fault
//! in Regent or the host.

use std::error::Error as StdError;
use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use regent_core::reason::Reason;
use regent_core::spec::SettingQuotingContext;
use regent_rpc::convert::reason::reason_to_proto;
use serde_json::{Value, json};

/// The category of a CLI error, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CliErrorKind {
    /// A rule refused the request. Retrying is useless until something changes.
    Refused,
    /// The command line, a file or a field is wrong.
    Usage,
    /// No coordinator responded in time.
    Unreachable,
    /// A fault in this program, a coordinator or the host.
    Internal,
}

impl CliErrorKind {
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Refused => 1,
            Self::Usage => 2,
            Self::Unreachable => 3,
            Self::Internal => 4,
        }
    }

    /// Returns the name of this kind in JSON output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Usage => "usage",
            Self::Unreachable => "unreachable",
            Self::Internal => "internal",
        }
    }
}

/// The error of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliError {
    pub kind: CliErrorKind,
    /// What failed, as one clause without a full stop.
    pub what: String,
    /// The chain of causes, most immediate first, or the list of all problems found in a file.
    pub causes: Vec<String>,
    /// Advice on what the user should do next.
    pub hint: Option<String>,
    /// Name of the rule that refused the request, or of a failure that scripts need to recognize.
    pub rule: Option<Box<str>>,
    /// The gRPC status code, if a coordinator returned one.
    pub code: Option<tonic::Code>,
    /// The ID under which the request appears in the coordinator's log, if a coordinator responded.
    pub request_id: Option<Box<str>>,
    /// The structured reason (a code with fields), if the replicated state machine refused the
    /// request.
    pub reason: Option<Box<Reason>>,
    /// The exit status of the user's own command, if the error is that this command failed.
    pub command_status: Option<ExitStatus>,
}

impl CliError {
    pub fn new(kind: CliErrorKind, what: impl Into<String>) -> Self {
        Self {
            kind,
            what: what.into(),
            causes: Vec::new(),
            hint: None,
            rule: None,
            code: None,
            request_id: None,
            reason: None,
            command_status: None,
        }
    }
    /// Creates an error for a request that a rule refused.
    pub fn refused(what: impl Into<String>) -> Self {
        Self::new(CliErrorKind::Refused, what)
    }
    /// Creates an error for an invalid request.
    pub fn usage(what: impl Into<String>) -> Self {
        Self::new(CliErrorKind::Usage, what)
    }
    /// Creates an error for a request to which no coordinator responded.
    pub fn unreachable(what: impl Into<String>) -> Self {
        Self::new(CliErrorKind::Unreachable, what)
    }
    /// Creates an error for a fault in Regent or the host.
    pub fn internal(what: impl Into<String>) -> Self {
        Self::new(CliErrorKind::Internal, what)
    }

    /// Adds `error` and its chain of sources as causes, skipping any source whose text the previous
    /// cause already contains.
    #[must_use]
    pub fn caused_by(mut self, error: impl StdError) -> Self {
        self.causes.push(redact_source_excerpts(&error.to_string()));
        let mut source = error.source();
        while let Some(error) = source {
            self = self.with_cause_text(error.to_string());
            source = error.source();
        }
        self
    }

    /// Adds a cause as text, unless it is empty or the previous cause already contains it.
    #[must_use]
    pub fn with_cause_text(mut self, cause: impl Into<String>) -> Self {
        let cause = redact_source_excerpts(&cause.into());
        let known = self.causes.last().is_some_and(|last| last.contains(&cause));
        if !cause.is_empty() && !known {
            self.causes.push(cause);
        }
        self
    }

    /// Sets the hint unless one is already set, because an earlier hint is more precise.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        let hint = hint.into();
        if self.hint.is_none() && !hint.is_empty() {
            self.hint = Some(hint);
        }
        self
    }

    /// Returns the error as JSON, for `-o json`.
    pub fn to_json(&self) -> Value {
        let mut value = json!({ "error": {
            "kind": self.kind.as_str(),
            "exit_code": self.kind.exit_code(),
            "what": self.what,
            "causes": self.causes,
            "hint": self.hint,
            "rule": self.rule,
            "request": self.request_id,
            "reason": self.reason.as_deref().and_then(reason_to_proto).as_ref()
                .map(crate::render::json::reason),
        }});
        if let Some(status) = self.command_status {
            value["error"]["command"] =
                json!({ "exit_code": status.code(), "signal": status.signal() });
        }
        value
    }
}

/// Truncates and redacts the source lines that the TOML parser quotes as `12 | text`, because they
/// can be long or contain a secret.
fn redact_source_excerpts(cause: &str) -> String {
    const MAX_CHARS: usize = 160;
    let excerpt = |line: &str| {
        let (margin, text) = line
            .split_once(" | ")
            .filter(|(it, _)| it.trim().bytes().all(|c| c.is_ascii_digit()))?;
        let text: String = text.chars().take(32 * MAX_CHARS).collect();
        let (key, value) = text.split_at(text.find(" = ").map_or(0, |at| at + 3));
        let setting = SettingQuotingContext::Parameter(key.trim_matches([' ', '=', '"', '\'']));
        let shown = format!(
            "{}{}",
            SettingQuotingContext::Parameter("").hide_secrets(key),
            setting.hide_secrets(value)
        );
        let end = if shown.chars().count() > MAX_CHARS { "..." } else { "" };
        Some(format!("{margin} | {}{end}", shown.chars().take(MAX_CHARS).collect::<String>()))
    };
    let lines = cause.split('\n').map(|line| excerpt(line).unwrap_or_else(|| line.to_owned()));
    lines.collect::<Vec<_>>().join("\n")
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error: {}", self.what)?;
        for cause in &self.causes {
            write!(f, "\n  because: {cause}")?;
        }
        if let Some(request) = &self.request_id {
            write!(f, "\n  request {request}")?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "\nhint: {hint}")?;
        }
        Ok(())
    }
}

impl StdError for CliError {}

/// The result type of every command.
pub type CliResult<T = ()> = Result<T, CliError>;

/// Converts any error into a `CliError` that describes the failed action.
pub trait ErrorContext<T> {
    /// Converts the error into a usage error, for invalid input.
    fn or_usage(self, what: impl FnOnce() -> String) -> CliResult<T>;
    /// Converts the error into an internal error, for a fault in this program or the host.
    fn or_internal(self, what: impl FnOnce() -> String) -> CliResult<T>;
}

impl<T, E: StdError> ErrorContext<T> for Result<T, E> {
    fn or_usage(self, what: impl FnOnce() -> String) -> CliResult<T> {
        self.map_err(|error| CliError::usage(what()).caused_by(error))
    }
    fn or_internal(self, what: impl FnOnce() -> String) -> CliResult<T> {
        self.map_err(|error| CliError::internal(what()).caused_by(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_what_failed_why_and_what_to_do() {
        let io = std::io::Error::new(std::io::ErrorKind::NotFound, "no such file");
        let error = CliError::usage("cannot read orders.toml").caused_by(io).hint("check the path");
        assert_eq!(
            error.to_string(),
            "error: cannot read orders.toml\n  because: no such file\nhint: check the path"
        );
        assert_eq!(error.kind.exit_code(), 2);
    }

    #[test]
    fn a_faulty_line_of_a_file_is_shown_short_and_without_its_secret() {
        let long = format!("a = {}", "[".repeat(100_000));
        for text in ["access = [\"ldap ldapbindpasswd=SECRET]", "\"app.token\" = \"SECRET", &long] {
            let error = text.parse::<toml::Table>().expect_err("it is no TOML");
            let said = CliError::usage("no").caused_by(error).to_string();
            assert!(
                said.contains("line 1") && !said.contains("SECRET") && said.len() < 600,
                "{said}"
            );
        }
    }

    #[test]
    fn each_kind_has_the_documented_exit_code() {
        let codes = [
            CliErrorKind::Refused,
            CliErrorKind::Usage,
            CliErrorKind::Unreachable,
            CliErrorKind::Internal,
        ]
        .map(CliErrorKind::exit_code);
        assert_eq!(codes, [1, 2, 3, 4]);
    }
}

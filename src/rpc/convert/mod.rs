//! Conversions between protobuf messages and the core's types.
//!
//! Incoming messages are validated here, once, so that other code can trust the resulting values. A
//! bad field yields an [`InvalidField`] with the field's path in the request. The input is
//! untrusted, so no conversion may panic.

pub mod agent;
pub mod audit;
pub mod backups;
pub mod cluster;
pub mod common;
pub mod cutovers;
pub mod doctor;
pub mod drills;
pub mod election;
pub mod legacy_text;
mod logical_slots;
pub mod maintenance;
pub mod moves;
pub mod observe;
pub mod operation;
pub mod page;
pub mod pairs;
pub mod reason;
pub mod records;
pub mod role;
#[cfg(test)]
mod role_tests;
pub mod routing;
mod schedule;
pub mod standard_errors;
pub mod status;
pub mod string_enums;
pub mod summary;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod verify;
pub mod warnings;
pub mod windows;

use tonic::Status;

use self::status::Refused;

/// An invalid field in a request. It is returned as INVALID_ARGUMENT.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}; {fix}")]
pub struct InvalidField {
    /// Path of the field in the request, such as `spec.instances[1].address`.
    pub field: String,
    /// Description of what is wrong with the field.
    pub problem: String,
    /// Advice on how to correct the field.
    pub fix: String,
}

impl InvalidField {
    pub fn new(
        field: impl Into<String>,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self { field: field.into(), problem: problem.into(), fix: fix.into() }
    }

    /// Prefixes the field's path with `outer`. For example, `address` becomes
    /// `instances[1].address`.
    #[must_use]
    pub fn within(mut self, outer: &str) -> Self {
        self.field = format!("{outer}.{}", self.field);
        self
    }
}

impl From<InvalidField> for Status {
    fn from(invalid: InvalidField) -> Self {
        let message = invalid.to_string();
        Refused { field: invalid.field, hint: invalid.fix, ..Refused::of("invalid") }
            .into_status(tonic::Code::InvalidArgument, message)
    }
}

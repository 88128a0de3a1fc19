//! The `message!` macro, which builds Envoy's protobuf messages.
//!
//! The generated types are `#[non_exhaustive]`, so other crates cannot write struct literals for
//! them. Assigning each field separately would hide the nesting of a message, so the macro accepts
//! the syntax of a literal and expands to those assignments.

/// Builds a protobuf message. Fields that are left out keep their defaults, or the values of the
/// message that follows `..`.
#[macro_export]
macro_rules! message {
    ($type:path { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::message!($type { $($field $(: $value)?,)* ..Default::default() })
    };
    ($type:path { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut message: $type = $base;
        $(message.$field = $crate::message!(@value $field $($value)?);)*
        message
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}

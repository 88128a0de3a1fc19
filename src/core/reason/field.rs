//! The values that the fields of a reason can have, and the conversions from Rust types to them.

use super::{Reason, sentence};

/// The value of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A count, an id, a duration or a revision.
    Number(u64),
    /// A name or another text, or a reason inside the reason.
    Reason(Reason),
    /// Several values.
    List(Vec<Value>),
}

impl Value {
    fn flatten_list(values: &mut [Self]) {
        for value in values {
            *value = Self::Reason(sentence::recorded_value(value).into());
        }
    }

    /// Replaces nested codes with text in their frozen wording. A list remains a list, because the
    /// message template specifies its separator.
    pub(super) fn flatten(&mut self) {
        match self {
            Self::List(values) => Self::flatten_list(values),
            one => Self::flatten_list(std::slice::from_mut(one)),
        }
    }

    pub(super) fn depth(&self) -> usize {
        match self {
            Self::Number(_) => 0,
            Self::Reason(reason) => reason.depth(),
            Self::List(values) => 1 + values.iter().map(Self::depth).max().unwrap_or(0),
        }
    }
}

/// A type that can be a field of a reason. A type whose `Display` output is prose must convert to a
/// nested reason, so that its wording can change.
pub trait ReasonField {
    /// The stored value.
    fn value(&self) -> Value;
}

impl ReasonField for Value {
    fn value(&self) -> Value {
        self.clone()
    }
}

impl ReasonField for Reason {
    fn value(&self) -> Value {
        Value::Reason(self.clone())
    }
}

impl<T: ReasonField + ?Sized> ReasonField for &T {
    fn value(&self) -> Value {
        (**self).value()
    }
}

/// A number that may be unknown.
impl ReasonField for Option<u64> {
    fn value(&self) -> Value {
        self.map_or(Value::Reason(crate::reason!(unknown)), Value::Number)
    }
}

impl<T: ReasonField> ReasonField for [T] {
    fn value(&self) -> Value {
        Value::List(self.iter().map(ReasonField::value).collect())
    }
}

impl<T: ReasonField> ReasonField for Vec<T> {
    fn value(&self) -> Value {
        self[..].value()
    }
}

macro_rules! fields_as_number {
    ($($type:ty),+) => {
        $(impl ReasonField for $type {
            fn value(&self) -> Value {
                Value::Number(u64::try_from(*self).unwrap_or(u64::MAX))
            }
        })+
    };
}

fields_as_number!(u8, u16, u32, u64, usize);

/// Implements `ReasonField` for identifiers and notations by storing their `Display` output, which
/// thereby becomes part of the stored format.
macro_rules! fields_as_text {
    ($($type:ty),+) => {
        $(impl $crate::reason::ReasonField for $type {
            fn value(&self) -> $crate::reason::Value {
                $crate::reason::Value::Reason(self.to_string().into())
            }
        })+
    };
}

pub(crate) use fields_as_text;

fields_as_text!(str, String, char, bool, i32, i64);

/// Implements `ReasonField` and `Display` for types that are shown as prose, using their `reason`
/// method.
macro_rules! fields_as_reason {
    ($($type:ty),+) => {
        $(impl $crate::reason::ReasonField for $type {
            fn value(&self) -> $crate::reason::Value {
                $crate::reason::Value::Reason(self.reason())
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&self.reason(), f)
            }
        })+
    };
}

pub(crate) use fields_as_reason;

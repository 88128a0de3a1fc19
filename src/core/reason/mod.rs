//! Structured explanations, such as why a command was refused, what a proof is based on, or how an
//! operation ended.
//!
//! A reason is either a code with named fields, or free text from an operator, an agent or an older
//! release. The replicated state stores codes and fields, so rewording a message changes no hash
//! (docs/adr/0034).
//!
//! # Map
//!
//! - `reason!` creates a reason, and [`ReasonField`] defines the types that its fields can have.
//! - `sentence` renders reasons as text. `english.txt` has the current wording.
//! - `codec` defines the stored encodings.

mod codec;
mod field;
pub(crate) mod sentence;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

pub use field::{ReasonField, Value};
pub(crate) use field::{fields_as_reason, fields_as_text};

/// `reason!(code, field, name = value)` makes a [`Reason`]. Each code has a line in `english.txt`.
#[macro_export]
macro_rules! reason {
    ($code:ident) => {
        $crate::reason::Reason::bare(stringify!($code))
    };
    ($code:ident, $($name:ident $(= $value:expr)?),+ $(,)?) => {
        $crate::reason::Reason::coded(
            stringify!($code),
            [$((stringify!($name), $crate::reason!(@value $name $($value)?))),+],
        )
    };
    (@value $name:ident) => {
        $crate::reason::ReasonField::value(&$name)
    };
    (@value $name:ident $value:expr) => {
        $crate::reason::ReasonField::value(&$value)
    };
}

/// Maximum nesting depth of reasons and lists. The decoder refuses deeper nesting, and
/// [`Reason::coded`] flattens it.
const MAX_DEPTH: usize = 16;

/// An explanation for users: either a message code with named fields, or free text.
#[derive(Clone)]
pub struct Reason(ReasonRepr);

#[derive(Clone, PartialEq, Eq)]
enum ReasonRepr {
    Text(String),
    /// A code without fields. It needs no allocation, so constants can hold it.
    Bare(&'static str),
    Coded(Arc<CodedReason>),
}

/// A code or the name of a field.
type Identifier = Cow<'static, str>;

#[derive(PartialEq, Eq)]
struct CodedReason {
    code: Identifier,
    /// The fields, sorted by name.
    fields: Vec<(Identifier, Value)>,
}

impl Reason {
    /// No reason was given.
    pub const NONE: Self = Self(ReasonRepr::Text(String::new()));

    /// Creates a reason without fields. Used by [`reason!`].
    #[doc(hidden)]
    pub const fn bare(code: &'static str) -> Self {
        Self(ReasonRepr::Bare(code))
    }

    /// Creates a reason with fields. Used by [`reason!`]. A field that would nest too deeply is
    /// stored as text in its frozen wording.
    #[doc(hidden)]
    pub fn coded<const N: usize>(code: &'static str, fields: [(&'static str, Value); N]) -> Self {
        Self::from_parts(code.into(), fields.map(|(name, value)| (name.into(), value)).into())
    }

    /// Creates a reason that was received over the API. Its code may come from a later release.
    pub fn received(code: String, fields: impl IntoIterator<Item = (String, Value)>) -> Self {
        Self::from_parts(
            code.into(),
            fields.into_iter().map(|(name, value)| (name.into(), value)).collect(),
        )
    }

    fn from_parts(code: Identifier, mut fields: Vec<(Identifier, Value)>) -> Self {
        fields.sort_by(|a, b| a.0.cmp(&b.0));
        for (_, value) in fields.iter_mut().filter(|(_, value)| value.depth() >= MAX_DEPTH) {
            value.flatten();
        }
        Self(ReasonRepr::Coded(Arc::new(CodedReason { code, fields })))
    }

    /// The code, or `None` for a text.
    pub fn code(&self) -> Option<&str> {
        match &self.0 {
            ReasonRepr::Text(_) => None,
            ReasonRepr::Bare(code) => Some(code),
            ReasonRepr::Coded(coded) => Some(&coded.code),
        }
    }

    /// Returns the fields, sorted by name.
    pub fn fields(&self) -> impl ExactSizeIterator<Item = (&str, &Value)> {
        let fields = match &self.0 {
            ReasonRepr::Coded(coded) => &coded.fields[..],
            ReasonRepr::Text(_) | ReasonRepr::Bare(_) => &[],
        };
        fields.iter().map(|(name, value)| (name.as_ref(), value))
    }

    /// The field with this name.
    pub fn field(&self, name: &str) -> Option<&Value> {
        self.fields().find_map(|(have, value)| (have == name).then_some(value))
    }

    /// Returns the reason in its frozen wording, which no release changes. The audit chain hashes
    /// this text, and older releases store it.
    pub fn recorded(&self) -> Cow<'_, str> {
        match &self.0 {
            ReasonRepr::Text(text) => Cow::Borrowed(text),
            ReasonRepr::Bare(_) | ReasonRepr::Coded(_) => {
                Cow::Owned(sentence::render_recorded(self))
            }
        }
    }

    /// Converts this reason to plain text in its frozen wording, as a release without reason codes
    /// stores it.
    #[must_use]
    pub fn flattened(&self) -> Self {
        self.recorded().into_owned().into()
    }

    /// Returns the free text, or `None` if the reason is a code.
    pub fn as_text(&self) -> Option<&str> {
        if let ReasonRepr::Text(text) = &self.0 { Some(text) } else { None }
    }

    /// True if the reason's frozen wording is empty.
    pub fn is_empty(&self) -> bool {
        self.recorded().is_empty()
    }

    /// True if the reason's frozen wording contains `words`.
    pub fn contains(&self, words: &str) -> bool {
        self.recorded().contains(words)
    }

    fn depth(&self) -> usize {
        let deepest = self.fields().map(|(_, value)| value.depth()).max();
        usize::from(self.code().is_some()) + deepest.unwrap_or(0)
    }
}

impl Default for Reason {
    fn default() -> Self {
        Self::NONE
    }
}

/// A code equals the text of its frozen wording. Below feature level 18, one replica may have the
/// code while another, which loaded a snapshot, has the text, and both must make the same
/// decisions.
impl PartialEq for Reason {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || self.recorded() == other.recorded()
    }
}

impl Eq for Reason {}

impl PartialEq<str> for Reason {
    fn eq(&self, other: &str) -> bool {
        self.recorded() == other
    }
}

impl PartialEq<&str> for Reason {
    fn eq(&self, other: &&str) -> bool {
        self.recorded() == *other
    }
}

impl PartialEq<String> for Reason {
    fn eq(&self, other: &String) -> bool {
        self == other.as_str()
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self(ReasonRepr::Text(text))
    }
}

impl From<&String> for Reason {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<&Self> for Reason {
    fn from(reason: &Self) -> Self {
        reason.clone()
    }
}

/// Formats the reason in its current wording. `apply` must not use this text, because it changes
/// between releases.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&sentence::render_current(self))
    }
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.recorded(), f)
    }
}

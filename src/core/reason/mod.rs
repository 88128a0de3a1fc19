//! Reasons: why a command was refused, what a proof rests on, how an operation ended.
//!
//! A reason is a code with named fields, or a text that came from outside (an operator, an agent, an older
//! release). The state stores codes and fields, so a better sentence changes no hash (docs/adr/0034).
//!
//! # Map
//!
//! - `reason!` makes one, and [`Field`] says what may stand in it.
//! - `sentence` turns reasons into sentences. `english.txt` has today's wording.
//! - `codec` has the stored forms.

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

/// How deep reasons and lists may nest. The decoder refuses more, and [`Reason::coded`] makes no more.
const MAX_DEPTH: usize = 16;

/// A code with fields, or a text from outside.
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
    /// In the order of their names.
    fields: Vec<(Identifier, Value)>,
}

impl Reason {
    /// No reason was given.
    pub const NONE: Self = Self(ReasonRepr::Text(String::new()));

    /// For [`reason!`].
    #[doc(hidden)]
    pub const fn bare(code: &'static str) -> Self {
        Self(ReasonRepr::Bare(code))
    }

    /// For [`reason!`]. A field that would nest too deeply is kept as its recorded sentence.
    #[doc(hidden)]
    pub fn coded<const N: usize>(code: &'static str, fields: [(&'static str, Value); N]) -> Self {
        Self::from_parts(code.into(), fields.map(|(name, value)| (name.into(), value)).into())
    }

    /// A reason that came over the API. Its code may be one of a later release.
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

    /// The fields, in the order of their names.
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

    /// The wording that no release changes. The audit chain hashes it, and older releases store it.
    pub fn recorded(&self) -> Cow<'_, str> {
        match &self.0 {
            ReasonRepr::Text(text) => Cow::Borrowed(text),
            ReasonRepr::Bare(_) | ReasonRepr::Coded(_) => {
                Cow::Owned(sentence::render_recorded(self))
            }
        }
    }

    /// This reason as a release without codes holds it.
    #[must_use]
    pub fn flattened(&self) -> Self {
        self.recorded().into_owned().into()
    }

    /// The text from outside, or `None` for a code.
    pub fn as_text(&self) -> Option<&str> {
        if let ReasonRepr::Text(text) = &self.0 { Some(text) } else { None }
    }

    /// Whether the recorded sentence is empty.
    pub fn is_empty(&self) -> bool {
        self.recorded().is_empty()
    }

    /// Whether the recorded sentence has these words.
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

/// Below feature level 18 one replica holds a code where another, which read a snapshot, holds its sentence.
/// Both must judge alike.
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

/// Today's sentence. It is for people, and `apply` must not read it.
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

//! One key of a service's policy: its kind, its field, its guard and its texts.

use std::fmt;

use super::choices::StringChoice;
use super::{Policy, ReplicationMode};

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyValue {
    /// A number.
    Number(u64),
    /// True or false.
    Flag(bool),
    /// A text.
    Text(String),
    /// A list of texts.
    List(Vec<String>),
}

impl KeyValue {
    pub(super) fn text(value: impl ToString) -> Self {
        Self::Text(value.to_string())
    }

    pub(super) fn list(items: impl IntoIterator<Item: ToString>) -> Self {
        Self::List(items.into_iter().map(|item| item.to_string()).collect())
    }
}

impl fmt::Display for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Flag(flag) => flag.fmt(f),
            Self::Text(text) => write!(f, "'{text}'"),
            Self::List(items) => write!(f, "[{}]", items.join(", ")),
        }
    }
}

/// Keys as a file writes them, with dots for tables.
pub type KeyValues = Vec<(&'static str, KeyValue)>;

/// The type of a key, with the function that finds its field. That function fills an absent `Option` with its
/// default, so code that only reads calls it on a clone.
#[derive(Clone, Copy, Debug)]
pub enum KeyKind {
    /// A number of 64 bits.
    Number(fn(&mut Policy) -> &mut u64),
    /// A number of 32 bits.
    Small(fn(&mut Policy) -> &mut u32),
    /// True or false.
    Flag(fn(&mut Policy) -> &mut bool),
    /// Any text.
    Text(fn(&mut Policy) -> &mut String),
    /// One of a few words.
    Word(fn(&mut Policy) -> &mut dyn StringChoice),
    /// A list of texts, with the description of one item for error messages.
    List(fn(&mut Policy) -> &mut Vec<String>, &'static str),
    /// The table `read_weights`, whose keys are names of instances.
    Weights,
    /// A table that each policy has. Its keys follow it.
    Table,
    /// A table that a policy may lack. The first function looks for it, and the second one adds it.
    Optional(fn(&Policy) -> bool, fn(&mut Policy)),
}

/// The changes of a key for which a guarded service needs its approvers (protocol.md H5).
#[derive(Clone, Copy, Debug)]
pub(super) enum PolicyKeyGuard {
    Never,
    /// A new value, another value, and the removal.
    Always,
    /// A change for which the function, given the old and the new policy, is true. The number is the key's
    /// place in an approval request. The state stores that request, so a new key takes the next number.
    IfWeaker(u8, fn(&Policy, &Policy) -> bool),
}

/// A key or a table below `[policy]`.
#[derive(Clone, Copy, Debug)]
pub struct PolicyKey {
    /// The name, with a dot after its table: `loss_bound.max_ms`.
    pub name: &'static str,
    /// The type and the field.
    pub kind: KeyKind,
    pub(super) guard: PolicyKeyGuard,
    /// The feature level that any value except the default needs.
    pub(super) level: u32,
    /// The value in the template, as TOML. Empty: the default.
    pub example: &'static str,
    /// The comment in the template.
    pub comment: &'static str,
    /// The column "default" of the reference. Empty: the defaults of the two modes.
    pub default: &'static str,
    /// The column "allowed" of the reference. Empty: all words of a choice.
    pub allowed: &'static str,
    /// The column "meaning" of the reference.
    pub meaning: &'static str,
}

impl PolicyKey {
    /// The table of the key, empty for `[policy]` itself, and the name in that table.
    pub fn path(&self) -> (&'static str, &'static str) {
        self.name.split_once('.').unwrap_or(("", self.name))
    }

    /// The words of a choice; none for any other kind.
    pub fn allowed_values(&self) -> &'static [&'static str] {
        let KeyKind::Word(field) = self.kind else { return &[] };
        field(&mut Policy::default_for(ReplicationMode::Quorum)).allowed_values()
    }

    /// The default in a mode. `None`: this is a table.
    pub fn default_value(&self, mode: ReplicationMode) -> Option<KeyValue> {
        self.get(&mut Policy::default_for(mode))
    }

    pub(super) fn get(&self, clone: &mut Policy) -> Option<KeyValue> {
        Some(match self.kind {
            KeyKind::Number(field) => KeyValue::Number(*field(clone)),
            KeyKind::Small(field) => KeyValue::Number((*field(clone)).into()),
            KeyKind::Flag(field) => KeyValue::Flag(*field(clone)),
            KeyKind::Text(field) => KeyValue::Text(field(clone).clone()),
            KeyKind::Word(field) => KeyValue::text(field(clone)),
            KeyKind::List(field, _) => KeyValue::List(field(clone).clone()),
            KeyKind::Weights | KeyKind::Table | KeyKind::Optional(..) => return None,
        })
    }

    /// Sets the key in a policy that still has its default. `None`: the value does not fit the kind.
    ///
    /// A value equal to the default leaves an `Option` absent, so the policy keeps its stored bytes.
    #[must_use]
    pub fn declare(&self, policy: &mut Policy, value: KeyValue) -> Option<()> {
        match (self.kind, value) {
            (_, value) if self.default_value(policy.mode).as_ref() == Some(&value) => {}
            (KeyKind::Number(field), KeyValue::Number(it)) => *field(policy) = it,
            (KeyKind::Small(field), KeyValue::Number(it)) => *field(policy) = it.try_into().ok()?,
            (KeyKind::Flag(field), KeyValue::Flag(it)) => *field(policy) = it,
            (KeyKind::Text(field), KeyValue::Text(it)) => *field(policy) = it,
            (KeyKind::Word(field), KeyValue::Text(it)) => field(policy).choose(&it)?,
            (KeyKind::List(field, _), KeyValue::List(it)) => *field(policy) = it,
            _ => return None,
        }
        Some(())
    }
}

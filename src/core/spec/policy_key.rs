//! The descriptor of one key in a service's policy: its type, its field in `Policy`, which changes
//! need approval, and its documentation.

use std::fmt;

use super::choices::StringChoice;
use super::{Policy, ReplicationMode};

/// The value of a key in a service declaration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeclarationValue {
    Number(u64),
    Flag(bool),
    Text(String),
    List(Vec<String>),
}

impl DeclarationValue {
    pub(super) fn text(value: impl ToString) -> Self {
        Self::Text(value.to_string())
    }

    pub(super) fn list(items: impl IntoIterator<Item: ToString>) -> Self {
        Self::List(items.into_iter().map(|item| item.to_string()).collect())
    }
}

impl fmt::Display for DeclarationValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Flag(flag) => flag.fmt(f),
            Self::Text(text) => write!(f, "'{text}'"),
            Self::List(items) => write!(f, "[{}]", items.join(", ")),
        }
    }
}

/// Keys with their values. A key inside a TOML table is written with a dot, as in
/// `loss_bound.max_ms`.
pub type DeclarationKeyValues = Vec<(&'static str, DeclarationValue)>;

/// The type of a policy key, with an accessor for its field. The accessor fills an absent `Option`
/// with its default, so read-only code calls it on a clone.
#[derive(Clone, Copy, Debug)]
pub enum PolicyKeyType {
    Number(fn(&mut Policy) -> &mut u64),
    Small(fn(&mut Policy) -> &mut u32),
    Flag(fn(&mut Policy) -> &mut bool),
    Text(fn(&mut Policy) -> &mut String),
    /// One of a fixed set of strings.
    Word(fn(&mut Policy) -> &mut dyn StringChoice),
    /// A list of strings, with a description of one item for error messages.
    List(fn(&mut Policy) -> &mut Vec<String>, &'static str),
    /// The table `read_weights`, whose keys are names of instances.
    Weights,
    /// A table that every policy has. Its keys follow it in `POLICY_KEYS`.
    Table,
    /// An optional table. The first function tests whether it is present, and the second one adds
    /// it.
    Optional(fn(&Policy) -> bool, fn(&mut Policy)),
}

/// Which changes of a policy key need approval in a service that restricts its approvers (guarded
/// declaration change rule, H5).
#[derive(Clone, Copy, Debug)]
pub(super) enum PolicyKeyGuard {
    Never,
    /// Adding, changing or removing the value needs approval.
    Always,
    /// A change needs approval if the function returns true for the old and the new policy. The
    /// number is the key's position in an approval request. Requests are stored in the replicated
    /// state, so a new key must take the next number.
    IfWeaker(u8, fn(&Policy, &Policy) -> bool),
}

/// Describes one key or table under `[policy]` in a service declaration.
#[derive(Clone, Copy, Debug)]
pub struct PolicyKey {
    /// The name, with a dot after its table: `loss_bound.max_ms`.
    pub name: &'static str,
    /// The key's type and the accessor for its field.
    pub kind: PolicyKeyType,
    pub(super) guard: PolicyKeyGuard,
    /// The feature level that any value except the default needs.
    pub(super) level: u32,
    /// The TOML value shown in the declaration template. If empty, the default is shown.
    pub example: &'static str,
    /// The key's comment in the declaration template.
    pub comment: &'static str,
    /// The "default" column of the configuration reference. If empty, the defaults of both modes
    /// are shown.
    pub default: &'static str,
    /// The "allowed" column of the configuration reference. If empty, all values of a choice are
    /// shown.
    pub allowed: &'static str,
    /// The "meaning" column of the configuration reference.
    pub meaning: &'static str,
}

impl PolicyKey {
    /// Splits the key's name into its table (empty for `[policy]` itself) and its name within that
    /// table.
    pub fn path(&self) -> (&'static str, &'static str) {
        self.name.split_once('.').unwrap_or(("", self.name))
    }

    /// Returns the allowed values if the key is a choice, and an empty slice otherwise.
    pub fn allowed_values(&self) -> &'static [&'static str] {
        let PolicyKeyType::Word(field) = self.kind else { return &[] };
        field(&mut Policy::default_for(ReplicationMode::Quorum)).allowed_values()
    }

    /// Returns the key's default in `mode`, or `None` if the key is a table.
    pub fn default_value(&self, mode: ReplicationMode) -> Option<DeclarationValue> {
        self.get(&mut Policy::default_for(mode))
    }

    pub(super) fn get(&self, clone: &mut Policy) -> Option<DeclarationValue> {
        Some(match self.kind {
            PolicyKeyType::Number(field) => DeclarationValue::Number(*field(clone)),
            PolicyKeyType::Small(field) => DeclarationValue::Number((*field(clone)).into()),
            PolicyKeyType::Flag(field) => DeclarationValue::Flag(*field(clone)),
            PolicyKeyType::Text(field) => DeclarationValue::Text(field(clone).clone()),
            PolicyKeyType::Word(field) => DeclarationValue::text(field(clone)),
            PolicyKeyType::List(field, _) => DeclarationValue::List(field(clone).clone()),
            PolicyKeyType::Weights | PolicyKeyType::Table | PolicyKeyType::Optional(..) => {
                return None;
            }
        })
    }

    /// Sets the key in a policy in which it still has its default. Returns `None` if the value does
    /// not fit the key's type.
    ///
    /// A value equal to the default leaves an `Option` absent, so the policy's stored encoding does
    /// not change.
    #[must_use]
    pub fn set_in_policy(&self, policy: &mut Policy, value: DeclarationValue) -> Option<()> {
        match (self.kind, value) {
            (_, value) if self.default_value(policy.mode).as_ref() == Some(&value) => {}
            (PolicyKeyType::Number(field), DeclarationValue::Number(it)) => *field(policy) = it,
            (PolicyKeyType::Small(field), DeclarationValue::Number(it)) => {
                *field(policy) = it.try_into().ok()?
            }
            (PolicyKeyType::Flag(field), DeclarationValue::Flag(it)) => *field(policy) = it,
            (PolicyKeyType::Text(field), DeclarationValue::Text(it)) => *field(policy) = it,
            (PolicyKeyType::Word(field), DeclarationValue::Text(it)) => {
                field(policy).choose(&it)?
            }
            (PolicyKeyType::List(field, _), DeclarationValue::List(it)) => *field(policy) = it,
            _ => return None,
        }
        Some(())
    }
}

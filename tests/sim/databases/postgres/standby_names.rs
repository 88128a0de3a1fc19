//! Models the values of `synchronous_standby_names`, and which standbys each value matches.

/// `synchronous_standby_names`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Names {
    /// A list that matches no standby.
    #[default]
    Blocked,
    /// `ANY k` of these, a bit for each instance.
    Any { k: u32, members: u32 },
    /// Empty: nothing waits.
    Unprotected,
}

impl Names {
    /// As a session shows them.
    pub fn text(self) -> String {
        format!("{self:?}")
    }

    pub(super) fn holds(self, i: usize) -> bool {
        matches!(self, Self::Any { members, .. } if members >> i & 1 == 1)
    }
}

//! Enums whose values have one word each, in answers and in the audit chain.

/// `worded!(Side { A = "a", B = "b" })` makes `Side::ALL`, `Side::as_str` and `Display` of one list. The
/// compiler checks that the list is complete.
macro_rules! worded {
    ($name:ident { $($value:ident = $word:literal),+ $(,)? }) => {
        impl $name {
            /// Each value, in the order in which documents and metrics list them.
            pub const ALL: [Self; [$($word),+].len()] = [$(Self::$value),+];

            /// The word of this value. Programs compare it, so it never changes.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$value => $word),+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

//! A macro for enums whose variants each have a stable string, which appears in API responses and
//! in the audit chain.

/// `worded!(Side { A = "a", B = "b" })` generates `Side::ALL`, `Side::as_str` and `Display` from
/// one list. The compiler checks that the list is complete.
macro_rules! worded {
    ($name:ident { $($value:ident = $word:literal),+ $(,)? }) => {
        impl $name {
            /// All variants, in the order in which the documentation and metrics list them.
            pub const ALL: [Self; [$($word),+].len()] = [$(Self::$value),+];

            /// Returns the variant's string. Programs compare it, so it never changes.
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

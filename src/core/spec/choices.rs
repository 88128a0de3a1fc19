//! The string forms of the enums in a declaration, as used in TOML, on the command line and in API
//! responses.

use std::fmt;
use std::str::FromStr;

use super::{
    EngineKind, FailoverApproval, FailoverScope, OnCoordinatorLoss, OnLossBoundViolation,
    OnLoweredSyncSettings, OnRpoExceeded, OnTooFewSyncStandbys, ReplicationMode, SurvivalTarget,
    SyncStandbyScope, TopologyKind,
};

/// Error for a string that is not one of an enum's allowed values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{got:?} is not one of {}", allowed.join(", "))]
pub struct InvalidChoice {
    /// The string that was given.
    pub got: String,
    pub allowed: &'static [&'static str],
}

/// A declaration field whose value is one of a fixed set of strings.
pub trait StringChoice: fmt::Display {
    /// Returns all allowed strings, in the order of the variants.
    fn allowed_values(&self) -> &'static [&'static str];
    /// Sets the field to the variant that `word` names. Returns `None` if there is no such variant.
    fn choose(&mut self, word: &str) -> Option<()>;
}

macro_rules! words {
    ($choice:ident { $($variant:ident = $word:literal),+ $(,)? }) => {
        impl $choice {
            /// All allowed strings, in the order of the variants.
            pub const WORDS: &'static [&'static str] = &[$($word),+];

            /// Returns the string form of this variant.
            pub fn word(self) -> &'static str {
                match self {
                    $(Self::$variant => $word),+
                }
            }
        }
        impl fmt::Display for $choice {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.word())
            }
        }
        crate::reason::fields_as_text!($choice);

        impl StringChoice for $choice {
            fn allowed_values(&self) -> &'static [&'static str] {
                Self::WORDS
            }
            fn choose(&mut self, word: &str) -> Option<()> {
                word.parse().ok().map(|it| *self = it)
            }
        }
        impl FromStr for $choice {
            type Err = InvalidChoice;
            fn from_str(text: &str) -> Result<Self, InvalidChoice> {
                match text {
                    $($word => Ok(Self::$variant),)+
                    _ => Err(InvalidChoice { got: text.to_owned(), allowed: Self::WORDS }),
                }
            }
        }
    };
}

words!(EngineKind { Postgres = "postgres", Exec = "exec", Driver = "driver" });
words!(TopologyKind { ActivePassive = "active-passive", ActiveActive = "active-active" });
words!(ReplicationMode { Lease = "lease", Quorum = "quorum" });
words!(OnTooFewSyncStandbys { Block = "block", Degrade = "degrade" });
words!(OnLoweredSyncSettings { Report = "report", Strict = "strict" });
words!(OnCoordinatorLoss { Stop = "stop", Hold = "hold" });
words!(OnLossBoundViolation { Refuse = "refuse", Ask = "ask", Accept = "accept" });
words!(FailoverScope { Zone = "zone", Region = "region", Any = "any" });
words!(SyncStandbyScope { Everywhere = "everywhere", Region = "region", Regions = "any" });
words!(OnRpoExceeded { Alarm = "alarm", Block = "block" });
words!(FailoverApproval {
    Never = "never",
    LeavesRegion = "leaves_region",
    LeavesZone = "leaves_zone",
    Always = "always",
});
words!(SurvivalTarget { Instance = "instance", Zone = "zone", Region = "region" });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_reads_back_as_the_choice_that_it_names() {
        fn check<T: FromStr<Err = InvalidChoice> + fmt::Display>(words: &[&str]) {
            for word in words {
                assert_eq!(word.parse::<T>().expect("an own word").to_string(), *word);
            }
        }
        check::<EngineKind>(EngineKind::WORDS);
        check::<TopologyKind>(TopologyKind::WORDS);
        check::<ReplicationMode>(ReplicationMode::WORDS);
        check::<OnTooFewSyncStandbys>(OnTooFewSyncStandbys::WORDS);
        check::<OnLoweredSyncSettings>(OnLoweredSyncSettings::WORDS);
        check::<OnCoordinatorLoss>(OnCoordinatorLoss::WORDS);
        check::<OnLossBoundViolation>(OnLossBoundViolation::WORDS);
        check::<FailoverScope>(FailoverScope::WORDS);
        check::<SurvivalTarget>(SurvivalTarget::WORDS);
        check::<SyncStandbyScope>(SyncStandbyScope::WORDS);
        check::<OnRpoExceeded>(OnRpoExceeded::WORDS);
    }

    #[test]
    fn a_wrong_word_is_answered_with_the_right_ones() {
        let error = "async".parse::<ReplicationMode>().expect_err("no such mode");
        assert_eq!(error.to_string(), "\"async\" is not one of lease, quorum");
    }
}

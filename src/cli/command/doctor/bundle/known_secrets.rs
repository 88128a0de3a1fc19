//! The values that must not appear anywhere in a support bundle.
//!
//! Regent does not log secrets, but it logs the output of hooks, drivers and backup programs, and
//! those can print their arguments, their environment or a file. No pattern recognises such a secret,
//! so the bundle searches for the configured values themselves.

use std::collections::BTreeSet;

use regent_core::spec::{SECRET_PLACEHOLDER, SettingQuotingContext};

/// Shorter passwords are not searched for, because they would match parts of ordinary words.
const MIN_SECRET_BYTES: usize = 4;
/// Shorter words of a hidden value are not searched for. Most of them are not secrets.
const MIN_WORD_BYTES: usize = 6;
/// The sentences that Regent prints. A word such as `primary` in a hook's arguments is not treated
/// as a secret, because hiding it everywhere would make the bundle unreadable.
const REGENT_SENTENCES: &str = include_str!("../../../../core/reason/english.txt");

/// How the secrets are stored in a file.
#[derive(Clone, Copy, Debug)]
pub enum SecretFileFormat {
    /// Every line is secret, as in a password file or a private key.
    Lines,
    /// PostgreSQL's password file.
    Passfile,
    /// The configuration file of Valkey or Redis.
    ValkeyConfig,
}

#[derive(Debug, Default)]
pub struct KnownSecrets {
    /// Passwords and keys.
    certain: BTreeSet<String>,
    /// The words of hidden values, any of which could be a secret.
    possible: BTreeSet<String>,
    /// One sentence for each source of secrets that could not be read.
    pub warnings: Vec<String>,
}

impl KnownSecrets {
    pub fn merge(&mut self, other: Self) {
        self.certain.extend(other.certain);
        self.possible.extend(other.possible);
        self.warnings.extend(other.warnings);
    }

    /// Records that the secrets of `source` are unknown, and may therefore remain in the bundle.
    pub fn add_unread_source(&mut self, source: &str) {
        self.warnings.push(format!("the logs were not searched for the secrets of {source}"));
    }

    /// Adds a value that was hidden because it could contain a secret, such as a shell command.
    pub fn add_hidden_value(&mut self, value: &str) {
        let value = value.replace(SECRET_PLACEHOLDER, " ");
        for secret in SettingQuotingContext::Parameter("").secrets(&value) {
            self.add_secret(secret.trim_matches(['"', '\'']));
        }
        self.add_words(&value);
    }

    pub fn add_file(&mut self, text: &str, format: SecretFileFormat) {
        for line in text.lines() {
            match format {
                SecretFileFormat::Lines if line.starts_with("-----") => {}
                SecretFileFormat::Lines => self.add_secret(line.trim()),
                SecretFileFormat::Passfile => self.add_passfile_line(line),
                SecretFileFormat::ValkeyConfig => self.add_valkey_line(line),
            }
        }
    }

    /// Adds the password of a line `host:port:database:user:password`, in which a backslash escapes
    /// the next character.
    fn add_passfile_line(&mut self, line: &str) {
        let (mut password, mut separator_count) = (String::new(), 0);
        let mut characters = line.char_indices();
        while let Some((at, character)) = characters.next() {
            match character {
                ':' if separator_count < 4 => {
                    separator_count += 1;
                    password.clear();
                    if separator_count == 4 {
                        self.add_secret(&line[at + 1..]);
                    }
                }
                '\\' => password.extend(characters.next().map(|(_, escaped)| escaped)),
                _ => password.push(character),
            }
        }
        if separator_count == 4 {
            self.add_secret(&password);
        }
    }

    fn add_valkey_line(&mut self, line: &str) {
        let Some((directive, rest)) = line.trim().split_once([' ', '\t']) else { return };
        let directive = directive.to_ascii_lowercase();
        if directive == "user" {
            let rules = rest.split_whitespace().map(|rule| rule.trim_matches(['"', '\'']));
            rules.filter_map(|it| it.strip_prefix(['>', '#'])).for_each(|it| self.add_secret(it));
        } else if directive.ends_with("pass") || directive.ends_with("auth") {
            self.add_secret(rest.trim().trim_matches(['"', '\'']));
        }
    }

    fn add_secret(&mut self, secret: &str) {
        if secret.len() >= MIN_SECRET_BYTES {
            self.certain.insert(secret.to_owned());
            self.add_words(secret);
        }
    }

    fn add_words(&mut self, value: &str) {
        for word in words(value).filter(|word| word.len() >= MIN_WORD_BYTES) {
            // A short option can be joined to its value, as in `-pSECRET`.
            let option_value = word.strip_prefix('-').and_then(|rest| rest.get(1..));
            if let Some(secret) = option_value.filter(|_| !word.starts_with("--")) {
                self.add_words(secret);
            }
            self.possible.insert(word.to_owned());
        }
    }

    /// Returns the strings to search for. `shown` are the texts that have passed the allow-list. A
    /// word that occurs in them, such as the name of a service, is not a secret.
    pub fn into_patterns<'a>(mut self, shown: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
        for word in shown.chain([REGENT_SENTENCES]).flat_map(words) {
            self.possible.remove(word);
        }
        let mut patterns = &self.certain | &self.possible;
        // Log lines escape the quotes and backslashes of their fields.
        let quoted = Vec::from_iter(patterns.iter().map(|it| format!("{it:?}")));
        patterns.extend(quoted.iter().map(|it| it[1..it.len() - 1].to_owned()));
        patterns
    }
}

/// Splits a text in two ways: at blanks and quotes, and also at the punctuation of shell commands,
/// URLs and connection strings. A secret may contain that punctuation or be delimited by it.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let coarse = text.split(|c: char| c.is_whitespace() || "\"'`".contains(c));
    coarse.flat_map(|word| word.split(|c| "=,;&|<>()[]{}/:@?#\\".contains(c)).chain([word]))
}

//! Secrets in settings.
//!
//! `${secret:NAME}` names a file on each host, so the nodes never hold that secret. An inline secret is found
//! by the word before it. Output shows [`HIDDEN`] in its place, which keeps the stored secret when it is
//! applied.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Parameters, Problem, Settings};
use crate::reason;

/// The placeholder of an inline secret.
pub const HIDDEN: &str = "${hidden}";
const REFERENCE: &str = "${secret:";
/// A key with one of these endings has a secret as its value. `-` counts as `_`.
const ENDINGS: [&str; 10] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secrets",
    "token",
    "apikey",
    "_key",
    "_pass",
    "_pwd",
];

/// The place of a text, which decides how the text is quoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting<'a> {
    /// A line of `pg_hba.conf`.
    Rule,
    /// The value of this parameter, or a line of another file.
    Parameter(&'a str),
}

fn names_secret(key: &str) -> bool {
    let key = format!("_{}", key.to_ascii_lowercase().replace('-', "_"));
    ENDINGS.iter().any(|ending| key.ends_with(ending))
}

const fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-'
}

impl Setting<'_> {
    const fn is_quote(self, byte: u8) -> bool {
        byte == b'"' || byte == b'\'' && !matches!(self, Self::Rule)
    }

    fn toggle(self, open: Option<u8>, byte: u8) -> Option<u8> {
        match open {
            None if self.is_quote(byte) => Some(byte),
            Some(quote) if quote == byte => None,
            _ => open,
        }
    }

    /// The end of the value that begins at `start`, inside the quote `outer` or outside of quotes.
    fn value_end(self, text: &[u8], start: usize, outer: Option<u8>) -> usize {
        let is_rule = self == Self::Rule;
        let (mut at, mut inner) = (start, None);
        while let Some(&byte) = text.get(at) {
            let is_doubled = is_rule && text.get(at + 1) == Some(&byte);
            let separates = byte.is_ascii_whitespace() || !is_rule && b";&|<>()".contains(&byte);
            if Some(byte) == outer && is_doubled {
                at += 1;
            } else if Some(byte) == outer
                || separates && inner.is_none() && !(is_rule && outer.is_some())
            {
                break;
            } else {
                inner = self.toggle(inner, byte);
            }
            at += 1;
        }
        at
    }

    /// The secret that follows `word`, which ends at `end`.
    fn after(self, text: &str, word: &str, end: usize, open: Option<u8>) -> Option<Range<usize>> {
        let rest = &text[end..];
        if let Some(url) = rest.strip_prefix("://") {
            let authority = url.split(|c: char| "/\"'".contains(c) || c.is_whitespace()).next()?;
            let (user, password) = authority.rsplit_once('@')?.0.split_once(':')?;
            let start = end + "://".len() + user.len() + 1;
            return Some(start..start + password.len());
        }
        let is_option = word.starts_with("--") && names_secret(word);
        let follows = rest.starts_with('=') && names_secret(word)
            || rest.starts_with(' ') && (is_option || word == "Bearer");
        let start = Some(end + 1).filter(|_| follows && !rest[1..].starts_with("$("))?;
        Some(start..self.value_end(text.as_bytes(), start, open))
    }

    /// The places of the inline secrets, from left to right.
    fn spans(self, text: &str) -> Vec<Range<usize>> {
        let is_inline = |span: &Range<usize>| {
            let bare = text[span.clone()].trim_matches(['"', '\'']);
            let name = bare.strip_prefix(REFERENCE).and_then(|it| it.strip_suffix('}'));
            !bare.is_empty() && !name.is_some_and(is_secret_name)
        };
        if let Self::Parameter(name) = self
            && name.rsplit_once('.').is_some_and(|(_, own)| names_secret(own) || own == "salt")
        {
            return Some(0..text.len()).into_iter().filter(is_inline).collect();
        }
        let (bytes, mut found) = (text.as_bytes(), Vec::new());
        let (mut at, mut open) = (0, None);
        while let Some(&byte) = bytes.get(at) {
            let end = at + bytes[at..].iter().take_while(|byte| is_word(**byte)).count();
            if end == at {
                (at, open) = (at + 1, self.toggle(open, byte));
                continue;
            }
            let span = self.after(text, &text[at..end], end, open);
            at = span.as_ref().map_or(end, |span| span.end);
            found.extend(span.filter(is_inline));
        }
        found
    }

    /// The inline secrets of `text`, with their quotes.
    pub fn secrets(self, text: &str) -> Vec<&str> {
        self.spans(text).into_iter().map(|span| &text[span]).collect()
    }

    /// `text` with a placeholder for each inline secret.
    pub fn hide(self, text: &str) -> String {
        let (mut shown, mut from) = (String::new(), 0);
        for span in self.spans(text) {
            shown.extend([&text[from..span.start], HIDDEN]);
            from = span.end;
        }
        shown + &text[from..]
    }

    /// `text` with the value that `read` gives for each `${secret:NAME}`.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn resolve<E>(
        self,
        text: &str,
        mut read: impl FnMut(&str) -> Result<String, E>,
    ) -> Result<String, E> {
        let (mut whole, mut from) = (String::new(), 0);
        for (span, name) in references(text) {
            whole += &text[from..span.start];
            let secret = read(name)?;
            let is_quoted = whole.matches('"').count() % 2 == 1;
            whole += &match self {
                Self::Parameter(_) => secret,
                Self::Rule if is_quoted => secret.replace('"', "\"\""),
                Self::Rule => format!("\"{}\"", secret.replace('"', "\"\"")),
            };
            from = span.end;
        }
        Ok(whole + &text[from..])
    }

    /// `text` with `secrets` for its placeholders. A secret goes only where the next reader hides it again.
    fn fill(self, text: &str, secrets: &[&str]) -> Option<String> {
        let parts: Vec<_> = text.split(HIDDEN).collect();
        let both = parts.iter().zip(secrets.iter().chain(&[""]));
        let whole: String = both.flat_map(|(part, secret)| [*part, *secret]).collect();
        (parts.len() == secrets.len() + 1 && self.hide(&whole) == text).then_some(whole)
    }
}

/// The name is that of a file in one directory, so it has no slash and no leading dot.
fn is_secret_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| is_word(byte) || byte == b'.');
    is_plain && !name.is_empty() && !name.starts_with('.')
}

/// Each `${secret:NAME}` of `text`, with its name.
fn references(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    text.match_indices(REFERENCE).filter_map(|(start, _)| {
        let (name, _) = text[start + REFERENCE.len()..].split_once('}')?;
        is_secret_name(name).then(|| (start..start + REFERENCE.len() + name.len() + 1, name))
    })
}

/// Whether `text` names a secret's file.
pub fn has_reference(text: &str) -> bool {
    references(text).next().is_some()
}

impl Settings {
    /// Each value and rule, with its place.
    pub fn texts(&self) -> impl Iterator<Item = (Setting<'_>, &str)> {
        let own = self.instances.values().flat_map(|own| &own.parameters);
        let values = self.parameters.iter().chain(own);
        let rules = self.access.iter().flatten().map(|rule| (Setting::Rule, rule.as_str()));
        values.map(|(name, value)| (Setting::Parameter(name), value.as_str())).chain(rules)
    }

    /// Whether the settings have a placeholder or a reference. An older release would take both literally.
    pub fn has_markers(&self) -> bool {
        self.texts().any(|(_, text)| text.contains(HIDDEN) || text.contains(REFERENCE))
    }

    /// The settings for output. Without `shows_commands`, a command is hidden whole: it can hold a secret
    /// that no word announces.
    #[must_use]
    pub fn hidden(&self, shows_commands: bool) -> Self {
        let mut shown = self.clone();
        let own = shown.instances.values_mut().flat_map(|own| &mut own.parameters);
        for (name, value) in shown.parameters.iter_mut().chain(own) {
            *value = match shows_commands || !name.ends_with("command") || value.is_empty() {
                true => Setting::Parameter(name).hide(value),
                false => HIDDEN.to_owned(),
            };
        }
        shown.access.iter_mut().flatten().for_each(|rule| *rule = Setting::Rule.hide(rule));
        shown
    }

    /// Replaces each placeholder by the `stored` secret. Returns the placeholders that have none, and the
    /// malformed references that are new.
    pub fn restore_secrets(&mut self, stored: &Self) -> Vec<Problem> {
        let mut unknown =
            restore_values(&mut self.parameters, Some(&stored.parameters), "postgresql");
        for (name, own) in &mut self.instances {
            let was = stored.instances.get(name).map(|own| &own.parameters);
            unknown.extend(restore_values(&mut own.parameters, was, &format!("instances.{name}")));
        }
        if let Some(rules) = &mut self.access {
            unknown.extend(restore_rules(rules, stored.access.as_deref().unwrap_or_default()));
        }
        let (problem, fix) = (reason!(no_stored_secret), reason!(fix_write_secret));
        let of = |field| Problem { field, problem: problem.clone(), fix: fix.clone() };
        let mut problems: Vec<_> = unknown.into_iter().map(of).collect();
        let known: BTreeSet<_> = stored.texts().map(|(_, text)| text).collect();
        let is_malformed = |text: &str| text.matches(REFERENCE).count() > references(text).count();
        let malformed =
            self.texts().filter(|(_, text)| is_malformed(text) && !known.contains(text));
        problems.extend(malformed.map(|(place, _)| Problem {
            field: match place {
                Setting::Rule => "postgresql.access".to_owned(),
                Setting::Parameter(name) => format!("postgresql.parameters.{name}"),
            },
            problem: reason!(bad_secret_name),
            fix: reason!(fix_secret_name),
        }));
        problems
    }
}

/// Returns the fields that stay unfilled.
fn restore_values(
    values: &mut Parameters,
    stored: Option<&Parameters>,
    place: &str,
) -> Vec<String> {
    let mut unknown = Vec::new();
    for (name, value) in values.iter_mut().filter(|(_, value)| value.contains(HIDDEN)) {
        let setting = Setting::Parameter(name);
        let whole = stored.and_then(|all| all.get(name)).and_then(|was| {
            let is_same = setting.hide(was) == *value;
            is_same.then(|| was.clone()).or_else(|| setting.fill(value, &setting.secrets(was)))
        });
        match whole {
            Some(whole) => *value = whole,
            None => unknown.push(format!("{place}.parameters.{name}")),
        }
    }
    unknown
}

/// An unchanged rule keeps its own secret. A changed rule gets the stored one only if there is no second.
fn restore_rules(rules: &mut [String], stored: &[String]) -> Vec<String> {
    let mut unused: Vec<_> = stored.iter().map(|rule| (Setting::Rule.hide(rule), rule)).collect();
    let secrets: BTreeSet<_> = stored.iter().flat_map(|rule| Setting::Rule.secrets(rule)).collect();
    let only = Vec::from_iter(secrets.iter().copied().filter(|_| secrets.len() == 1));
    let mut unknown = Vec::new();
    for (at, rule) in rules.iter_mut().enumerate().filter(|(_, rule)| rule.contains(HIDDEN)) {
        let same = unused.iter().position(|(shown, _)| shown == rule);
        match same.map(|it| unused.remove(it).1.clone()).or_else(|| Setting::Rule.fill(rule, &only))
        {
            Some(whole) => *rule = whole,
            None => unknown.push(format!("postgresql.access[{at}]")),
        }
    }
    unknown
}

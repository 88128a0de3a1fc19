//! Finds, hides and resolves secrets in a service's PostgreSQL settings.
//!
//! `${secret:NAME}` refers to a file on each host, so the coordinators never store that secret. An
//! inline secret is recognized by the keyword before it. Output shows [`SECRET_PLACEHOLDER`] in its
//! place, and applying a declaration with that placeholder keeps the stored secret.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Parameters, ServiceSettings, SpecError};
use crate::reason;

/// The placeholder of an inline secret.
pub const SECRET_PLACEHOLDER: &str = "${hidden}";
const REFERENCE_PREFIX: &str = "${secret:";
/// A key with one of these suffixes has a secret as its value. `-` counts as `_`.
const SECRET_KEY_SUFFIXES: [&str; 10] = [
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

/// Where a configuration text is used, which determines its quoting rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingQuotingContext<'a> {
    /// A line of `pg_hba.conf`.
    Rule,
    /// The value of this parameter, or a line of another file.
    Parameter(&'a str),
}

fn is_secret_key(key: &str) -> bool {
    let key = format!("_{}", key.to_ascii_lowercase().replace('-', "_"));
    SECRET_KEY_SUFFIXES.iter().any(|ending| key.ends_with(ending))
}

const fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-'
}

impl SettingQuotingContext<'_> {
    const fn is_quote(self, byte: u8) -> bool {
        byte == b'"' || byte == b'\'' && !matches!(self, Self::Rule)
    }

    fn update_open_quote(self, open: Option<u8>, byte: u8) -> Option<u8> {
        match open {
            None if self.is_quote(byte) => Some(byte),
            Some(quote) if quote == byte => None,
            _ => open,
        }
    }

    /// Returns the end of the value that begins at `start`. `outer` is the enclosing quote
    /// character, if any.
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
                inner = self.update_open_quote(inner, byte);
            }
            at += 1;
        }
        at
    }

    /// Returns the offset in `rest`, the text after `key`, at which a secret value begins, or
    /// `None` if no secret follows.
    fn value_start(self, key: &str, rest: &str) -> Option<usize> {
        let is_word_before = key == "Bearer" || key.starts_with("--") && is_secret_key(key);
        let value = match self {
            _ if is_word_before && rest.starts_with(' ') => rest.trim_start_matches(' '),
            _ if !is_secret_key(key) => return None,
            Self::Rule => rest.strip_prefix('=')?,
            // libpq allows blanks around `=`. JSON and headers have a colon.
            Self::Parameter(_) => {
                let rest = rest.strip_prefix(['"', '\'']).unwrap_or(rest).trim_start_matches(' ');
                rest.strip_prefix(['=', ':'])?.trim_start_matches(' ')
            }
        };
        (!value.starts_with("$(")).then_some(rest.len() - value.len())
    }

    /// Returns the inline secrets from left to right, each as its preceding key and its byte range.
    fn secret_spans(self, text: &str) -> Vec<(&str, Range<usize>)> {
        let is_inline = |(_, span): &(&str, Range<usize>)| {
            let bare = text[span.clone()].trim_matches(['"', '\'']);
            let name = bare.strip_prefix(REFERENCE_PREFIX).and_then(|it| it.strip_suffix('}'));
            !bare.is_empty() && !name.is_some_and(is_secret_name)
        };
        if let Self::Parameter(name) = self
            && name.rsplit_once('.').is_some_and(|(_, own)| is_secret_key(own) || own == "salt")
        {
            return Some(("", 0..text.len())).into_iter().filter(is_inline).collect();
        }
        let (bytes, mut found) = (text.as_bytes(), Vec::new());
        let (mut at, mut open) = (0, None);
        while let Some(&byte) = bytes.get(at) {
            let end = at + bytes[at..].iter().take_while(|byte| is_word(**byte)).count();
            if end == at {
                (at, open) = (at + 1, self.update_open_quote(open, byte));
                continue;
            }
            let (key, rest) = (&text[at..end], &text[end..]);
            let secret = if let Some(url) = rest.strip_prefix("://") {
                let begun = end + "://".len();
                url_password(url)
                    .map(|it| (&text[at..begun + it.start], begun + it.start..begun + it.end))
            } else {
                let is_reference = text[..at].ends_with("${");
                self.value_start(key, rest).filter(|_| !is_reference).map(|gap| {
                    open = rest[..gap]
                        .bytes()
                        .fold(open, |open, byte| self.update_open_quote(open, byte));
                    (key, end + gap..self.value_end(bytes, end + gap, open))
                })
            };
            at = secret.as_ref().map_or(end, |(_, span)| span.end);
            found.extend(secret.filter(is_inline));
        }
        found
    }

    /// The inline secrets of `text`, with their quotes.
    pub fn secrets(self, text: &str) -> Vec<&str> {
        self.secret_spans(text).into_iter().map(|(_, span)| &text[span]).collect()
    }

    /// `text` with a placeholder for each inline secret.
    pub fn hide_secrets(self, text: &str) -> String {
        let (mut shown, mut from) = (String::new(), 0);
        for (_, span) in self.secret_spans(text) {
            shown.extend([&text[from..span.start], SECRET_PLACEHOLDER]);
            from = span.end;
        }
        shown + &text[from..]
    }

    /// `text` with the value that `read` gives for each `${secret:NAME}`.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn resolve_secret_references<E>(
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

    /// Replaces each placeholder in `text` with the secret that the same key has in the `stored`
    /// texts. Returns `None` if a key has no unique secret, or if a secret would end up where
    /// `hide_secrets` no longer finds it.
    fn fill_placeholders(self, text: &str, stored: &[String]) -> Option<String> {
        let keyed = stored
            .iter()
            .flat_map(|it| self.secret_spans(it).into_iter().map(|(key, span)| (key, &it[span])));
        let known: BTreeSet<_> = keyed.collect();
        let (mut whole, mut from) = (String::new(), 0);
        for (key, span) in self
            .secret_spans(text)
            .into_iter()
            .filter(|(_, span)| &text[span.clone()] == SECRET_PLACEHOLDER)
        {
            let mut secrets = known.iter().filter(|(of, _)| *of == key);
            let (_, secret) = secrets.next().filter(|_| secrets.next().is_none())?;
            whole.extend([&text[from..span.start], secret]);
            from = span.end;
        }
        whole += &text[from..];
        (!whole.contains(SECRET_PLACEHOLDER)
            && self.hide_secrets(&whole) == self.hide_secrets(text))
        .then_some(whole)
    }
}

/// Returns the byte range of the password in a URL whose scheme was removed. The password may
/// contain a slash, because users paste S3 keys unescaped.
fn url_password(url: &str) -> Option<Range<usize>> {
    let url = url.split(|c: char| "\"'".contains(c) || c.is_whitespace()).next()?;
    let authority = url.split('/').next()?;
    let (user, rest) = authority.split_once(':').filter(|(user, _)| !user.starts_with('['))?;
    let is_port = rest.bytes().all(|byte| byte.is_ascii_digit());
    let end = authority.rfind('@').or_else(|| url.find('@').filter(|_| !is_port))?;
    (end > user.len()).then(|| user.len() + 1..end)
}

/// True if `name` is a valid secret name. It names a file in one directory, so it has no slash and
/// no leading dot.
fn is_secret_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| is_word(byte) || byte == b'.');
    is_plain && !name.is_empty() && !name.starts_with('.')
}

/// Returns the byte range and name of each `${secret:NAME}` in `text`.
fn references(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    text.match_indices(REFERENCE_PREFIX).filter_map(|(start, _)| {
        let (name, _) = text[start + REFERENCE_PREFIX.len()..].split_once('}')?;
        is_secret_name(name).then(|| (start..start + REFERENCE_PREFIX.len() + name.len() + 1, name))
    })
}

/// True if `text` contains a `${secret:NAME}` reference.
pub fn has_secret_reference(text: &str) -> bool {
    references(text).next().is_some()
}

impl ServiceSettings {
    /// Returns each parameter value and access rule, with the context that determines its quoting.
    pub fn texts_with_quoting_context(
        &self,
    ) -> impl Iterator<Item = (SettingQuotingContext<'_>, &str)> {
        let own = self.instances.values().flat_map(|own| &own.parameters);
        let values = self.parameters.iter().chain(own);
        let rules =
            self.access.iter().flatten().map(|rule| (SettingQuotingContext::Rule, rule.as_str()));
        values
            .map(|(name, value)| (SettingQuotingContext::Parameter(name), value.as_str()))
            .chain(rules)
    }

    /// True if the settings contain a secret placeholder or reference, which an older release would
    /// take literally.
    pub fn has_secret_markers(&self) -> bool {
        self.texts_with_quoting_context()
            .any(|(_, text)| text.contains(SECRET_PLACEHOLDER) || text.contains(REFERENCE_PREFIX))
    }

    /// Returns the settings with secrets hidden, for display. Unless `shows_commands` is set, shell
    /// commands are hidden entirely, because they can contain secrets that no keyword reveals.
    #[must_use]
    pub fn with_secrets_hidden(&self, shows_commands: bool) -> Self {
        let mut shown = self.clone();
        let own = shown.instances.values_mut().flat_map(|own| &mut own.parameters);
        for (name, value) in shown.parameters.iter_mut().chain(own) {
            *value = match shows_commands || !name.ends_with("command") || value.is_empty() {
                true => SettingQuotingContext::Parameter(name).hide_secrets(value),
                false => SECRET_PLACEHOLDER.to_owned(),
            };
        }
        shown
            .access
            .iter_mut()
            .flatten()
            .for_each(|rule| *rule = SettingQuotingContext::Rule.hide_secrets(rule));
        shown
    }

    /// Replaces each placeholder with the secret from `stored`. Returns an error for each
    /// placeholder without a stored secret, and for each new malformed reference.
    pub fn restore_secrets(&mut self, stored: &Self) -> Vec<SpecError> {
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
        let of = |field| SpecError { field, problem: problem.clone(), fix: fix.clone() };
        let mut problems: Vec<_> = unknown.into_iter().map(of).collect();
        let known: BTreeSet<_> =
            stored.texts_with_quoting_context().map(|(_, text)| text).collect();
        let is_malformed =
            |text: &str| text.matches(REFERENCE_PREFIX).count() > references(text).count();
        let malformed = self
            .texts_with_quoting_context()
            .filter(|(_, text)| is_malformed(text) && !known.contains(text));
        problems.extend(malformed.map(|(place, _)| SpecError {
            field: match place {
                SettingQuotingContext::Rule => "postgresql.access".to_owned(),
                SettingQuotingContext::Parameter(name) => format!("postgresql.parameters.{name}"),
            },
            problem: reason!(bad_secret_name),
            fix: reason!(fix_secret_name),
        }));
        problems
    }
}

/// Restores the secrets in parameter values, and returns the fields for which no stored secret was
/// found.
fn restore_values(
    values: &mut Parameters,
    stored: Option<&Parameters>,
    place: &str,
) -> Vec<String> {
    let mut unknown = Vec::new();
    for (name, value) in values.iter_mut().filter(|(_, value)| value.contains(SECRET_PLACEHOLDER)) {
        let setting = SettingQuotingContext::Parameter(name);
        let whole = stored.and_then(|all| all.get(name)).and_then(|was| {
            let is_same = setting.hide_secrets(was) == *value;
            is_same
                .then(|| was.clone())
                .or_else(|| setting.fill_placeholders(value, std::slice::from_ref(was)))
        });
        match whole {
            Some(whole) => *value = whole,
            None => unknown.push(format!("{place}.parameters.{name}")),
        }
    }
    unknown
}

/// Restores the secrets in access rules, and returns the fields that could not be filled. An
/// unchanged rule keeps its own secret. A changed rule gets a secret only if exactly one is stored
/// for its key.
fn restore_rules(rules: &mut [String], stored: &[String]) -> Vec<String> {
    let mut unused: Vec<_> =
        stored.iter().map(|rule| (SettingQuotingContext::Rule.hide_secrets(rule), rule)).collect();
    let mut unknown = Vec::new();
    for (at, rule) in
        rules.iter_mut().enumerate().filter(|(_, rule)| rule.contains(SECRET_PLACEHOLDER))
    {
        let same = unused.iter().position(|(shown, _)| shown == rule);
        match same
            .map(|it| unused.remove(it).1.clone())
            .or_else(|| SettingQuotingContext::Rule.fill_placeholders(rule, stored))
        {
            Some(whole) => *rule = whole,
            None => unknown.push(format!("postgresql.access[{at}]")),
        }
    }
    unknown
}

//! One file of a support bundle, or the reason why it is missing.

/// The format of an item, which determines how it is redacted and whether it can be truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemFormat {
    /// A declaration or a configuration file that has passed through the allow-list.
    Toml,
    /// The text output of a command.
    Text,
    /// One JSON value.
    Json,
    /// One JSON value per line, oldest first.
    JsonLines,
    /// Log lines, oldest first.
    Log,
}

/// A file of the bundle.
#[derive(Debug)]
pub struct BundleItem {
    /// The path inside the archive's directory.
    pub path: String,
    pub format: ItemFormat,
    /// The contents, or the reason why they are missing.
    pub body: Result<String, String>,
    /// True if older lines were dropped because of the size limit.
    pub is_truncated: bool,
    /// What a reader must know to interpret the contents, for example that they may be stale.
    pub note: Option<String>,
}

impl BundleItem {
    pub fn new(path: impl Into<String>, format: ItemFormat, body: Result<String, String>) -> Self {
        Self { path: path.into(), format, body, is_truncated: false, note: None }
    }

    pub fn missing(path: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(path, ItemFormat::Text, Err(reason.into()))
    }

    pub fn size_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, String::len)
    }

    /// Returns the word for this item in the list of contents.
    pub fn state(&self) -> &'static str {
        match self.body {
            Err(_) => "missing",
            Ok(_) if self.is_truncated => "truncated",
            Ok(_) => "collected",
        }
    }

    /// Reduces the item to at most `max_bytes`. Logs and records keep their newest whole lines. Any
    /// other item is dropped, because a part of it could be mistaken for the whole.
    pub fn shrink_to(&mut self, max_bytes: usize) {
        let Ok(text) = &mut self.body else { return };
        if text.len() <= max_bytes {
            return;
        }
        let has_lines = matches!(self.format, ItemFormat::Log | ItemFormat::JsonLines);
        let last_dropped = text.len() - max_bytes - 1;
        let line_end = text.as_bytes()[last_dropped..].iter().position(|byte| *byte == b'\n');
        match line_end.map(|offset| last_dropped + offset + 1) {
            Some(start) if has_lines && start < text.len() => {
                text.drain(..start);
                self.is_truncated = true;
            }
            _ => self.body = Err("it does not fit in the size limit; raise --max-mib".to_owned()),
        }
    }
}

/// Escapes a name for use as one path component. The name of a service may contain `/` and `..`.
pub fn path_component(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

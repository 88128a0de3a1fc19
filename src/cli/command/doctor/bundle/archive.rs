//! Fits the items of a support bundle into its size limit, lists them, and writes the archive.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::item::BundleItem;

const CONTENTS_PATH: &str = "contents.txt";
/// Space reserved for each item besides its contents: tar's headers, including one for a long path,
/// its padding, and the item's line in the list of contents.
const ITEM_OVERHEAD_BYTES: usize = 3 << 10;
/// Space reserved for the list of contents itself and for the end of the archive.
const ARCHIVE_OVERHEAD_BYTES: usize = 8 << 10;
/// Maximum length of a reason or a note, so that it fits in the space reserved for its item.
const MAX_DETAIL_BYTES: usize = 400;

/// The redacted items of a bundle, which together fit in its size limit.
pub struct Bundle {
    items: Vec<BundleItem>,
    pub warnings: Vec<String>,
}

impl Bundle {
    /// Shares `max_bytes` equally among the items. What a small item does not need goes to the larger
    /// ones, so one huge log cannot displace the status or another log.
    pub fn within_limit(
        mut items: Vec<BundleItem>,
        warnings: Vec<String>,
        max_bytes: usize,
    ) -> Self {
        make_paths_unique(&mut items);
        let overhead = ARCHIVE_OVERHEAD_BYTES
            + items.len() * ITEM_OVERHEAD_BYTES
            + warnings.iter().map(|text| text.len() + "warning: \n".len()).sum::<usize>();
        let mut free_bytes = max_bytes.saturating_sub(overhead);
        let mut by_size = Vec::from_iter(&mut items);
        by_size.sort_by_key(|item| item.size_bytes());
        let count = by_size.len();
        for (position, item) in by_size.into_iter().enumerate() {
            item.shrink_to(free_bytes / (count - position));
            free_bytes -= item.size_bytes();
        }
        Self { items, warnings }
    }

    /// Returns the list of contents, which is both printed and stored in the archive.
    pub fn contents(&self) -> String {
        let count = |state| self.items.iter().filter(|item| item.state() == state).count();
        let [collected, truncated, missing] = ["collected", "truncated", "missing"].map(count);
        let mut text =
            format!("{collected} collected, {truncated} truncated, {missing} missing.\n\n");
        for item in &self.items {
            let detail = detail(item).map(|it| format!(": {it}")).unwrap_or_default();
            let _ = writeln!(text, "{:9}  {}{detail}", item.state(), item.path);
        }
        for warning in &self.warnings {
            let _ = writeln!(text, "warning: {warning}");
        }
        text
    }

    pub fn items_json(&self) -> Value {
        let one = |item: &BundleItem| {
            let (state, bytes) = (item.state(), item.size_bytes());
            json!({ "path": item.path, "state": state, "bytes": bytes, "detail": detail(item) })
        };
        self.items.iter().map(one).collect()
    }

    /// Writes a gzip-compressed tar archive in which all files are below `directory`.
    pub fn write(&self, output: impl Write, directory: &str) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::fast()));
        let contents = self.contents();
        let files = self.items.iter().filter_map(|it| Some((&*it.path, it.body.as_ref().ok()?)));
        for (path, text) in [(CONTENTS_PATH, &contents)].into_iter().chain(files) {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Regular);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(crate::instant::now_ms() / 1_000);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, format!("{directory}/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.flush()
    }
}

/// Returns why an item is missing or truncated, and its note.
fn detail(item: &BundleItem) -> Option<String> {
    let truncation = || format!("only the newest {} KiB fit in --max-mib", item.size_bytes() >> 10);
    let parts = match &item.body {
        Err(reason) => [Some(reason.clone()), None],
        Ok(_) => [item.is_truncated.then(truncation), item.note.clone()],
    };
    let text = parts.into_iter().flatten().reduce(|first, second| format!("{first}; {second}"))?;
    Some(text[..text.floor_char_boundary(MAX_DETAIL_BYTES)].replace(char::is_control, " "))
}

/// Appends a number to the path of an item if an earlier item has the same path, as two logs called
/// `agent.log` do. Otherwise one would replace the other when the archive is unpacked.
fn make_paths_unique(items: &mut [BundleItem]) {
    let mut used = BTreeSet::new();
    for item in items.iter_mut().filter(|item| !item.path.ends_with('/')) {
        let (original, mut number) = (item.path.clone(), 1);
        while !used.insert(item.path.clone()) {
            number += 1;
            item.path = format!("{original}.{number}");
        }
    }
}

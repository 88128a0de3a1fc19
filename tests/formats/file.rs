//! Golden files: text that people can read, written once and never changed.
//!
//! ```text
//! # a remark
//! covers Renewal: session nonce
//! x 0b0102             bytes in hex, line by line, and
//! z 1024               so many zeros; or
//! |{"some":"text"}     bytes that are text
//!   Renewal { session: SessionId(1), nonce: Nonce(2) }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::sample::Part;

const COLUMNS: usize = 100;
const HEX_BYTES_PER_LINE: usize = 48;

/// One value as it was written.
#[derive(Debug, Default)]
pub(crate) struct Case {
    /// Where in the file it begins, from 1.
    pub(crate) line: usize,
    pub(crate) bytes: Vec<u8>,
    /// What they stand for, as `{:?}` printed it.
    pub(crate) text: String,
}

/// One file.
#[derive(Debug)]
pub(crate) struct Golden {
    pub(crate) path: PathBuf,
    /// What its cases show.
    pub(crate) parts: BTreeSet<Part>,
    pub(crate) cases: Vec<Case>,
}

fn folder(home: &str) -> PathBuf {
    Path::new(home).join("testdata/formats")
}

/// Where the file of a format and a release lies.
pub(crate) fn path(home: &str, release: &str, name: &str) -> PathBuf {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    assert!(
        release.starts_with(|c: char| c.is_ascii_alphanumeric()) && release.chars().all(is_plain),
        "{release:?} is no name of a release"
    );
    folder(home).join(release).join(format!("{name}.txt"))
}

/// The files of a format, of all releases that changed it.
pub(crate) fn read_all(home: &str, name: &str) -> Vec<Golden> {
    let Ok(releases) = fs::read_dir(folder(home)) else { return Vec::new() };
    let files = releases.flatten().map(|release| release.path().join(format!("{name}.txt")));
    let mut files: Vec<PathBuf> = files.filter(|path| path.exists()).collect();
    files.sort();
    files.into_iter().map(Golden::read).collect()
}

impl Golden {
    fn read(path: PathBuf) -> Self {
        let text = fs::read_to_string(&path)
            .unwrap_or_else(|why| panic!("{} cannot be read: {why}", path.display()));
        let mut golden = Self { path, parts: BTreeSet::new(), cases: Vec::new() };
        for (at, line) in text.lines().enumerate() {
            golden.take(at + 1, line);
        }
        golden
    }

    fn take(&mut self, number: usize, line: &str) {
        if let Some(covers) = line.strip_prefix("covers ") {
            let (of, names) = covers.rsplit_once(": ").expect("a type and its parts");
            self.parts.extend(names.split(' ').map(|name| Part::new(of, name)));
            return;
        }
        let begins = self.cases.last().is_none_or(|case| !case.text.is_empty());
        let is_bytes = line.starts_with(['x', 'z', '|']);
        if is_bytes && begins {
            self.cases.push(Case { line: number, ..Case::default() });
        }
        let Some(case) = self.cases.last_mut() else { return };
        if let Some(line) = line.strip_prefix('|') {
            if !begins {
                case.bytes.push(b'\n');
            }
            case.bytes.extend_from_slice(line.as_bytes());
        } else if let Some(hex) = line.strip_prefix('x') {
            let pairs = hex.trim().as_bytes().chunks(2).map(|pair| {
                let pair = std::str::from_utf8(pair).expect("hex is ASCII");
                u8::from_str_radix(pair, 16).unwrap_or_else(|_| panic!("line {number} is no hex"))
            });
            case.bytes.extend(pairs);
        } else if let Some(count) = line.strip_prefix('z') {
            let count: usize = count.trim().parse().expect("a number of zeros");
            case.bytes.resize(case.bytes.len() + count, 0);
        } else if let Some(line) = line.strip_prefix("  ") {
            if !case.text.is_empty() {
                case.text.push(' ');
            }
            case.text.push_str(line);
        }
    }

    /// Writes the file, which must not be there yet.
    pub(crate) fn write_new(&self, release: &str) {
        let mut out = format!(
            "# What release {release} writes, and what it means by it. Never change this file:\n\
             # docs/internals/formats.md.\n"
        );
        let mut types: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for part in &self.parts {
            types.entry(&part.of).or_default().push(&part.name);
        }
        for (of, names) in types {
            writeln!(out, "covers {of}: {}", names.join(" ")).expect("memory takes it");
        }
        for case in &self.cases {
            out += &bytes_out(&case.bytes);
            out += &wrapped(&case.text);
        }
        fs::create_dir_all(self.path.parent().expect("it lies in a folder")).expect("a new folder");
        let file = fs::OpenOptions::new().write(true).create_new(true).open(&self.path);
        let mut file = file.unwrap_or_else(|why| {
            panic!(
                "{}: {why}. A golden file is never written again: name a newer release",
                self.path.display()
            )
        });
        file.write_all(out.as_bytes()).expect("the disk takes it");
    }
}

fn bytes_out(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~' | b'\n');
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        let text = String::from_utf8_lossy(bytes);
        return text.split('\n').map(|line| format!("|{line}\n")).collect();
    }
    let (mut out, mut zeros) = (String::new(), 0);
    for line in bytes.chunks(HEX_BYTES_PER_LINE) {
        if line.len() == HEX_BYTES_PER_LINE && line.iter().all(|byte| *byte == 0) {
            zeros += line.len();
            continue;
        }
        if zeros > 0 {
            writeln!(out, "z {}", std::mem::take(&mut zeros)).expect("memory takes it");
        }
        let hex: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(out, "x {hex}").expect("memory takes it");
    }
    if zeros > 0 || out.is_empty() {
        writeln!(out, "z {zeros}").expect("memory takes it");
    }
    out
}

/// `text` in lines that fit a screen; joined by spaces it is the same again.
fn wrapped(text: &str) -> String {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("there is one");
        if line.is_empty() {
            line.push_str(word);
        } else if line.len() + word.len() < COLUMNS {
            line.push(' ');
            line.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines.iter().map(|line| format!("  {line}\n")).collect()
}

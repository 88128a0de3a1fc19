//! Replays the Raft logs that releases recorded, and compares the state hash after each entry
//! (docs/internals/formats.md explains how a release records its log). The hash covers replies,
//! rows and audit records including their texts, and coordinators of two releases stop when their
//! hashes differ, so a reworded refusal must fail here first.
//!
//! Each file is a tree of logs in depth-first order, in which a line holds the depth, revision,
//! kind, entry in hexadecimal, resulting hash and a human-readable reply.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Mutex;

use crate::effect::AppliedEntry;
use crate::id::{NodeId, Revision};
use crate::reply::Reply;
use crate::state::ReplicatedState;
use crate::state::hash::HashedEntryKind;

/// Names the file to which all tests of this crate append the entries that they apply.
const RECORD: &str = "REGENT_RECORD_ENTRIES";
/// Names the file of recorded entries from which a golden log is made, and the release.
const MAKE_FROM: &str = "REGENT_RECORDED_ENTRIES";
const RELEASE: &str = "REGENT_NEW_FORMATS";
/// Longer logs and larger entries only fill quotas, and would make the file large.
const MAX_DEPTH: usize = 150;
const MAX_ENTRY_BYTES: usize = 2_048;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(in crate::state) fn record(
    (before, after): ([u8; 16], [u8; 16]),
    kind: HashedEntryKind,
    entry: &[u8],
    applied: &AppliedEntry,
) {
    static ONE_WRITER: Mutex<()> = Mutex::new(());
    let Some(path) = std::env::var_os(RECORD).filter(|_| entry.len() <= MAX_ENTRY_BYTES) else {
        return;
    };
    let (before, revision, kind) = (hex(&before), applied.revision, kind as u8);
    let line = format!("{before} {revision} {kind} x{} {}\n", hex(entry), hex(&after));
    let _turn = ONE_WRITER.lock().unwrap();
    let mut file = std::fs::File::options().create(true).append(true).open(path).unwrap();
    file.write_all(line.as_bytes()).unwrap();
}

/// Applies the entry of a line, and returns the hash that the line expects.
fn apply<'l>(state: &mut ReplicatedState, line: &'l str) -> (AppliedEntry, &'l str) {
    let [revision, kind, entry, hash, ..] = line.split(' ').collect::<Vec<_>>()[..] else {
        panic!("a line of a log is incomplete: {line}");
    };
    let byte = |at| u8::from_str_radix(&entry[at..at + 2], 16).unwrap();
    let bytes: Vec<u8> = (1..entry.len()).step_by(2).map(byte).collect();
    let revision = Revision(revision.parse().unwrap());
    let applied = match kind {
        "0" => state.apply_blank(revision),
        "1" => {
            let node = |it: &[u8]| NodeId(u64::from_le_bytes(it.try_into().unwrap()));
            let nodes: Vec<_> = bytes.chunks(8).map(node).collect();
            let mut lists = nodes.split(|node| node.0 == u64::MAX);
            state.apply_membership(revision, lists.next().unwrap(), lists.next().unwrap())
        }
        _ => state.apply(revision, &bytes),
    };
    (applied, hash)
}

/// The sentences of an entry's reply and audit records, without numbers and short names.
fn sentences(applied: &AppliedEntry) -> Vec<String> {
    let records = applied.audit.iter().map(|it| format!("{} {}", it.what, it.outcome));
    let words = |text: String| {
        let all = text.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| word.len() > 3);
        all.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(" ")
    };
    records.chain([format!("{:?}", applied.reply)]).map(words).collect()
}

/// For each sentence, the shortest recorded log that has it. A test that changes rows directly, or leaves a
/// rule out, records hashes that no replay reaches. Its entries drop out here.
fn shortest_logs(recorded: &str) -> BTreeSet<Vec<&str>> {
    let mut children: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (before, line) in recorded.lines().filter_map(|line| line.split_once(' ')) {
        children.entry(before).or_default().insert(line);
    }
    let (mut seen, mut logs) = (BTreeSet::new(), BTreeSet::new());
    let mut level = vec![(ReplicatedState::default(), Vec::new())];
    for _ in 0..MAX_DEPTH {
        let mut next = Vec::new();
        for (before, log) in level {
            for line in children.get(hex(&before.rolling_hash()).as_str()).into_iter().flatten() {
                let mut state = before.clone();
                let (applied, hash) = apply(&mut state, line);
                if hash != hex(&state.rolling_hash()) || state.version_barrier().is_some() {
                    continue;
                }
                let log = [&log[..], &[*line]].concat();
                let known_count = seen.len();
                seen.extend(sentences(&applied));
                if seen.len() > known_count {
                    logs.insert(log.clone());
                }
                next.push((state, log));
            }
        }
        level = next;
    }
    logs
}

fn tree(logs: &BTreeSet<Vec<&str>>) -> String {
    let (mut text, mut last): (_, &[&str]) = (String::new(), &[]);
    for log in logs {
        let shared = log.iter().zip(last).take_while(|(one, other)| one == other).count();
        let mut state = ReplicatedState::default();
        for (depth, line) in log.iter().enumerate() {
            let said = match apply(&mut state, line).0.reply {
                Reply::Rejected(why) => format!(" refused: {}", why.to_string().escape_debug()),
                _ => String::new(),
            };
            if depth >= shared {
                writeln!(text, "{depth} {line}{said}").unwrap();
            }
        }
        last = log;
    }
    text
}

#[test]
fn the_logs_of_releases_replay_to_the_hashes_that_they_recorded() {
    let home = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/formats");
    if let (Ok(recorded), Ok(release)) = (std::env::var(MAKE_FROM), std::env::var(RELEASE)) {
        let text = tree(&shortest_logs(&std::fs::read_to_string(recorded).unwrap()));
        std::fs::create_dir_all(home.join(&release)).unwrap();
        let mut file = std::fs::File::create_new(home.join(release).join("replay.log")).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }
    let mut refusal_count = 0;
    for release in std::fs::read_dir(home).unwrap() {
        let path = release.unwrap().path().join("replay.log");
        let mut states = vec![ReplicatedState::default()];
        for (at, line) in std::fs::read_to_string(&path).unwrap_or_default().lines().enumerate() {
            let (depth, line) = line.split_once(' ').unwrap();
            states.truncate(depth.parse::<usize>().unwrap() + 1);
            let mut state = states.last().unwrap().clone();
            let (applied, hash) = apply(&mut state, line);
            assert!(
                hex(&state.rolling_hash()) == hash,
                "{}:{}: this release applies the entry in another way, and would stop nodes in a \
                 rolling upgrade. Keep the old result below a new feature level. Now: {:?} {:?}",
                path.display(),
                at + 1,
                applied.reply,
                applied.audit
            );
            refusal_count += usize::from(matches!(applied.reply, Reply::Rejected(_)));
            states.push(state);
        }
    }
    assert!(refusal_count > 100, "the golden logs have only {refusal_count} refusals");
}

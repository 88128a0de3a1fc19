//! Checks the format of the agent state file against the golden files (docs/internals/formats.md).
#![allow(clippy::unwrap_used)]

use regent_core::agent::AgentState;
use regent_fencer::two_slot;
use regent_formats::Format;

use crate::state::file::AgentStateFile;

#[test]
fn agent_state_files_are_read_and_written_as_each_release_did() {
    let name = format!("regent-formats-notebook-{}", std::process::id());
    let dir = std::env::temp_dir().join(name);
    let encode = |book: &AgentState| {
        let _ = std::fs::remove_dir_all(&dir);
        AgentStateFile::open(&dir).unwrap().update_durably(|it| *it = book.clone()).unwrap();
        two_slot::read(&dir, "notebook").unwrap().unwrap()
    };
    let decode = |bytes: &[u8]| {
        std::fs::create_dir_all(&dir).unwrap();
        two_slot::write(&dir, "notebook", bytes).unwrap();
        AgentStateFile::open(&dir).map(|notes| notes.state).map_err(|why| why.to_string())
    };
    Format::new(env!("CARGO_MANIFEST_DIR"), "notebook", &encode, &decode).check();
    std::fs::remove_dir_all(&dir).unwrap();
}

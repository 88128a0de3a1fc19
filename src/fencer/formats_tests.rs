//! Checks the fencer's files and socket messages against the golden files
//! (docs/internals/formats.md). A fencer keeps running while its agent is upgraded, so the two must
//! stay compatible across a release.
#![allow(clippy::unwrap_used)]

use std::fmt::Debug;
use std::path::PathBuf;

use regent_formats::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::container::{access, predecessor};
use crate::disk::{self, InitRecord};
use crate::receipt::{self, STOP_RECORD_FILE, StopRecord};
use crate::two_slot;
use crate::wire::{self, FencerMessage, FencerRequest};

const HOME: &str = env!("CARGO_MANIFEST_DIR");

struct Dir(PathBuf);

impl Dir {
    fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("regent-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn line<T: Debug + Serialize + DeserializeOwned>(name: &str) {
    let decode = |bytes: &[u8]| serde_json::from_slice(bytes).map_err(|why| why.to_string());
    Format::<T>::new(HOME, name, &wire::encode_line, &decode).check();
}

#[test]
fn lines_of_the_socket_are_read_and_written_as_each_release_did() {
    line::<FencerRequest>("socket-request");
    line::<FencerMessage>("socket-message");
}

#[test]
fn the_record_and_the_calls_of_a_container_are_read_and_written_as_each_release_did() {
    line::<predecessor::FencerLockRecord>("container");
    line::<access::ContainerRequest>("keeper-call");
    line::<access::ContainerReply>("keeper-answer");
}

#[test]
fn receipts_are_read_and_written_as_each_release_did() {
    let dir = Dir::new("formats-receipt");
    let encode = |written: &StopRecord| {
        receipt::write(&dir.0, written).unwrap();
        two_slot::read(&dir.0, STOP_RECORD_FILE).unwrap().unwrap()
    };
    let decode = |bytes: &[u8]| {
        two_slot::write(&dir.0, STOP_RECORD_FILE, bytes).unwrap();
        receipt::read_stop_record(&dir.0).map(Option::unwrap).map_err(|why| format!("{why:?}"))
    };
    Format::new(HOME, "receipt", &encode, &decode).check();
}

#[test]
fn records_of_the_init_are_read_and_written_as_each_release_did() {
    let dir = Dir::new("formats-init");
    let file = dir.0.join("init.json");
    let encode = |record: &InitRecord| {
        disk::write_init_record(&dir.0, record).unwrap();
        std::fs::read(&file).unwrap()
    };
    let decode = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        disk::read_init_record(&dir.0).map(Option::unwrap).map_err(|why| why.to_string())
    };
    Format::new(HOME, "init", &encode, &decode).check();
}

/// The container of receipts and of the agent's notebook.
#[test]
fn twofold_files_are_read_and_written_as_each_release_did() {
    let dir = Dir::new("formats-twofold");
    let file = dir.0.join("it");
    // Written twice, so that the serial number is not the first.
    let encode = |record: &String| {
        let _ = std::fs::remove_file(&file);
        two_slot::write(&dir.0, "it", b"the record before").unwrap();
        two_slot::write(&dir.0, "it", record.as_bytes()).unwrap();
        std::fs::read(&file).unwrap()
    };
    let decode = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let read = two_slot::read(&dir.0, "it").map_err(|why| why.to_string())?;
        String::from_utf8(read.unwrap()).map_err(|why| why.to_string())
    };
    let cases = vec![("record", "the record".to_owned())];
    Format::new(HOME, "twofold", &encode, &decode).check_cases(cases);
}

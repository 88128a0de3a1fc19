//! Checks that `src/rpc/generated` matches the code that `build.rs` generates from `proto/`;
//! `UPDATE=1` rewrites it. The generated code is checked in so that building Regent does not first
//! require building a protobuf compiler.

use std::path::Path;
use std::{env, fs, io};

#[test]
fn the_generated_code_is_that_of_the_protos() -> io::Result<()> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../src/rpc/generated");
    let mut outdated = Vec::new();
    for made in fs::read_dir(env!("OUT_DIR"))? {
        let made = made?;
        let (bytes, path) = (fs::read(made.path())?, stored.join(made.file_name()));
        if fs::read(&path).is_ok_and(|found| found == bytes) {
            continue;
        }
        match env::var_os("UPDATE") {
            Some(_) => fs::write(path, bytes)?,
            None => outdated.push(made.file_name()),
        }
    }
    assert!(outdated.is_empty(), "{outdated:?} differ from proto/; run `make fix`");
    assert_eq!(fs::read_dir(&stored)?.count(), fs::read_dir(env!("OUT_DIR"))?.count());
    Ok(())
}

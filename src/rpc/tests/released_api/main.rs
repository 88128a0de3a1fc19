//! One client program for each release, compiled against the current code.
//!
//! Each program uses the supported API (docs/rust.md) as it was in its release. If a program stops
//! compiling, the same change would break users' programs, so restore the API instead of editing
//! the program. The few lines that had to change before this test existed are marked with the
//! comment "Upgrade step", and docs/rust.md lists them.
//!
//! The programs deliberately share no code, so that extending the newest one cannot weaken an older
//! one. Functions that need a coordinator are only compiled, and the tests use no network.

// A new lint or a deprecated alias must not force an edit of a frozen program.
#![allow(unused, deprecated, clippy::all)]

/// Builds each `v1` message from exactly these fields, so that a new field is a compile error.
macro_rules! complete_literals {
    ($($message:ident { $($field:ident: $kind:ty),+ $(,)? })+) => {$(
        const _: () = {
            fn build($($field: $kind),+) -> regent_rpc::pb::v1::$message {
                regent_rpc::pb::v1::$message { $($field),+ }
            }
        };
    )+};
}

/// Reads these fields of each `v1` message with these types. The message may have further fields.
macro_rules! readable_fields {
    ($($message:ident { $($field:ident: $kind:ty),+ $(,)? })+) => {$(
        const _: () = {
            fn read(message: regent_rpc::pb::v1::$message) {
                $(let _: $kind = message.$field;)+
            }
        };
    )+};
}

mod v0_1_0_first;
mod v0_1_0_second;
mod v0_2_0;
mod v0_3_0;
mod v0_4_0;

#[test]
fn the_current_version_has_a_client_program() {
    let version = env!("CARGO_PKG_VERSION").replace('.', "_");
    assert!(
        include_str!("main.rs").contains(&format!("\nmod v{version};\n")),
        "copy the newest client program to v{version}.rs, and declare its module in main.rs"
    );
}

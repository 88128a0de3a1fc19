//! Builds the Valkey driver as a standalone program, so that this crate's tests do not need the
//! `regent` binary.

fn main() {
    regent_driver::valkey::serve();
}

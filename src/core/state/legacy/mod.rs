//! The positional formats and the sentences of feature levels 1 to 17. This module is frozen.
//!
//! postcard stores values without names or numbers, so no field could ever be added. Each feature put its
//! fields where an older release would not read them. These detours are here, and nowhere else.

pub(in crate::state) mod approval;
pub(in crate::state) mod approver_names;
pub mod command;
pub(in crate::state) mod convert;
pub(crate) mod policy;
pub(crate) mod report;
pub(crate) mod sentences;
pub(in crate::state) mod snapshot;

use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Appends a value as the hash and snapshots take it.
pub(in crate::state) fn append<T: Serialize>(to: &mut Vec<u8>, value: &T) {
    postcard::serialize_with_flavor(value, AppendToVec(to))
        .expect("a row has no type postcard refuses, and a vector grows");
}

/// Appends to a vector that is used again, in slices rather than byte by byte.
struct AppendToVec<'a>(&'a mut Vec<u8>);

impl Flavor for AppendToVec<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

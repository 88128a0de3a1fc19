//! Compatibility with feature levels 1 to 17, which store data in postcard's positional format and
//! store reasons as English sentences. This module is frozen.
//!
//! postcard writes no field names or numbers, so a field could never be added to an existing type.
//! Each feature therefore stored its new fields where an older release would not read them. All of
//! those workarounds are in this module.

pub(in crate::state) mod approval;
pub(in crate::state) mod approver_names;
pub mod command;
pub(in crate::state) mod convert;
pub(crate) mod policy;
pub(crate) mod report;
pub(crate) mod sentences;
pub(in crate::state) mod snapshot;

use std::convert::Infallible;

use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Appends the postcard encoding of `value`, as used by the state hash and by snapshots.
pub(in crate::state) fn append<T: Serialize>(to: &mut Vec<u8>, value: &T) {
    postcard::serialize_with_flavor(value, AppendToVec(to))
        .expect("a row has no type postcard refuses, and a vector grows");
}

/// A postcard output that appends whole slices to a reusable vector, instead of single bytes.
struct AppendToVec<'a>(&'a mut Vec<u8>);

impl Flavor for AppendToVec<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

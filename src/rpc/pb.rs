//! The messages, clients and servers generated from `proto/`. Run `make fix` to regenerate them
//! after a change there.
//!
//! These types contain unvalidated input, so only this crate and the RPC handlers should use them.
//! Other code gets core types from [`crate::convert`].

/// `regent.v1`: the API for operators, agents and applications.
#[allow(missing_docs, rustdoc::all, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!("generated/regent.v1.rs");
}

/// `regent.raft.v1`: the internal API between coordinators.
pub mod raft {
    pub use v1::*;

    // The nesting mirrors the protobuf packages, so that the generated code can find the types of
    // `regent.v1`.
    #[allow(missing_docs, rustdoc::all, clippy::all, clippy::pedantic)]
    mod v1 {
        include!("generated/regent.raft.v1.rs");
    }
}

/// All of `proto/` as an encoded `FileDescriptorSet`, for the reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");

//! Regent's network layer: generated protobuf messages and their conversions, mutual TLS, and the
//! client library. Authorization and the effects of requests are decided in the core crate.
//!
//! The [`client`] and the types that it exposes are a supported API, which `docs/rust.md` defines.
//! Everything else is internal, and can change in any release.
//!
//! # Modules
//!
//! - [`pb`]: code generated from `proto/`. [`convert`]: validated conversions to and from the core
//!   types.
//! - [`tls`]: peer identities and certificate reloading. [`pki`]: a small CA for operators without
//!   one.
//! - [`files`]: the limit on open files.
//! - [`connection_limiter`]: limits connections that have not authenticated yet.
//! - [`channel`]: connects to one coordinator. [`calls`] and [`mux`]: many calls over one stream.
//! - [`method`]: each RPC as a typed constant, and a single attempt to call it.
//! - [`client`]: the cluster client, with leader hints, retries, watches, sessions and leases.
//! - [`backoff`]: delays between retries.
//! - [`codec`]: message encoding. [`limits`]: message size and count limits.
//! - [`text`]: reads hand-written files. [`hook`]: runs user hooks. [`suggest`]: "did you mean".
//! - [`release`]: the program's version. [`notify`]: readiness notification for systemd.
//! - [`metrics`]: serves renamed metrics under both names.
//! - [`clock`]: reads the system clocks.

pub mod backoff;
pub mod calls;
pub mod channel;
pub mod client;
pub mod clock;
pub mod codec;
pub mod connection_limiter;
pub mod convert;
pub mod files;
pub mod hook;
pub mod limits;
pub mod method;
pub mod metrics;
pub mod mux;
pub mod notify;
pub mod path;
pub mod pb;
pub mod pki;
pub mod post;
mod proxy;
pub mod release;
pub mod suggest;
#[cfg(test)]
mod testing;
pub mod text;
pub mod tls;
mod unary;

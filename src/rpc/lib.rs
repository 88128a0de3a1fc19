//! regent-rpc: the wire. Generated messages and their conversion, mutual TLS, certificates, and
//! the client that other programs use.
//!
//! # Map
//!
//! - [`pb`]: generated from `proto/`; [`convert`]: between its types and the core's, checked.
//! - [`tls`]: the identity of peers, and hot reload; [`pki`]: a small CA for operators without one.
//! - [`files`]: how many this process may open.
//! - [`room`]: connections without a certificate yet, bounded.
//! - [`channel`]: dialling one node; [`calls`]: asking it, many calls over one stream ([`mux`]).
//! - [`method`]: each RPC as a typed constant, and one attempt of it.
//! - [`client`]: talking to the cluster: leader hints, retries, watches, sessions and leases.
//! - [`backoff`]: pauses between attempts.
//! - [`codec`]: how messages get onto the wire; [`limits`]: how large and how many they may be.
//! - [`text`]: files that people write; [`hook`]: programs that people write; [`suggest`]: "did you mean".
//! - [`release`]: the version of this program; [`notify`]: its readiness, for systemd.
//! - [`metrics`]: renamed metrics on the pages of nodes and agents.
//! - [`clock`]: the only place that reads a clock.
//!
//! Nothing here decides: what a request may do, and what becomes of it, is the core's business.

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

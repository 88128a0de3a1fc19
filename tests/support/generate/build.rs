//! Compiles `proto/` with protox, so that `protoc` is not needed. It also produces the descriptor
//! set for gRPC reflection.

mod methods;
mod servers;

use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    println!("cargo:rerun-if-changed={}", root.display());
    let files = [
        "regent/v1/common.proto",
        "regent/v1/calls.proto",
        "regent/v1/topology.proto",
        "regent/v1/election.proto",
        "regent/v1/cluster.proto",
        "regent/v1/audit.proto",
        "regent/v1/agent.proto",
        "regent/v1/operation.proto",
        "regent/v1/moves.proto",
        "regent/v1/drills.proto",
        "regent/v1/partitions.proto",
        "regent/v1/cutovers.proto",
        "regent/v1/verify.proto",
        "regent/v1/backups.proto",
        "regent/v1/notify.proto",
        "regent/v1/access.proto",
        "regent/v1/routing.proto",
        "regent/raft/v1/raft.proto",
    ];
    let descriptors = protox::compile(files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("methods.rs"), methods::constants(&descriptors))?;
    // `Bytes` instead of `Vec<u8>`: a Raft body is passed on without a copy.
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::codec::SmallBufferCodec")
        .compile_fds(descriptors)?;
    for file in ["regent.v1.rs", "regent.raft.v1.rs"].map(|name| out.join(name)) {
        std::fs::write(&file, servers::rewritten(&std::fs::read_to_string(&file)?))?;
    }
    Ok(())
}

//! Compiles the gRPC services with protox, so that the build machine doesn't need protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=../proto");
    let files = protox::compile(
        [
            "ca.proto",
            "dispatcher.proto",
            "log_broker.proto",
            "resource.proto",
            "waxseal.proto",
            "control.proto",
            "relay.proto",
            "raft.proto",
            "return.proto",
            "engines.proto",
            "identities.proto",
            "unlock.proto",
            "stock_raft.proto",
        ],
        ["proto", "../proto"],
    )?;
    // These messages hold tokens, keys, or task output, so `redact.rs` implements Debug for them.
    let redacted = [
        "IssueNodeCertificateRequest",
        "GetUnlockKeyResponse",
        "EncryptionKey",
        "LogMessage",
    ];
    let ours = [
        "RaftEntry",
        "SnapshotRequest",
        "ProposeRequest",
        "ReclaimRequest",
        "UnlockMachineResponse",
        "SignedIdentity",
    ];
    let redacted = redacted
        .map(|name| format!("docker.swarmkit.v1.{name}"))
        .into_iter()
        .chain(ours.map(|name| format!("waxseal.v1.{name}")));
    let mut config = tonic_prost_build::Config::new();
    config.btree_map(["."]).skip_debug(redacted);
    tonic_prost_build::configure()
        .build_transport(false)
        .codec_path("crate::grpc::codec::SmallBufferCodec")
        .extern_path(".waxseal.objects.v1", "::waxseal_cluster::objects")
        .extern_path(
            ".docker.swarmkit.v1.UpdateTaskStatusRequest",
            "crate::grpc::updates::UpdateTaskStatusRequest",
        )
        .compile_fds_with_config(files, config)?;
    Ok(())
}

//! Generates the messages and services of the gRPC APIs.

use std::path::Path;

use crate::Result;

pub(crate) fn generate_grpc(output: &Path) -> Result {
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
        .out_dir(output)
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

pub(crate) fn generate_workload(output: &Path) -> Result {
    let files = protox::compile(["workload.proto"], ["proto"])?;
    prost_build::Config::new()
        .out_dir(output)
        .default_package_filename("workload")
        .btree_map(["."])
        .bytes([".X509Svid.x509_svid_key"])
        // Several messages hold keys or tokens.
        .skip_debug(["."])
        .compile_fds(files)?;
    Ok(())
}

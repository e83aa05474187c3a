//! `waxseal swarm inspect`.

use std::time::Duration;

use serde_json::Value;
use waxseal_api_types::docker::SwarmSummary;
use waxseal_client::Client;
use waxseal_cluster::exact_duration;

use super::is_auto_locked;
use crate::{
    failure::Failure,
    output::{self, Format, Pairs, decode_response},
};

/// Show the cluster's settings and root certificate
#[derive(Debug, clap::Args)]
#[command(after_help = "JSON output also includes the join tokens.")]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let mut raw: Value = super::read(client).await?;
    // Docker doesn't have these settings.
    let rollout = client.default_rollout().await;
    let rollout = rollout.ok().map(|rollout| match rollout.safe {
        Some(true) => "safe",
        _ => "immediate",
    });
    let native = client.native_tasks().await.ok().map(|tasks| tasks.limit);
    if args.format == Format::Json {
        if let Some(limit) = &native {
            raw["NativeTasks"] = limit.as_str().into();
        }
        if let Some(rollout) = rollout {
            raw["SecretRollout"] = rollout.into();
        }
        return output::json(&raw);
    }
    let swarm: SwarmSummary = decode_response(raw)?;
    let span = |pointer: &str| {
        let nanoseconds = swarm.spec.pointer(pointer).and_then(Value::as_u64);
        nanoseconds.map(|nanoseconds| exact_duration(Duration::from_nanos(nanoseconds)))
    };
    let history = swarm
        .spec
        .pointer("/Orchestration/TaskHistoryRetentionLimit")
        .and_then(Value::as_i64);
    let mut pairs = Pairs::default();
    pairs
        .add("ID", &swarm.id)
        .add("Created", &*swarm.created_at)
        .add(
            "Autolock",
            if is_auto_locked(&swarm) {
                "on"
            } else {
                "off: keys are stored unencrypted on the managers' disks"
            },
        )
        .add_all("Certificates live", span("/CAConfig/NodeCertExpiry"))
        .add_all("Heartbeat", span("/Dispatcher/HeartbeatPeriod"))
        .add_all(
            "Finished tasks kept",
            history.map(|limit| limit.to_string()),
        )
        .add_all("Secret rollout", rollout)
        .add_all("Native tasks", native)
        .add_all(
            "Root rotation",
            swarm.root_rotation_in_progress.then_some("in progress"),
        );
    pairs.print()?;
    let root = swarm.tls_info.trust_root.trim_end();
    output::line(format!("Root certificate:\n{root}"))
}

//! Generates the stored objects and the replicated commands.

use std::{fs, path::Path};

use crate::Result;

const PACKAGE: &str = ".waxseal.objects.v1";
/// Fields that many objects share or that are large and rarely change, as (message, field, type).
const SHARED: [(&str, &str, &str); 6] = [
    ("Node", "description", "NodeDescription"),
    ("NodeObservation", "description", "NodeDescription"),
    ("Task", "spec", "TaskSpec"),
    ("ServiceSpec", "task", "TaskSpec"),
    ("SpecRequest", "task", "TaskSpec"),
    ("NetworkAttachment", "network", "Network"),
];
/// Messages and oneofs that hold keys or payloads. Their `Debug` output shows only their name.
/// A new credential also needs a row in `cluster/src/trust/keys/table.rs`.
const REDACTED: &[&str] = &[
    "SecretSpec",
    "ConfigSpec",
    "ContainerSpec.PullOptions",
    "CaConfig",
    "JoinTokens",
    "RootRotation",
    "RootCa",
    "TrustHistory",
    "ExtendTrustHistory",
    "AccessAuthority",
    "IdentityRoot",
    "JwtSigningKey",
    "StartAudit",
    "AuditLog",
    "KeyLedger",
    "VaultSource",
    "AcmeAccount",
    "SealingKey",
    "RetainedValue",
    "HeldValue",
    "RefreshReport",
    "SuppliedData",
    "UnlockKeyRecord",
    "MachineRecord",
    "NetworkKey",
    "NetworkKeys",
    "RotateNetworkKeys",
    "Driver",
    "StateSnapshot",
    "VersionChange",
    "VersionChange.change",
    "EarlierVersion",
];
/// `redact.rs` implements `Debug` for these by hand, to show the parts that aren't secret.
const PARTLY_REDACTED: [&str; 3] = ["ContainerSpec", "Command", "Command.op"];

pub(crate) fn generate(output: &Path) -> Result {
    let mut files = protox::compile(["command.proto", "objects.proto"], ["proto"])?;
    let messages = files.file.iter().flat_map(|file| &file.message_type);
    let commands = messages.filter(|message| message.name() == "Command");
    let fields = commands.flat_map(|command| &command.field);
    let ops = fields.filter(|field| field.oneof_index.is_some());
    write_op_kind(output, ops.map(|field| field.name()))?;
    // 1. Point shared fields at a renamed type with the same wire format.
    let mut config = prost_build::Config::new();
    for file in &mut files.file {
        let shares = |name: &str| SHARED.iter().any(|(_, _, shared)| *shared == name);
        let mut renamed: Vec<_> = file.message_type.clone();
        renamed.retain(|message| shares(message.name()));
        for message in &mut renamed {
            let name = message.name().to_owned();
            message.name = Some(format!("Shared{name}"));
            config.extern_path(
                format!("{PACKAGE}.Shared{name}"),
                format!("crate::objects::Shared<crate::objects::{name}>"),
            );
        }
        for message in &mut file.message_type {
            let owner = message.name().to_owned();
            for field in &mut message.field {
                let of = (owner.as_str(), field.name());
                if let Some((.., name)) =
                    SHARED.iter().find(|(owner, name, _)| (*owner, *name) == of)
                {
                    field.type_name = Some(format!("{PACKAGE}.Shared{name}"));
                }
            }
        }
        file.message_type.extend(renamed);
    }
    // 2. Replace the derived Debug of the types that hold keys or payloads.
    write_redacted_debug(output)?;
    let secretive = REDACTED.iter().chain(&PARTLY_REDACTED);
    config
        .out_dir(output)
        .btree_map(["."])
        .extern_path(
            ".waxseal.objects.v1.PortStatus",
            "crate::objects::port_status::PortStatus",
        )
        // Box these fields because most objects don't have them.
        .boxed(".waxseal.objects.v1.Task.contents")
        .boxed(".waxseal.objects.v1.Task.identity")
        .boxed(".waxseal.objects.v1.Task.home")
        .boxed(".waxseal.objects.v1.TaskUpdate.saved_home")
        .boxed(".waxseal.objects.v1.TaskStatus.contents")
        .boxed(".waxseal.objects.v1.SecretSpec.templating")
        .boxed(".waxseal.objects.v1.SecretSpec.driver")
        .boxed(".waxseal.objects.v1.ConfigSpec.templating")
        .boxed(".waxseal.objects.v1.ServiceSpec.request")
        .boxed(".waxseal.objects.v1.Secret.history")
        .boxed(".waxseal.objects.v1.Config.history")
        .boxed(".waxseal.objects.v1.Secret.policy")
        .boxed(".waxseal.objects.v1.Secret.origin")
        .boxed(".waxseal.objects.v1.SecretOrigin.certificate")
        .boxed(".waxseal.objects.v1.SuppliedData.certificate")
        .boxed(".waxseal.objects.v1.SecretSource.acme")
        .boxed(".waxseal.objects.v1.Config.policy")
        .boxed(".waxseal.objects.v1.Actor.client")
        .boxed(".waxseal.objects.v1.Node.unsaved_values")
        // Every write moves its `Op` dozens of times, so box the large variants.
        .boxed(".waxseal.objects.v1.Command.op.bootstrap")
        .boxed(".waxseal.objects.v1.Command.op.update_cluster")
        .boxed(".waxseal.objects.v1.Command.op.create_node")
        .boxed(".waxseal.objects.v1.Command.op.create_service")
        .skip_debug(secretive.map(|name| format!("waxseal.objects.v1.{name}")))
        .compile_fds(files)?;
    Ok(())
}

/// Generates the function that returns each operation's name in the schema.
fn write_op_kind<'a>(output: &Path, names: impl Iterator<Item = &'a str>) -> Result {
    let mut code = "fn op_kind(op: &Op) -> &'static str { match op {\n".to_owned();
    for name in names {
        let variant = camel_case(name);
        code += &format!("Op::{variant}(_) => {name:?},\n");
    }
    write_generated(&output.join("op_kind.rs"), &(code + "} }\n"))
}

/// Generates a `Debug` implementation for each type in [`REDACTED`].
fn write_redacted_debug(output: &Path) -> Result {
    let mut code = String::new();
    for name in REDACTED {
        let path = match name.split_once('.') {
            Some((outer, inner)) => format!("{}::{}", snake_case(outer), camel_case(inner)),
            None => camel_case(name),
        };
        code += &format!(
            "impl fmt::Debug for objects::{path} {{
                fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {{
                    f.debug_struct({path:?}).finish_non_exhaustive()
                }}
            }}\n"
        );
    }
    write_generated(&output.join("redacted.rs"), &code)
}

fn write_generated(path: &Path, code: &str) -> Result {
    let header = "// This file is @generated by `cargo codegen`.";
    Ok(fs::write(path, format!("{header}\n{code}"))?)
}

fn camel_case(name: &str) -> String {
    let capitalize = |word: &str| word[..1].to_uppercase() + &word[1..];
    name.split('_').map(capitalize).collect()
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

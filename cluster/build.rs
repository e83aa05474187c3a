//! Compiles the object schema with protox, so the build machine doesn't need protoc.

use std::{env, error::Error, fs, path::Path};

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

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files = protox::compile(["command.proto", "objects.proto"], ["proto"])?;
    let messages = files.file.iter().flat_map(|file| &file.message_type);
    let commands = messages.filter(|message| message.name() == "Command");
    let fields = commands.flat_map(|command| &command.field);
    let ops = fields.filter(|field| field.oneof_index.is_some());
    write_op_kind(ops.map(|field| field.name()))?;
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
    // 2. These types hold keys or payloads, so `redact.rs` implements Debug for them by hand.
    let secretive = [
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
        "VaultSource",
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
        "ContainerSpec",
        "StateSnapshot",
        "VersionChange",
        "VersionChange.change",
        "EarlierVersion",
        "Command",
        "Command.op",
    ];
    config
        .btree_map(["."])
        .extern_path(
            ".waxseal.objects.v1.PortStatus",
            "crate::objects::port_status::PortStatus",
        )
        // Box these fields because most objects don't have them.
        .boxed(".waxseal.objects.v1.Task.contents")
        .boxed(".waxseal.objects.v1.Task.identity")
        .boxed(".waxseal.objects.v1.TaskStatus.contents")
        .boxed(".waxseal.objects.v1.SecretSpec.templating")
        .boxed(".waxseal.objects.v1.SecretSpec.driver")
        .boxed(".waxseal.objects.v1.ConfigSpec.templating")
        .boxed(".waxseal.objects.v1.ServiceSpec.request")
        .boxed(".waxseal.objects.v1.Secret.history")
        .boxed(".waxseal.objects.v1.Config.history")
        .boxed(".waxseal.objects.v1.Secret.policy")
        .boxed(".waxseal.objects.v1.Secret.origin")
        .boxed(".waxseal.objects.v1.Config.policy")
        .boxed(".waxseal.objects.v1.Actor.client")
        .boxed(".waxseal.objects.v1.Node.unsaved_values")
        .skip_debug(secretive.map(|name| format!("waxseal.objects.v1.{name}")))
        .compile_fds(files)?;
    Ok(())
}

/// Generates the function that returns each operation's name in the schema.
fn write_op_kind<'a>(names: impl Iterator<Item = &'a str>) -> Result<(), Box<dyn Error>> {
    let mut code = "fn op_kind(op: &Op) -> &'static str { match op {\n".to_owned();
    for name in names {
        let capitalize = |word: &str| word[..1].to_uppercase() + &word[1..];
        let variant: String = name.split('_').map(capitalize).collect();
        code += &format!("Op::{variant}(_) => {name:?},\n");
    }
    let path = Path::new(&env::var("OUT_DIR")?).join("op_kind.rs");
    Ok(fs::write(path, code + "} }")?)
}

//! Compiles `program/`, which Cargo can't do because the program has neither `std` nor a C library.

use std::{env, error::Error, fs, path::Path, process::Command};

/// The architectures that `program/system.rs` supports.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];
/// These settings are the same in every profile, so that the tests run the released program.
const OPTIONS: [&str; 7] = [
    "opt-level=s",
    "lto=fat",
    "codegen-units=1",
    "panic=abort",
    "strip=symbols",
    "relocation-model=static",
    "link-arg=-static",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=program");
    println!("cargo::rerun-if-changed=../src/variables/value.rs");
    let output = Path::new(&env::var("OUT_DIR")?).join("launcher");
    if !ARCHITECTURES.contains(&env::var("CARGO_CFG_TARGET_ARCH")?.as_str()) {
        return Ok(fs::write(output, [])?);
    }
    // Under `cargo clippy`, the wrapper checks the program too.
    let wrapper = env::var("RUSTC_WORKSPACE_WRAPPER").unwrap_or_default();
    let mut rustc = Command::new(env::var("RUSTC")?);
    if wrapper.ends_with("clippy-driver") {
        rustc = Command::new(wrapper);
        rustc.arg("-Dclippy::undocumented_unsafe_blocks");
    }
    rustc.args(["program/main.rs", "--edition=2024", "--crate-name=launcher"]);
    rustc
        .args(["--target", &env::var("TARGET")?, "-o"])
        .arg(output);
    rustc.args(OPTIONS.map(|option| format!("-C{option}")));
    // Other flags, such as those for sanitizers, could make the program need a runtime library.
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut flags = flags
        .rsplit('\x1f')
        .map(|flag| flag.trim_start_matches("-C"));
    let linker = flags
        .find_map(|flag| flag.strip_prefix("linker="))
        .map(str::to_owned);
    let linker = linker.or_else(|| env::var("RUSTC_LINKER").ok());
    // A C compiler adds its own entry point unless it's told not to. A plain linker doesn't.
    if !linker.as_ref().is_some_and(|linker| linker.ends_with("ld")) {
        rustc.arg("-Clink-arg=-nostdlib");
    }
    rustc.args(linker.map(|linker| format!("-Clinker={linker}")));
    if env::var("CARGO_CFG_TARGET_ENV")? == "musl" {
        // Otherwise, rustc would add musl's entry point.
        rustc.arg("-Clink-self-contained=no");
    }
    if rustc.status()?.success() {
        Ok(())
    } else {
        Err("failed to compile the launcher".into())
    }
}

//! Compiles `program/`, which Cargo can't do because the program has neither `std` nor a C library.

use std::{env, error::Error, fs, path::Path, process::Command};

/// The architectures that `program/system.rs` supports.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];
/// The same in every profile, so that the tests run the program that is released.
const OPTIONS: [&str; 9] = [
    "opt-level=s",
    "lto=fat",
    "codegen-units=1",
    "panic=abort",
    "strip=symbols",
    "relocation-model=static",
    "link-arg=-nostartfiles",
    "link-arg=-nostdlib",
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
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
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

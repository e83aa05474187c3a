//! Records the compiler version for `docker version`.

use std::{env, error::Error, process::Command};

fn main() -> Result<(), Box<dyn Error>> {
    // Cargo reruns this script automatically when the compiler changes.
    println!("cargo:rerun-if-changed=build.rs");
    let rustc = env::var_os("RUSTC").ok_or("Cargo did not set RUSTC")?;
    let said = Command::new(rustc).arg("--version").output()?;
    println!(
        "cargo:rustc-env=WAXSEAL_COMPILER={}",
        String::from_utf8(said.stdout)?.trim()
    );
    Ok(())
}

//! Regenerates the `generated` directory of each crate that has a `proto` directory.
//!
//! Run `cargo codegen` after you change a schema. `cargo codegen --check` only compares the files.

mod objects;
mod services;

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs,
    path::Path,
    process::{self, ExitCode},
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
/// Writes a crate's code to the given directory. The current directory is the crate's.
type Generator = fn(&Path) -> Result;

const CRATES: [(&str, Generator); 3] = [
    ("cluster", objects::generate),
    ("cluster/wire", services::generate_grpc),
    ("cluster/workload", services::generate_workload),
];

fn main() -> Result<ExitCode> {
    let is_check = match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [] => false,
        [flag] if flag == "--check" => true,
        _ => return Err("usage: cargo codegen [--check]".into()),
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let scratch = env::temp_dir().join(format!("waxseal-codegen.{}", process::id()));
    let mut status = ExitCode::SUCCESS;
    for (name, generate) in CRATES {
        env::set_current_dir(root.join(name))?;
        fs::create_dir(&scratch)?;
        let files = generate(&scratch).and_then(|()| read_files(&scratch));
        fs::remove_dir_all(&scratch)?;
        let (files, output) = (files?, Path::new("generated"));
        fs::create_dir_all(output)?;
        if files == read_files(output)? {
            continue;
        }
        if is_check {
            eprintln!("{name}/generated is out of date; run `cargo codegen`");
            status = ExitCode::FAILURE;
            continue;
        }
        fs::remove_dir_all(output)?;
        fs::create_dir(output)?;
        for (file, code) in files {
            fs::write(output.join(file), code)?;
        }
    }
    Ok(status)
}

fn read_files(directory: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files.insert(entry.file_name(), fs::read(entry.path())?);
    }
    Ok(files)
}

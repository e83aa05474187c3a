//! Fuzz targets for the parsers of external input.
//!
//! `tests/fuzz/run` fuzzes the targets with libFuzzer. `cargo test` only replays each target's
//! seeds: the inputs that the target generates, and the files in `corpus/TARGET`. Those files
//! include every input that has ever failed.
//!
//! To see what a target does with an input, or with each of its seeds, run
//! `cargo test --test fuzz -- --replay TARGET [FILE]`.

#[cfg(feature = "libfuzzer")]
mod guided;
mod meter;
#[cfg(feature = "libfuzzer")]
mod mutate;
mod network;
mod part;
mod storage;
mod text;
mod trust;

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
// The fake cluster imports the API's types from here.
use waxseal_api as cluster;
use waxseal_test_runner::Runner;

/// CPU time limit per input. It is about a hundred times the slowest seed's time.
const MAX_TIME: Duration = Duration::from_secs(10);

/// The first panic since the last check, even if another task or thread caught it.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

/// A parser and the properties that must hold for it.
pub(crate) struct Target {
    name: &'static str,
    /// Tokens of the format, which are libFuzzer's dictionary.
    #[cfg_attr(
        not(feature = "libfuzzer"),
        expect(dead_code, reason = "only for libFuzzer")
    )]
    words: &'static [&'static str],
    /// Heap limit for an input: a fixed amount, and an additional amount per input byte.
    room: (usize, usize),
    /// Generates the seeds that require keys or an encoder. It runs before any input, so it is also
    /// the place for setup whose memory shouldn't count toward the heap limit.
    seeds: fn() -> Vec<Vec<u8>>,
    /// Panics if a property is violated, and otherwise describes the input's outcome.
    check: fn(&[u8]) -> String,
}

/// Returns no seeds, for targets whose seeds are all in the corpus.
fn no_seeds() -> Vec<Vec<u8>> {
    Vec::new()
}

fn targets() -> Vec<Target> {
    let groups = [
        network::targets,
        storage::targets,
        text::targets,
        trust::targets,
    ];
    groups.into_iter().flat_map(|targets| targets()).collect()
}

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("fuzz: {error:#}");
        ExitCode::FAILURE
    })
}

fn run() -> Result<ExitCode> {
    let find = |name: &str| {
        let target = targets().into_iter().find(|target| target.name == name);
        target.with_context(|| format!("there is no target '{name}'"))
    };
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        #[cfg(feature = "libfuzzer")]
        [flag, name, rest @ ..] if flag == "--fuzz" => guided::run(find(name)?, rest),
        [flag, name, files @ ..] if flag == "--replay" => replay(&find(name)?, files),
        _ => Ok(check_all()),
    }
}

/// Prints the outcome of each file, or of each seed if there are no files.
fn replay(target: &Target, files: &[String]) -> Result<ExitCode> {
    let mut inputs = seeds(target)?;
    if !files.is_empty() {
        inputs = files
            .iter()
            .map(|file| read(file.as_ref()))
            .collect::<Result<_>>()?;
    }
    for input in inputs {
        println!("{}", attempt(target, &input).trim_end());
    }
    Ok(ExitCode::SUCCESS)
}

fn check_all() -> ExitCode {
    std::panic::set_hook(Box::new(|panic| {
        PANIC.lock().get_or_insert_with(|| panic.to_string());
    }));
    let mut runner = Runner::from_args();
    for target in targets() {
        runner.test(&format!("seeds::{}", target.name), None, || {
            let checked = check_seeds(&target);
            if let Err(error) = &checked {
                println!("---- seeds::{} stdout ----\n{error:#}", target.name);
            }
            checked.is_ok()
        });
    }
    runner.finish()
}

fn check_seeds(target: &Target) -> Result<()> {
    for (index, input) in without_panic(|| seeds(target))??.iter().enumerate() {
        without_panic(|| attempt(target, input)).with_context(|| {
            let start = input[..input.len().min(60)].escape_ascii();
            format!("seed {index}, which starts with \"{start}\"")
        })?;
    }
    Ok(())
}

fn without_panic<T>(work: impl FnOnce() -> T) -> Result<T> {
    match (catch_unwind(AssertUnwindSafe(work)), PANIC.lock().take()) {
        (Ok(result), None) => Ok(result),
        (_, panic) => Err(anyhow!(panic.unwrap_or_default())),
    }
}

/// Returns the inputs from the target's corpus and the inputs that it generates.
fn seeds(target: &Target) -> Result<Vec<Vec<u8>>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let directory = directory.join(target.name);
    let mut paths: Vec<PathBuf> = Vec::new();
    if directory.exists() {
        for entry in fs::read_dir(&directory)? {
            paths.push(entry?.path());
        }
    }
    paths.sort();
    let mut seeds: Vec<_> = paths.iter().map(|path| read(path)).collect::<Result<_>>()?;
    seeds.extend((target.seeds)());
    ensure!(!seeds.is_empty(), "{} has no seeds", target.name);
    Ok(seeds)
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| path.display().to_string())
}

/// Runs one input, and panics if it violates a property or exceeds a limit.
fn attempt(target: &Target, input: &[u8]) -> String {
    let begin = meter::cpu_time();
    meter::begin();
    let outcome = (target.check)(input);
    meter::end();
    let (bytes, peak, took) = (input.len(), meter::peak(), meter::cpu_time() - begin);
    let limit = target.room.0 + target.room.1 * bytes;
    assert!(
        peak <= limit,
        "{bytes} bytes of input used {peak} bytes of heap, but the limit is {limit}"
    );
    assert!(
        took <= MAX_TIME,
        "{bytes} bytes of input used {took:?} of CPU time"
    );
    outcome
}

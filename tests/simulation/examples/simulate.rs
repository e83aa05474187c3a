//! The command line of `tests/simulation/run`.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    num::NonZeroUsize,
    ops::Range,
    path::PathBuf,
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Parser};
use parking_lot::Mutex;
use waxseal_simulation::{
    Schedule,
    search::{Interrupted, KnownFailure, Run, Transcript, serve_parent, stop_on_ctrl_c},
};

const COMMAND: &str = "tests/simulation/run";

/// Like `println!`, but returns an error instead of panicking.
macro_rules! say {
    ($($part:tt)*) => {
        writeln!(io::stdout(), $($part)*)
    };
}

/// Runs Waxseal clusters through changes and faults in simulated time
#[derive(Parser)]
#[command(
    bin_name = COMMAND,
    group = ArgGroup::new("selection").required(true),
    after_help = "Set WAXSEAL_LOG=waxseal=debug with --seed to print the daemons' logs. Set \
                  WAXSEAL_OPTIMIZE=1 for a slower build that runs seeds faster.\n\n\
                  Exits with 1 if a seed has a new failure, and with 2 if the simulator can't run."
)]
struct Args {
    /// Run one seed, and print its transcript; the last line is a hash of its traffic
    #[arg(long, value_name = "N", group = "selection")]
    seed: Option<u64>,
    /// Run the seeds from A up to, but not including, B
    #[arg(long, value_name = "A..B", group = "selection", value_parser = parse_range)]
    seeds: Option<Range<u64>>,
    /// Play this schedule instead of generating one from each seed
    #[arg(long, value_name = "FILE")]
    schedule: Option<PathBuf>,
    /// Treat known failures like new ones
    #[arg(long)]
    strict: bool,
    /// Maximum number of runs to spend on reducing a failure's schedule; 0 turns that off
    #[arg(long, value_name = "RUNS", default_value_t = 60)]
    reduce: usize,
    /// Number of seeds to run concurrently [default: the number of CPUs]
    #[arg(long, value_name = "COUNT", conflicts_with = "seed")]
    jobs: Option<NonZeroUsize>,
}

#[derive(Default)]
struct Totals {
    passed: usize,
    known: BTreeMap<&'static str, usize>,
    failed: Vec<Run>,
    rounds: usize,
    elapsed: Duration,
    cpu_time: Duration,
}

fn main() -> ExitCode {
    serve_parent();
    match run(&Args::parse()) {
        Ok(has_passed) => ExitCode::from(u8::from(!has_passed)),
        // A shell reports these codes for SIGINT and SIGPIPE.
        Err(error) if error.is::<Interrupted>() => ExitCode::from(130),
        Err(error) if is_broken_pipe(&error) => ExitCode::from(141),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe)
}

fn run(args: &Args) -> Result<bool> {
    stop_on_ctrl_c()?;
    let schedule = args.schedule.as_ref().map(|path| {
        let read = || fs::read_to_string(path)?.parse::<Schedule>();
        read().with_context(|| format!("can't read {}", path.display()))
    });
    let schedule = schedule.transpose()?;
    let (mut totals, mut hash) = (Totals::default(), None);
    if let Some(seed) = args.seed {
        let run = Run::play(seed, schedule.as_ref(), Transcript::Print)?;
        hash = Some(run.outcome.traffic_hash);
        totals.add(args, run)?;
    }
    if let Some(seeds) = args.seeds.clone() {
        run_range(args, seeds, schedule.as_ref(), &mut totals)?;
    }
    let mut kinds = Vec::new();
    for run in &mut totals.failed {
        let kind = run.failure_kind().map(str::to_owned);
        if args.reduce > 0 && !kinds.contains(&kind) {
            kinds.push(kind);
            print_reduced(args, run)?;
        }
    }
    totals.print()?;
    if let Some(hash) = hash {
        say!("{hash:016x}")?;
    }
    Ok(totals.failed.is_empty())
}

fn run_range(
    args: &Args,
    seeds: Range<u64>,
    schedule: Option<&Schedule>,
    totals: &mut Totals,
) -> Result<()> {
    let jobs = args.jobs.map_or_else(thread::available_parallelism, Ok)?;
    let seeds = &Mutex::new(seeds);
    thread::scope(|scope| {
        let (sender, finished) = mpsc::channel();
        for sender in vec![sender; jobs.get()] {
            thread::Builder::new()
                .name("seeds".into())
                .spawn_scoped(scope, move || {
                    let mut seeds = std::iter::from_fn(|| seeds.lock().next());
                    seeds.all(|seed| {
                        sender
                            .send(Run::play(seed, schedule, Transcript::Save))
                            .is_ok()
                    })
                })?;
        }
        finished
            .iter()
            .try_for_each(|run| Ok(totals.add(args, run?)?))
    })
}

fn print_reduced(args: &Args, run: &mut Run) -> Result<()> {
    say!(
        "\nReducing the {} steps of seed {}...",
        run.played.0.len(),
        run.seed
    )?;
    let (schedule, seed) = run.reduce(args.reduce, |schedule| {
        say!("  it still fails with {} steps", schedule.0.len())
    })?;
    let path = run.keep().join("reduced");
    fs::write(&path, schedule.to_string())?;
    say!(
        "\n{schedule}\nreplay: {}",
        replay_command(args, seed, Some(&path))
    )?;
    Ok(())
}

fn replay_command(args: &Args, seed: u64, schedule: Option<&PathBuf>) -> String {
    let quoted = schedule.map(|path| path.display().to_string().replace('\'', r"'\''"));
    let schedule = quoted
        .map(|path| format!(" --schedule '{path}'"))
        .unwrap_or_default();
    let strict = if args.strict { " --strict" } else { "" };
    format!("{COMMAND} --seed {seed} --reduce 0{strict}{schedule}")
}

impl Totals {
    fn add(&mut self, args: &Args, mut run: Run) -> io::Result<()> {
        self.rounds += run.played.rounds();
        self.elapsed += run.outcome.elapsed;
        self.cpu_time += run.outcome.cpu_time;
        let seed = run.seed;
        let Some(failure) = &run.outcome.failure else {
            self.passed += 1;
            return say!("seed {seed}: passed");
        };
        if let Some(known) = run.known_failure() {
            *self.known.entry(&known.name).or_default() += 1;
            say!("seed {seed}: known failure {}", known.name)?;
            if !args.strict {
                return args.seed.iter().try_for_each(|_| say!("{failure}"));
            }
        }
        say!("seed {seed}: FAILED: {failure}")?;
        say!("  files and logs: {}", run.keep().display())?;
        let schedule = args.schedule.as_ref().map(|_| run.keep().join("schedule"));
        say!(
            "  replay: {}",
            replay_command(args, seed, schedule.as_ref())
        )?;
        self.failed.push(run);
        Ok(())
    }

    fn print(&self) -> io::Result<()> {
        say!("\nKnown failures, with the number of seeds that each one ended:")?;
        for known in KnownFailure::all() {
            let count = self.known.get(known.name.as_str()).unwrap_or(&0);
            say!("{count:4} {}: {}", known.name, known.summary)?;
        }
        let (rounds, cpu) = (self.rounds, self.cpu_time.as_secs_f64());
        say!(
            "\n{rounds} rounds and {} simulated seconds in {cpu:.1} CPU seconds: {:.0} rounds per CPU hour",
            self.elapsed.as_secs(),
            rounds as f64 * 3600.0 / cpu
        )?;
        let known: usize = self.known.values().sum();
        say!(
            "seeds: {} passed, {} failed, {known} with known failures",
            self.passed,
            self.failed.len()
        )
    }
}

fn parse_range(text: &str) -> Result<Range<u64>> {
    let (start, end) = text
        .split_once("..")
        .context("use a range such as 0..100")?;
    let range = start.parse()?..end.parse()?;
    ensure!(
        !range.is_empty(),
        "the range is empty, because it doesn't include its end"
    );
    Ok(range)
}

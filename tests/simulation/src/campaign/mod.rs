//! Plays a schedule of changes and faults against a cluster under load, and checks the results.
//!
//! A run must pass these checks:
//!
//! - While a majority of the managers are healthy, writes succeed and healthy nodes have sessions.
//!   About a quarter of the rounds check this.
//! - After the faults end, sessions, roles, certificates, and Raft membership agree, and CA
//!   rotations finish. The limit is 90 seconds, or 270 seconds after a clock fault.
//! - Acknowledged changes have taken effect, and the history passes the robustness test's checker.
//! - An operator who follows the advice from `waxseal status` doesn't lose quorum or any data that
//!   a surviving manager had at the last check.
//! - Every healthy manager reports each lasting fault or the loss of quorum. Those findings clear
//!   when the faults are healed. However, a cluster with fewer than three managers can warn about
//!   its clock after months offline.
//! - The managers report exposed keys only after a manager is revoked or forcibly removed, and an
//!   outdated backup only after a loss of trust or a key rotation.
//! - Workers reject a manager once they know that it was demoted, removed, or revoked. That host
//!   starts from a copy of its data, and may then force a new cluster or restore its own backup.
//!   For 12 seconds, it responds at every address that the workers call. The workers must not open
//!   a session, change their tasks or their list of managers, or go back in the trust history. They
//!   must then return to the real managers.
//! - Only a recovery makes a node wait because of an unsaved value or a certificate without a
//!   record.
//! - Unless it was offline during `ca rotate --compromised`, a worker needs `waxseal node rejoin`
//!   only if the recovered state predates a loss of trust that the worker has seen. It has to leave
//!   and join again only if the recovered state doesn't list it as a worker.
//!
//! The campaign has these limits:
//!
//! - An existing fault can continue during an unlock key rotation, a backup, or a recovery, but a
//!   new fault can't start until the command returns.
//! - A former manager runs the unmodified daemon, so it doesn't forge certificates or replay
//!   messages.

mod advice;
mod agreement;
mod authority;
mod changes;
mod cluster;
mod faults;
mod findings;
mod former;
mod generate;
mod keys;
mod load;
mod recovery;
mod settle;
pub(crate) mod step;
mod unlock;

use std::{
    fmt::Display,
    fs::{self, File},
    io::Write,
};

use anyhow::{Context, Result, bail, ensure};

use self::{
    cluster::Cluster,
    generate::Generator,
    step::{Authority, HostName, Role, Schedule, Step, Unlock},
};
use crate::os;

/// Lists the steps that have started, so that they're known even after a crash.
pub(crate) const PLAYED_FILE: &str = "played";
/// After a failure, contains a schedule that skips everything before the nodes last agreed.
pub(crate) const ENDING_FILE: &str = "ending";
/// Number of rounds in a generated schedule. Longer schedules take longer to reduce.
const ROUNDS: usize = 12;
/// A daemon that averages more than this is retrying without a pause.
const MAX_ERRORS_PER_SECOND: u64 = 200;

/// Plays a schedule, or generates one from the seed. Playing a generated schedule with the same seed
/// repeats the run exactly.
pub(crate) fn play(seed: u64, schedule: Option<Schedule>) -> Result<()> {
    let mut generator = Generator::new(seed);
    let (steps, rounds) = match schedule {
        Some(schedule) => (schedule.0, 0),
        None => (generator.opening(), ROUNDS),
    };
    let mut played = File::create(PLAYED_FILE)?;
    let mut record = |step: Step| {
        say(step);
        writeln!(played, "{step}")
    };
    let [
        first @ Step::Cluster(managers, workers, authority, unlock),
        ref rest @ ..,
    ] = steps[..]
    else {
        bail!("the schedule doesn't start with `cluster`");
    };
    record(first)?;
    let mut cluster = Cluster::new(seed, authority, unlock)?;
    let mut run = || {
        cluster.create(managers, workers).context("setup")?;
        let mut perform = |cluster: &mut Cluster, step: Step| {
            record(step)?;
            cluster.perform(step)
        };
        rest.iter()
            .try_for_each(|step| perform(&mut cluster, *step))?;
        for _ in 0..rounds {
            for step in generator.round(&cluster) {
                perform(&mut cluster, step)?;
            }
        }
        if rounds > 0 {
            for step in generator.closing(&cluster) {
                perform(&mut cluster, step)?;
            }
        }
        cluster.expect_findings()?;
        cluster.settle()?;
        cluster.finish_load()?;
        cluster.expect_health()?;
        check_logs(&cluster)
    };
    run().or_else(|error| {
        fs::write(ENDING_FILE, ending(&cluster, authority, unlock))?;
        // An inconsistent history is the most serious failure, so known failures must not hide it.
        let error = cluster.end_load().err().unwrap_or(error);
        bail!("{error:#}\n  {first}\n{}", cluster.describe())
    })
}

fn check_logs(cluster: &Cluster) -> Result<()> {
    let limit = MAX_ERRORS_PER_SECOND * (os::elapsed().as_secs() + 1);
    for (name, member) in &cluster.members {
        let errors = fs::read_to_string(member.node.log())?
            .matches(" ERROR ")
            .count();
        ensure!(errors as u64 <= limit, "log: {name} logged {errors} errors");
    }
    Ok(())
}

/// Returns the recent steps, with the hosts renamed to fit a new cluster of the same shape.
fn ending(cluster: &Cluster, authority: Authority, unlock: Unlock) -> String {
    let [mut managers, workers, others] = [Some(Role::Manager), Some(Role::Worker), None]
        .map(|role| cluster.names(|member| member.role == role));
    managers.sort_by_key(|name| Some(*name) != cluster.settled_leader);
    let first = Step::Cluster(managers.len() as u8, workers.len() as u8, authority, unlock);
    let names = [managers, workers, others].concat();
    let rename = |word: &str| match names
        .iter()
        .position(|host| host.to_string() == word.trim_end())
    {
        Some(index) => word.replace(word.trim_end(), &HostName(index as u8 + 1).to_string()),
        None => word.to_owned(),
    };
    let text = Schedule([&[first], &cluster.recent_steps[..]].concat()).to_string();
    text.split_inclusive([' ', '\n']).map(rename).collect()
}

/// Prints a line of the run's transcript.
fn say(text: impl Display) {
    println!("{:9.3} {text}", os::elapsed().as_secs_f64());
}

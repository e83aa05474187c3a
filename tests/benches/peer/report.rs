//! Prints tables of results.

use std::{fmt::Display, time::Duration};

use anyhow::Result;

use crate::measure::{Measured, median};

/// The runs of both sides, in pairs.
pub(crate) struct Pairs<T> {
    names: [&'static str; 2],
    pub(crate) ours: Vec<T>,
    pub(crate) other: Vec<T>,
}

impl<T> Default for Pairs<T> {
    /// Compares Waxseal with the stock engine.
    fn default() -> Pairs<T> {
        Pairs::of(["waxseal", "stock"])
    }
}

impl<T> Pairs<T> {
    /// Creates an empty set of pairs with custom names for the two sides.
    pub(crate) fn of(names: [&'static str; 2]) -> Pairs<T> {
        Pairs {
            names,
            ours: Vec::new(),
            other: Vec::new(),
        }
    }
}

/// The name of a side, and the minimum factor by which Waxseal should be better than that side.
pub(crate) type Target = Option<(&'static str, f64)>;

/// The names and runs of any number of sides. The first is compared with each of the others.
pub(crate) struct Comparison<T>(Vec<(String, Vec<T>)>);

impl<T> Comparison<T> {
    /// Runs each side once per round. Every round starts with the next side.
    pub(crate) fn run<S: Copy + Display>(
        sides: &[S],
        rounds: usize,
        mut run: impl FnMut(S) -> Result<T>,
    ) -> Result<Comparison<T>> {
        let named = sides.iter().map(|side| (side.to_string(), Vec::new()));
        let mut all: Vec<_> = named.collect();
        for round in 0..rounds {
            for index in (0..sides.len()).map(|turn| (round + turn) % sides.len()) {
                all[index].1.push(run(sides[index])?);
            }
        }
        Ok(Comparison(all))
    }

    /// Selects one result of each run.
    pub(crate) fn map<U>(&self, of: impl Fn(&T) -> U) -> Comparison<U> {
        let sides = self.0.iter();
        Comparison(
            sides
                .map(|(name, runs)| (name.clone(), runs.iter().map(&of).collect()))
                .collect(),
        )
    }

    /// Prints a metric for which lower is better, and how many times higher it is for the others.
    pub(crate) fn costs(&self, title: &str, unit: &str, target: Target, of: impl Fn(&T) -> f64) {
        println!("{title}:");
        let (first, ours) = &self.0[0];
        println!("{first:16} {:8.2} {unit}", middle(ours, &of));
        for (name, runs) in &self.0[1..] {
            let (ratio, least, most) = ratios(runs, ours, &of);
            println!(
                "{name:16} {:8.2} {unit}, {ratio:.2}× ({least:.2}..{most:.2}) as much{}",
                middle(runs, &of),
                describe(target, name),
            );
        }
        println!();
    }
}

impl Comparison<Measured> {
    /// Prints the same table as [`rates`], and how many times faster the first side is.
    pub(crate) fn rates(&self, title: &str, target: Target) {
        let (first, ours) = &self.0[0];
        println!("{title}: {} rounds", ours.len());
        table(self.0.iter().map(|(name, runs)| (&**name, &**runs)));
        for (name, runs) in &self.0[1..] {
            let (ratio, least, most) = ratios(ours, runs, Measured::rate);
            println!(
                "{first} is {ratio:.2}× ({least:.2}..{most:.2}) as fast as {name}{}",
                describe(target, name),
            );
        }
        println!();
    }
}

fn describe(target: Target, name: &str) -> String {
    let target = target.filter(|(side, _)| *side == name);
    target.map_or_else(String::new, |(_, ratio)| format!(", target ≥ {ratio}"))
}

/// Returns the median of one metric over the runs.
pub(crate) fn middle<T>(runs: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    let mut figures: Vec<f64> = runs.iter().map(figure).collect();
    figures.sort_unstable_by(f64::total_cmp);
    median(&figures)
}

/// Returns the median, minimum, and maximum ratio of one metric between runs of the same round.
fn ratios<T>(dividends: &[T], divisors: &[T], figure: impl Fn(&T) -> f64) -> (f64, f64, f64) {
    let mut ratios: Vec<f64> = dividends
        .iter()
        .zip(divisors)
        .map(|(dividend, divisor)| figure(dividend) / figure(divisor))
        .collect();
    ratios.sort_unstable_by(f64::total_cmp);
    (median(&ratios), ratios[0], ratios[ratios.len() - 1])
}

pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Prints rates, latencies, CPU seconds, and peak memory. `target` is the minimum ratio.
pub(crate) fn rates(title: &str, pairs: &Pairs<Measured>, target: Option<f64>) {
    println!("{title}: {} pairs", pairs.ours.len());
    let [ours, other] = pairs.names;
    table([(ours, &*pairs.ours), (other, &*pairs.other)]);
    let (ratio, least, most) = ratios(&pairs.ours, &pairs.other, Measured::rate);
    let target = target.map_or_else(String::new, |target| format!(", target ≥ {target}"));
    println!("ratio            {ratio:8.2}× ({least:.2}..{most:.2}){target}\n");
}

fn table<'a>(sides: impl IntoIterator<Item = (&'a str, &'a [Measured])>) {
    println!(
        "{:16}    count    per s   p50 ms   p99 ms   server CPU s   µs each   client CPU s   \
         peak MiB",
        ""
    );
    for (side, runs) in sides {
        println!(
            "{side:16} {:8.0} {:8.0} {:8.2} {:8.2} {:14.2} {:9.0} {:14.2} {:10.0}",
            middle(runs, |run| run.count as f64),
            middle(runs, Measured::rate),
            middle(runs, |run| millis(run.percentile(50))),
            middle(runs, |run| millis(run.percentile(99))),
            middle(runs, |run| run.server_cpu.as_secs_f64()),
            middle(runs, Measured::cpu_micros),
            middle(runs, |run| run.client_cpu.as_secs_f64()),
            middle(runs, |run| run.peak_kib as f64 / 1024.0),
        );
    }
}

/// Prints a metric for which lower is better. `target` is the maximum for Waxseal.
pub(crate) fn figure<T>(
    title: &str,
    unit: &str,
    pairs: &Pairs<T>,
    target: Option<f64>,
    of: impl Fn(&T) -> f64,
) {
    let (ratio, least, most) = ratios(&pairs.ours, &pairs.other, &of);
    let target = target.map_or_else(String::new, |target| format!(", target ≤ {target} {unit}"));
    let [ours, other] = pairs.names;
    println!(
        "{title}: {ours} {:.1} {unit}, {other} {:.1} {unit}, ratio {ratio:.2}× ({least:.2}..{most:.2}){target}",
        middle(&pairs.ours, &of),
        middle(&pairs.other, &of),
    );
}

/// Prints the median, minimum, and maximum of `times` in seconds.
pub(crate) fn times(title: &str, times: &[Duration]) {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let (Some(least), Some(most)) = (sorted.first(), sorted.last()) else {
        return;
    };
    println!(
        "{title}: median {:.2} s ({:.2}..{:.2}), {} rounds",
        median(&sorted).as_secs_f64(),
        least.as_secs_f64(),
        most.as_secs_f64(),
        sorted.len(),
    );
}

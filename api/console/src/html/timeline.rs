//! A chart of certificate lifetimes on a shared time axis.

use maud::{Html, html};
use time::{Duration, OffsetDateTime, macros::format_description};

use super::dates::exact;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// Possible distances between the axis labels, in hours and then in days.
const HOUR_STEPS: [i64; 5] = [1, 2, 3, 6, 12];
const DAY_STEPS: [i64; 11] = [1, 2, 4, 7, 14, 21, 28, 42, 91, 182, 365];
/// Maximum number of axis labels, so that they fit on a phone.
const MAX_TICKS: i64 = 5;

/// One certificate holder.
pub(crate) struct Row {
    pub(crate) id: String,
    pub(crate) name: Html,
    /// The expiration in words, for readers who can't see the chart.
    pub(crate) summary: Html,
    /// The start and end of the current certificate's lifetime.
    pub(crate) lifetime: Option<(OffsetDateTime, OffsetDateTime)>,
    /// When the holder's certificates were issued.
    pub(crate) issued: Vec<OffsetDateTime>,
}

/// The visible range, in Unix seconds.
struct Axis {
    start: i64,
    end: i64,
}

impl Axis {
    /// The range includes every lifetime, the current time, and up to one lifetime of history.
    fn new(rows: &[Row], now: OffsetDateTime) -> Axis {
        let lifetimes = || rows.iter().filter_map(|row| row.lifetime);
        let end = lifetimes().fold(now + Duration::HOUR, |end, it| end.max(it.1));
        let start = lifetimes().fold(now, |start, it| start.min(it.0));
        let issued = rows.iter().flat_map(|row| &row.issued);
        let first = issued.fold(start, |first, it| first.min(*it));
        let [first, start, end] = [first, start, end].map(OffsetDateTime::unix_timestamp);
        let length = end - start;
        Axis {
            start: first.max(start - length) - length / 12,
            end: end + length / 30,
        }
    }

    fn percent(&self, seconds: i64) -> f64 {
        100.0 * (seconds - self.start) as f64 / (self.end - self.start) as f64
    }

    fn x(&self, time: OffsetDateTime) -> String {
        format!("{:.1}%", self.percent(time.unix_timestamp()))
    }

    /// Returns the position and label of each tick, except where `now` or an edge is too close.
    fn ticks(&self, now: OffsetDateTime) -> Vec<(String, String)> {
        let shortest = (self.end - self.start) / MAX_TICKS;
        let hours = [HOUR / 4, HOUR / 2]
            .into_iter()
            .chain(HOUR_STEPS.map(|hours| hours * HOUR));
        let mut steps = hours.chain(DAY_STEPS.map(|days| days * DAY));
        let step = steps.find(|step| *step >= shortest).unwrap_or(shortest);
        let format = match step {
            ..DAY => format_description!("[hour]:[minute]"),
            _ if step < 91 * DAY => format_description!("[month repr:short] [day padding:none]"),
            _ => format_description!("[month repr:short] [year]"),
        };
        let now = self.percent(now.unix_timestamp());
        let tick = |index: i64| {
            let time = OffsetDateTime::from_unix_timestamp(index * step).ok()?;
            let at = self.percent(index * step);
            let has_room = (6.0..94.0).contains(&at) && (at - now).abs() > 12.0;
            has_room.then_some((self.x(time), time.format(format).ok()?))
        };
        (self.start / step..=self.end / step)
            .filter_map(tick)
            .collect()
    }

    fn bar(&self, class: &str, from: OffsetDateTime, to: OffsetDateTime) -> Html {
        let width = self.percent(to.unix_timestamp()) - self.percent(from.unix_timestamp());
        html! {
            @if from < to {
                rect.(class) x=(self.x(from)) width=(format!("{width:.1}%")) {}
            }
        }
    }
}

/// Draws the rows. If `renews` is true, each bar shows when the holder renews automatically, which
/// is between 50% and 80% of the lifetime.
pub(crate) fn timeline(rows: &[Row], now: OffsetDateTime, renews: bool) -> Html {
    let axis = Axis::new(rows, now);
    let ticks = axis.ticks(now);
    let track = |row: &Row| {
        html! {
            @for (x, _) in &ticks { line.grid x1=(x) x2=(x) y2="100%" {} }
            @if let Some((start, end)) = row.lifetime {
                g {
                    title { (exact(start)) " to " (exact(end)) " UTC" }
                    (axis.bar("valid", start, end))
                    (axis.bar("elapsed", start, end.min(now)))
                    @if renews {
                        (axis.bar("window", start + (end - start) / 2, end - (end - start) / 5))
                    }
                }
            }
            line.now x1=(axis.x(now)) x2=(axis.x(now)) y2="100%" {}
            @for time in row.issued.iter().filter(|at| at.unix_timestamp() > axis.start) {
                circle cx=(axis.x(*time)) cy="50%" r="4.5" {
                    title { "Issued " (exact(*time)) " UTC" }
                }
            }
        }
    };
    html! {
        div.timeline {
            div.lane.axis aria-hidden="true" {
                svg.track {
                    @for (x, label) in &ticks { text x=(x) y="14" { (label) } }
                    text.today x=(axis.x(now)) y="14" { "Now" }
                }
            }
            ul {
                @for row in rows {
                    li.lane data-id=(row.id) {
                        div.who { (row.name) }
                        svg.track aria-hidden="true" { (track(row)) }
                        div.when { (row.summary) }
                    }
                }
            }
            p.legend aria-hidden="true" {
                span.key-issued { "Issued" }
                span.key-elapsed { "Elapsed" }
                span.key-valid { "Remaining" }
                @if renews { span.key-window { "Renews automatically" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_covers_the_lifetime_and_the_present_with_few_labels() {
        let now = time::macros::datetime!(2026-03-01 12:00 UTC);
        for (from, to) in [
            (-1, 1),
            (-1, 2160),
            (-900, -800),
            (5, 9),
            (9, 5),
            (0, 900_000),
        ] {
            let (from, to) = (now + Duration::hours(from), now + Duration::hours(to));
            let row = Row {
                id: String::new(),
                name: html! {},
                summary: html! {},
                lifetime: Some((from, to)),
                issued: vec![OffsetDateTime::UNIX_EPOCH],
            };
            let axis = Axis::new(&[row], now);
            for time in [now, to] {
                assert!((0.0..100.0).contains(&axis.percent(time.unix_timestamp())));
            }
            assert!((1..=5).contains(&axis.ticks(now).len()), "{from} {to}");
        }
    }
}

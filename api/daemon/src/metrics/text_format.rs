//! The Prometheus text format, version 0.0.4, which dockerd uses and every scraper supports.

use std::fmt::{Display, Write};

use waxseal_raft_store::DurationHistogram;

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Debug, Default)]
pub(super) struct Page(String);

impl Page {
    pub(super) fn finish(self) -> String {
        self.0
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help);
        self.sample(name, &[], value);
    }

    /// Adds a gauge with one sample for each label value.
    pub(super) fn gauges<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'a str, V)>,
    ) {
        self.family(name, "gauge", help);
        for (of, value) in values {
            self.sample(name, &[(label, of)], value);
        }
    }

    /// Adds an info metric, which carries its data in labels and always has the value 1.
    pub(super) fn info_metric(&mut self, name: &str, help: &str, labels: &[(&str, &str)]) {
        self.family(name, "gauge", help);
        self.sample(name, labels, 1);
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "counter", help);
        self.sample(name, &[], value);
    }

    /// Adds a histogram of durations, in seconds.
    pub(super) fn histogram(&mut self, name: &str, help: &str, durations: &DurationHistogram) {
        self.family(name, "histogram", help);
        let bucket = format!("{name}_bucket");
        let mut most = 0;
        for (bound, count) in durations.up_to() {
            self.sample(&bucket, &[("le", &bound.as_secs_f64().to_string())], count);
            most = count;
        }
        // Concurrent updates must not make the `+Inf` bucket smaller than the previous one.
        let count = durations.count().max(most);
        self.sample(&bucket, &[("le", "+Inf")], count);
        let total = durations.total().as_secs_f64();
        self.sample(&format!("{name}_sum"), &[], total);
        self.sample(&format!("{name}_count"), &[], count);
    }

    pub(super) fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        if labels.is_empty() {
            return self.line(format_args!("{name} {value}"));
        }
        let labels: Vec<_> = labels
            .iter()
            .map(|(label, value)| format!("{label}=\"{}\"", escaped(value)))
            .collect();
        self.line(format_args!("{name}{{{}}} {value}", labels.join(",")));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        // Writing to a `String` can't fail.
        let _ = writeln!(self.0, "{line}");
    }
}

fn escaped(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_label_cannot_end_its_line() {
        let mut page = Page::default();
        page.info_metric("x_info", "Facts", &[("os", "a\"} 2\nb\\"), ("type", "t")]);
        assert_eq!(
            page.finish(),
            "# HELP x_info Facts\n# TYPE x_info gauge\nx_info{os=\"a\\\"} 2\\nb\\\\\",type=\"t\"} 1\n"
        );
    }

    #[test]
    fn a_histogram_has_the_buckets_of_dockerd() {
        let durations = DurationHistogram::default();
        durations.record(Duration::from_millis(20));
        durations.record(Duration::from_secs(60));
        let mut page = Page::default();
        page.histogram("x_seconds", "How long", &durations);
        let text = page.finish();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[1], "# TYPE x_seconds histogram");
        assert_eq!(lines[2], "x_seconds_bucket{le=\"0.005\"} 0");
        assert_eq!(lines[4], "x_seconds_bucket{le=\"0.025\"} 1");
        assert_eq!(lines[9], "x_seconds_bucket{le=\"1\"} 1");
        assert_eq!(
            lines[12..],
            [
                "x_seconds_bucket{le=\"10\"} 1",
                "x_seconds_bucket{le=\"+Inf\"} 2",
                "x_seconds_sum 60.02",
                "x_seconds_count 2",
            ]
        );
    }
}

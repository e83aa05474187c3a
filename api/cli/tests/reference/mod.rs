//! Generates the manual's reference pages from the code, and fails if they are out of date.

mod api;
mod cli;
mod findings;

use std::{env, fs, path::Path};

const UPDATE: &str = "WAXSEAL_UPDATE_DOCS=1 cargo test --test it reference::";

#[test]
fn the_command_reference_is_current() {
    check("cli.md", &cli::commands());
}

#[test]
fn the_configuration_reference_is_current() {
    check("configuration.md", &cli::configuration());
}

#[test]
fn the_api_reference_is_current() {
    check("api.md", &api::page(&waxseal_api::openapi_document()));
}

#[test]
fn the_findings_reference_is_current() {
    check(
        "findings.md",
        &findings::page(&waxseal_api::openapi_document()),
    );
}

#[test]
fn every_alert_points_to_the_findings_reference() {
    let rules = include_str!("../../../../dist/monitoring/waxseal-rules.yml");
    let page = findings::page(&waxseal_api::openapi_document());
    for alert in rules.split("- alert: ").skip(1) {
        let (_, link) = alert
            .split_once("docs/reference/findings.md#")
            .expect(alert);
        let (anchor, _) = link.split_once('"').expect(alert);
        let exists = page.contains(&format!("\n## {anchor}\n"));
        assert!(exists || anchor == "{{ $labels.code }}", "{alert}");
    }
}

fn check(name: &str, page: &str) {
    let page = format!("<!-- Generated from the code. To update it, run: {UPDATE} -->\n\n{page}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let path = path.join(name);
    if env::var_os("WAXSEAL_UPDATE_DOCS").is_some() {
        fs::write(&path, &page).expect("docs/reference is writable");
    }
    let current = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        current == page,
        "docs/reference/{name} is out of date; run `{UPDATE}`"
    );
}

/// Formats a Markdown table, or nothing if there are no rows.
fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let cell = |text: &String| {
        let words: Vec<_> = text.split_whitespace().collect();
        words.join(" ").replace('|', "\\|")
    };
    let line = |row: [String; N]| format!("| {} |\n", row.each_ref().map(cell).join(" | "));
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() {
        return rows;
    }
    let (headings, rule) = (headings.join(" | "), "---|".repeat(N));
    format!("\n| {headings} |\n|{rule}\n{rows}")
}

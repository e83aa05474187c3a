//! The findings reference, generated from the catalog and from the descriptions of the codes.

use std::collections::BTreeMap;

use serde_json::Value;
use waxseal_api::health::finding;
use waxseal_api_types::WarningCode;

const INTRODUCTION: &str = "\
# Findings

`waxseal doctor` reports each problem as a finding with one of these codes. Run it on a manager to
see which objects are affected, and to get a fix with the exact commands for your cluster. To get
alerts, see [Monitor a cluster](../how-to/monitoring.md).

Each entry gives the usual severity. A finding can be more or less severe, such as when a retry has
[plenty of time left](health-checks.md#severity-over-time), or when you use `--production`.
";

/// Pairs of words in which the second looks like prose, but continues a command.
const ARGUMENTS: [&str; 10] = [
    "--autolock true",
    "--lifetime 96h",
    "--native-tasks off",
    "--opt encrypted",
    "docker network",
    "join-token manager",
    "network create",
    "reload docker",
    "reload waxseal",
    "systemctl reload",
];

pub(crate) fn page(document: &Value) -> String {
    let codes = document["components"]["schemas"]["WarningCode"]["oneOf"].as_array();
    let sections = codes
        .expect("the schema lists the codes")
        .iter()
        .map(|code| {
            let name = code["const"].as_str().expect("a code has a name");
            let description = code["description"].as_str().expect("a code is documented");
            let entry = finding(WarningCode::from_name(name), "");
            let (title, severity, fix) = (entry.title, entry.severity.name(), entry.fix);
            let description = description.replace('\n', " ");
            assert!(
                adds_to(&title, &description),
                "{name} only repeats its title"
            );
            let fix = with_code_spans(&fix);
            let text =
                format!("\n## {name}\n\n**{title}** ({severity}). {description}\n\nFix: {fix}.\n");
            (name, text)
        });
    let sections: BTreeMap<_, _> = sections.collect();
    INTRODUCTION.to_owned() + &String::from_iter(sections.into_values())
}

/// Returns true if a description has at least four words that its title lacks.
fn adds_to(title: &str, description: &str) -> bool {
    let (title, description) = (title.to_lowercase(), description.to_lowercase());
    let words = description.split([' ', ',', '.']);
    words.filter(|name| !title.contains(name)).count() >= 4
}

/// Formats the commands, flags, and settings in a fix, which is plain text for a terminal.
fn with_code_spans(fix: &str) -> String {
    let (root, mut parts) = (waxseal::command(), Vec::new());
    let words: Vec<_> = fix.split(' ').collect();
    let mut rest = &words[..];
    while !rest.is_empty() {
        let length = code_length(&root, rest);
        let (part, after) = rest.split_at(length.max(1));
        let part = part.join(" ");
        let code = bare(&part);
        parts.push(match length {
            0 => part.clone(),
            _ => part.replacen(code, &format!("`{code}`"), 1),
        });
        rest = after;
    }
    parts.join(" ")
}

/// Returns the number of leading words that form one command, flag, or setting.
fn code_length(root: &clap::Command, words: &[&str]) -> usize {
    let first = bare(words[0]);
    let mut command = root;
    let is_program = ["waxseal", "docker", "systemctl"].contains(&first);
    if !is_program && !first.starts_with("--") {
        let is_setting = waxseal::CONFIG_KEYS.contains(&first) && first.contains('-');
        return usize::from(is_setting || first.contains(['=', '_']) || first.ends_with(".json"));
    }
    let continues = |pair: &&[&str]| {
        let word = bare(pair[1]);
        let subcommand = command.find_subcommand(word).filter(|_| first == "waxseal");
        command = subcommand.unwrap_or(command);
        !pair[0].ends_with([',', ';', ')'])
            && (subcommand.is_some()
                || word.starts_with("--")
                || word.chars().all(|c| c.is_ascii_uppercase())
                || ARGUMENTS.contains(&format!("{} {word}", bare(pair[0])).as_str()))
    };
    1 + words.windows(2).take_while(continues).count()
}

fn bare(text: &str) -> &str {
    text.trim_matches(['(', ')', ',', ';'])
}

#[test]
fn commands_in_a_fix_are_formatted_as_code() {
    for expected in [
        "run `waxseal swarm update --autolock true`, and store the key",
        "run `waxseal node renew NODE` on that manager; `waxseal node ls` shows it",
        "set `metrics-addr` in `daemon.json`, and run `systemctl reload waxseal` there",
        "use a `--user` other than root (`docker network create --ingress`)",
    ] {
        assert_eq!(with_code_spans(&expected.replace('`', "")), expected);
    }
}

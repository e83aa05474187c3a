//! Commands and their expected output, from the `console` blocks of a Markdown page.

use anyhow::{Context, Result};

/// On its own line, this matches any number of lines. Within a line, it matches any text.
const WILDCARD: &str = "...";

#[derive(Debug)]
pub(super) struct Step {
    /// Line number of the prompt.
    pub(super) line: usize,
    /// Host name in the prompt, which may be empty.
    pub(super) host: String,
    pub(super) command: String,
    pub(super) expected: Vec<String>,
}

impl Step {
    pub(super) fn matches(&self, output: &str) -> bool {
        let lines: Vec<&str> = output.lines().map(str::trim_end).collect();
        lines_match(&self.expected, &lines)
    }

    /// Returns true if the page shows the command failing.
    pub(super) fn expects_error(&self) -> bool {
        let first = self.expected.first();
        first.is_some_and(|line| line.to_lowercase().starts_with("error"))
    }
}

pub(super) fn parse(page: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut is_console = false;
    for (line, text) in (1..).zip(page.lines()) {
        if text.starts_with("```") {
            is_console = text == "```console";
            continue;
        }
        if !is_console {
            continue;
        }
        if let Some((host, command)) = text.split_once("$ ")
            && host.chars().all(char::is_alphanumeric)
        {
            steps.push(Step {
                line,
                host: host.to_owned(),
                command: command.to_owned(),
                expected: Vec::new(),
            });
        } else {
            let step = steps.last_mut();
            let step = step.with_context(|| format!("line {line} comes before any prompt"))?;
            if step.command.ends_with('\\') {
                step.command.extend(["\n", text]);
            } else {
                step.expected.push(text.trim_end().to_owned());
            }
        }
    }
    Ok(steps)
}

fn lines_match(patterns: &[String], lines: &[&str]) -> bool {
    match (patterns, lines) {
        ([], _) => lines.is_empty(),
        ([pattern, rest @ ..], _) if pattern == WILDCARD => {
            (0..=lines.len()).any(|skipped| lines_match(rest, &lines[skipped..]))
        }
        ([pattern, rest @ ..], [line, lines @ ..]) => {
            line_matches(pattern, line) && lines_match(rest, lines)
        }
        (_, []) => false,
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once(WILDCARD) else {
        return pattern == line;
    };
    line.strip_prefix(prefix).is_some_and(|rest| {
        let mut suffixes = (0..=rest.len()).filter_map(|start| rest.get(start..));
        suffixes.any(|suffix| line_matches(pattern, suffix))
    })
}

#[test]
fn only_console_blocks_have_commands() -> Result<()> {
    let steps = parse("```sh\n$ no\n```\n```console\nw1$ a \\\n  b\nout\n$ c\n```\n$ no\n")?;
    let [first, second] = &steps[..] else {
        panic!("{steps:?}");
    };
    assert_eq!((first.line, &*first.host), (5, "w1"));
    assert_eq!(first.command, "a \\\n  b");
    assert_eq!(first.expected, ["out"]);
    assert_eq!((&*second.host, &*second.command), ("", "c"));
    assert!(second.matches("") && !second.matches("unexpected"));
    Ok(())
}

#[test]
fn wildcards_match_any_text_and_nothing_else_does() -> Result<()> {
    let steps = parse("```console\n$ a\n...\nnode (...) is up\nend\n```")?;
    assert!(steps[0].matches("node (x) is up\nend"));
    assert!(steps[0].matches("one\ntwo\nnode () is up \nend"));
    assert!(!steps[0].matches("node (x) is down\nend"));
    assert!(!steps[0].matches("node (x) is up"));
    assert!(!steps[0].matches("node (x) is up\nend\nmore"));
    Ok(())
}

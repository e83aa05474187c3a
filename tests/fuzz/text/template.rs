//! Fuzzes the text formats in `waxseal_secrets`: templates and `.env` files.

use std::{cell::Cell, collections::BTreeMap};

use waxseal_secrets::{
    Place, TaskFiles, TaskNames, Template, check_name,
    env_file::{self, EnvFileError, Syntax},
};

use crate::Target;

/// Size limit for an expansion in this target.
const LIMIT: usize = 4096;
/// A string that appears in the files and must never appear in an error.
const MARKER: &str = "fuzzmarker";

pub(crate) fn targets() -> Vec<Target> {
    vec![template_target(), env_file_target()]
}

fn template_target() -> Target {
    Target {
        name: "template",
        words: &[
            "{{",
            "}}",
            "{{- ",
            " -}}",
            "{{/*",
            "*/}}",
            "{{if ",
            "{{else}}",
            "{{else if ",
            "{{end}}",
            ".Service.Labels",
            ".Service.Labels.a",
            ".Task.Slot",
            "secret \"a\"",
            "config `b`",
            "env \"C\"",
            "printf \"%s%d%v%%\"",
            "index .Service.Labels \"a\"",
            "join \",\"",
            "urlquery",
            "html",
            "eq ",
            "and ",
            "or ",
            "not ",
            "len ",
            "print ",
            " | ",
            "(",
            ")",
            "\"\\u00e4\\x41\\101\"",
            "range",
            "with",
            "$x := ",
            "true",
            "-3",
            "\n",
        ],
        // Every few bytes of text can produce a node in the parsed template.
        room: (256 << 10, 256),
        seeds,
        check,
    }
}

fn env_file_target() -> Target {
    Target {
        name: "env-file",
        words: &[
            "export ", "=", "\"", "'", "\\", "\\n", " #", "${", "\r\n", "\u{feff}", MARKER,
        ],
        // Every few bytes of text can produce an entry.
        room: (64 << 10, 256),
        seeds: || {
            let file = "# note\nexport A = fuzzmarker # note\r\nB='$b\n\\''\nC=\"c\\n\\\"\"\nD=\n";
            vec![file.into()]
        },
        check: |input| check_env_file(input, Syntax::Dotenv) + &check_env_file(input, Syntax::Sops),
    }
}

/// Checks that every entry can become a secret, and that errors don't repeat the file's text.
fn check_env_file(input: &[u8], syntax: Syntax) -> String {
    let error = match env_file::parse(input, "p_", syntax) {
        Ok(file) => {
            for entry in &file.entries {
                assert_eq!(check_name(&entry.name), Ok(()));
                assert!((1..input.len()).contains(&entry.value.len()));
            }
            return format!("{} entries", file.entries.len().min(4));
        }
        Err(error) => error,
    };
    assert!(!error.to_string().contains(MARKER), "{error}");
    match error {
        EnvFileError::Lines { lines, .. } => {
            assert!(lines.is_sorted_by(|a, b| a.0 < b.0), "{lines:?}");
            format!("{:?}", std::mem::discriminant(&lines[0].1))
        }
        other => format!("file {:?}", std::mem::discriminant(&other)),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    [
        "postgres://{{.Service.Name}}:{{secret \"a\" | urlquery}}@{{env \"C\"}}/x",
        "{{if eq .Task.Slot \"1\"}}a{{else if and .Service.Labels.a true}}b{{else}}c{{end}}",
        "x {{- /* c */ -}} y {{ printf \"%s-%d\" (join \",\" \"a\" \"b\") (len .Service.Labels) }}",
        "{{ index .Service.Labels \"a\" | html | print 1 2 }}{{ `{{` }}",
        "{{config \"b\"}}{{not (or 0 \"\")}}{{lt 1 2}}{{println true .Node.Platform.OS}}",
    ]
    .map(|seed| seed.as_bytes().to_vec())
    .into()
}

struct Files {
    /// True if a file was read, in which case the result may contain the marker.
    is_read: Cell<bool>,
}

impl TaskFiles for Files {
    fn secret(&self, target: &[u8]) -> Option<&[u8]> {
        self.is_read.set(true);
        (target == b"a").then_some(MARKER.as_bytes())
    }

    fn config(&self, target: &[u8]) -> Option<&[u8]> {
        (target == b"b").then_some(b"{{config}}")
    }

    fn env(&self, name: &[u8]) -> Option<&[u8]> {
        (name == b"C").then_some(b"host:1")
    }
}

fn check(input: &[u8]) -> String {
    // A field has no access to files, so any template that is valid in a field is valid in a
    // payload.
    let in_field = Template::parse(input, Place::Field).is_ok();
    let template = match Template::parse(input, Place::Payload) {
        Ok(template) => template,
        Err(error) => {
            assert!(!in_field, "a payload refuses what a field takes: {error}");
            let lines = 1 + input.iter().filter(|byte| **byte == b'\n').count();
            assert!((1..=lines).contains(&error.line), "{error}");
            return outcome(&error.fault);
        }
    };
    let labels = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
    let names = TaskNames {
        service_id: "s",
        service_name: "web",
        service_labels: &labels,
        node_id: "n",
        node_hostname: "h",
        node_architecture: "x86_64",
        node_os: "linux",
        task_id: "t",
        task_name: "web.1.t",
        task_slot: "1",
    };
    let files = Files {
        is_read: Cell::new(false),
    };
    match template.expand(&names, &files, LIMIT) {
        Ok(expanded) => {
            assert!(expanded.len() <= LIMIT);
            assert_eq!(
                expanded.len(),
                expanded.capacity(),
                "grown while it was made"
            );
            let is_plain = !input.windows(2).any(|part| part == b"{{");
            assert!(
                !is_plain || *expanded == input,
                "text without actions changed"
            );
            format!("expanded, {} secrets", u8::from(files.is_read.get()))
        }
        Err(error) => {
            let text = error.to_string();
            // The template itself may contain the marker as the name of a target.
            let is_written = String::from_utf8_lossy(input).contains(MARKER);
            assert!(is_written || !text.contains(MARKER), "{text}");
            outcome(&error.fault)
        }
    }
}

/// Returns the kind of a fault, without the details that vary between inputs.
fn outcome(fault: &waxseal_secrets::TemplateFault) -> String {
    use waxseal_secrets::TemplateFault::{NoLabel, NoTarget};
    match fault {
        NoLabel { .. } => "no label".to_owned(),
        NoTarget { kind, .. } => format!("no {kind}"),
        other => format!("{other:?}"),
    }
}

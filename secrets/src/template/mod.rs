//! Templates in payloads and task fields. This implements a subset of Go's text/template, which
//! Docker Engine uses.
//!
//! | Construct | Supported |
//! |---|---|
//! | Text, comments, trim markers | Yes, as in Go |
//! | `.Service.ID`, `.Service.Name`, `.Service.Labels`, `.Service.Labels.KEY` | Yes |
//! | `.Node.ID`, `.Node.Hostname`, `.Node.Platform.Architecture`, `.Node.Platform.OS` | Yes |
//! | `.Task.ID`, `.Task.Name`, `.Task.Slot` | Yes |
//! | Strings, decimal integers, `true`, `false`, parentheses, pipelines | Yes |
//! | `if`, `else if`, `else`, `end` | Yes |
//! | Functions | See [`Function`](function::Function). `secret`, `config`, and `env` work only in payloads. |
//! | `range`, `with`, `define`, `block`, `template`, variables, other functions | No. The error names the construct. |
//!
//! Supported constructs expand to the same bytes as in Go, so a task is the same on Docker Engines
//! and Waxseal nodes. There are no loops, so each action is evaluated at most once. The total
//! output is limited.
//!
//! A payload's text may be secret, so errors name only the line and the construct. The only text
//! that they quote is a literal label key or a literal target of `secret` or `config`.

mod eval;
mod function;
mod lex;
mod parse;
mod value;

use std::collections::BTreeMap;

use zeroize::Zeroizing;

use parse::Node;

/// Maximum number of actions in a template, which bounds the parser's memory use.
pub const MAX_TEMPLATE_ACTIONS: usize = 10_000;
/// Maximum nesting depth of parentheses and branches.
pub const MAX_TEMPLATE_DEPTH: usize = 32;
/// Maximum number of bytes that functions can read and write during one expansion. The caller sets
/// the limit on the result.
pub const MAX_TEMPLATE_WORK_BYTES: usize = 16 * 1024 * 1024;
/// Maximum expanded size in bytes of a template in a task's environment, hostname, or mounts. This
/// is the kernel's limit for one environment string (MAX_ARG_STRLEN).
pub const MAX_FIELD_BYTES: usize = 128 * 1024;
/// The name of Docker Engine's template driver.
pub const TEMPLATE_DRIVER: &str = "golang";
/// Opening delimiter of an action.
pub(crate) const OPENING: &[u8] = b"{{";

/// Where a template appears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// A task field: an environment variable, the hostname, or part of a mount.
    Field,
    /// The payload of a secret or config.
    Payload,
}

/// A parsed template.
///
/// It doesn't implement `Debug`, because its text may be secret.
pub struct Template<'t> {
    nodes: Vec<Node<'t>>,
}

impl<'t> Template<'t> {
    /// Parses a template.
    ///
    /// # Errors
    /// Returns a [`TemplateError`] with the line of a malformed or unsupported construct.
    pub fn parse(text: &'t [u8], place: Place) -> Result<Template<'t>, TemplateError> {
        let nodes = parse::parse(text, place)?;
        Ok(Template { nodes })
    }

    /// Expands the template.
    ///
    /// # Errors
    /// Returns a [`TemplateError`] if evaluation fails or the result exceeds `limit` bytes.
    pub fn expand<'v>(
        &'v self,
        names: &TaskNames<'v>,
        files: &'v dyn TaskFiles,
        limit: usize,
    ) -> Result<Zeroizing<Vec<u8>>, TemplateError> {
        eval::expand(&self.nodes, names, files, limit)
    }
}

/// Returns true if the text contains template actions.
pub fn has_actions(text: &[u8]) -> bool {
    text.windows(OPENING.len()).any(|part| part == OPENING)
}

/// The values of the fields that a template can refer to.
#[derive(Clone, Copy, Debug)]
pub struct TaskNames<'v> {
    /// `.Service.ID`
    pub service_id: &'v str,
    /// `.Service.Name`
    pub service_name: &'v str,
    /// `.Service.Labels`
    pub service_labels: &'v BTreeMap<String, String>,
    /// `.Node.ID`
    pub node_id: &'v str,
    /// `.Node.Hostname`. Docker Engine leaves it empty in payloads.
    pub node_hostname: &'v str,
    /// `.Node.Platform.Architecture`. Docker Engine leaves it empty in payloads.
    pub node_architecture: &'v str,
    /// `.Node.Platform.OS`. Docker Engine leaves it empty in payloads.
    pub node_os: &'v str,
    /// `.Task.ID`
    pub task_id: &'v str,
    /// `.Task.Name`
    pub task_name: &'v str,
    /// `.Task.Slot`, which is the node ID if the service has no slots.
    pub task_slot: &'v str,
}

/// Access to a task's files and environment, for functions that only payloads may call.
pub trait TaskFiles {
    /// Returns the unexpanded payload of the task's secret with this target name.
    fn secret(&self, target: &[u8]) -> Option<&[u8]>;
    /// Returns the unexpanded payload of the task's config with this target name.
    fn config(&self, target: &[u8]) -> Option<&[u8]>;
    /// Returns the unexpanded value of the task's first environment variable with this name.
    fn env(&self, name: &[u8]) -> Option<&[u8]>;
}

/// An empty implementation for templates in fields, which can't access files or the environment.
pub struct NoFiles;

impl TaskFiles for NoFiles {
    fn secret(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }

    fn config(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }

    fn env(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }
}

/// An error from parsing or expanding a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {fault}")]
pub struct TemplateError {
    /// The line number in the template, starting at 1.
    pub line: usize,
    /// The problem on that line.
    pub fault: TemplateFault,
}

/// A problem in a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateFault {
    /// The template is invalid in Go too.
    #[error("malformed template: {what}")]
    Malformed {
        /// A description of the problem.
        what: &'static str,
    },
    /// Go supports the construct, but Waxseal doesn't.
    #[error("templates don't support `{construct}`; use only {SUPPORTED_CONSTRUCTS}")]
    NotOffered {
        /// The name of the construct.
        construct: &'static str,
    },
    /// No function has this name.
    #[error("unknown function; the supported functions are {}", function::names())]
    NoSuchFunction,
    /// A payload-only function is used in a field.
    #[error("function `{function}` is available only in secrets and configs")]
    PayloadOnly {
        /// The name of the function.
        function: &'static str,
    },
    /// The field does not exist.
    #[error(
        "unknown field; the supported fields are .Service.ID, .Service.Name, .Service.Labels, \
         .Node.ID, .Node.Hostname, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, \
         .Task.Name, and .Task.Slot"
    )]
    NoSuchField,
    /// A function has the wrong number or type of arguments.
    #[error("function `{function}` {problem}")]
    Arguments {
        /// The name of the function.
        function: &'static str,
        /// A description of the problem.
        problem: &'static str,
    },
    /// The service doesn't have the requested label.
    #[error("service label{} not found; add it with `docker service update --label-add`", quoted(.key.as_deref()))]
    NoLabel {
        /// The label key, if it is a literal in the template.
        key: Option<String>,
    },
    /// The task has no such secret or config.
    #[error("{kind} target{} not found; use the target file name from the service's spec", quoted(.target.as_deref()))]
    NoTarget {
        /// `secret` or `config`.
        kind: &'static str,
        /// The target, if it is a literal in the template.
        target: Option<String>,
    },
    /// A limit is exceeded.
    #[error("{what}; the limit is {most}")]
    TooMuch {
        /// A description of what exceeded the limit.
        what: &'static str,
        /// The limit.
        most: usize,
    },
}

/// The supported constructs, for error messages.
const SUPPORTED_CONSTRUCTS: &str = "fields, if, else, end, pipelines, and functions";

fn quoted(name: Option<&str>) -> String {
    name.map_or_else(String::new, |name| format!(" `{name}`"))
}

#[cfg(test)]
mod tests;

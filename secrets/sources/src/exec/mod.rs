//! `exec` sources, which read secrets by running a program from the daemon's configuration file.

pub(crate) mod command_line;
pub(crate) mod runner;
pub(crate) mod user;

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use serde_json::{Value, json};
use waxseal_secrets::{MAX_NAME_BYTES, MAX_SECRET_BYTES};
use zeroize::Zeroizing;

use crate::{
    FETCH_TIMEOUT,
    error::{Cause, FetchError, SettingsError, escaped, quoted},
};
use command_line::CommandLine;
use runner::{Outcome, Run};
use user::User;

/// Maximum number of programs. Each one adds an entry to the node's description.
const MAX_PROGRAMS: usize = 64;
/// Maximum number of bytes to show from a program's standard error.
const MAX_DETAIL_BYTES: usize = 1024;

/// The programs in this manager's configuration file, by source name.
///
/// Clones share one table, so a running manager sees the effect of [`Programs::replace`].
#[derive(Clone, Debug, Default)]
pub struct Programs(Arc<Mutex<BTreeMap<String, Program>>>);

/// What a program is asked for. The program reads this as one line of JSON on its standard input.
#[derive(Clone, Copy, Debug)]
pub struct ProgramRequest<'a> {
    /// The secret's `ref` option.
    pub reference: &'a str,
    /// The secret's `field` option, which can be empty.
    pub field: &'a str,
    /// The secret's name.
    pub secret: &'a str,
    /// The secret's stack, which can be empty.
    pub stack: &'a str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Program {
    command: CommandLine,
    user: User,
}

impl Programs {
    /// Validates the settings `secret-commands` and `secret-command-user`, and looks up the user.
    ///
    /// # Errors
    /// Fails if a name or command is invalid, or if the user is unknown or privileged.
    pub fn new(
        commands: &BTreeMap<String, String>,
        user: Option<&str>,
    ) -> Result<Programs, SettingsError> {
        let invalid = |problem: String| SettingsError(format!("secret-commands: {problem}"));
        if commands.is_empty() && user.is_none() {
            return Ok(Programs::default());
        }
        if commands.len() > MAX_PROGRAMS {
            return Err(invalid(format!(
                "there are more than {MAX_PROGRAMS} commands; remove the unused ones"
            )));
        }
        let user = User::find(user)?;
        let mut table = BTreeMap::new();
        for (name, command) in commands {
            let shown = quoted(name);
            if !is_source_name(name) {
                return Err(invalid(format!(
                    "{shown} can't be the name of a source; use the name from `waxseal source add \
                     NAME --exec`"
                )));
            }
            let command = command
                .parse()
                .map_err(|error| invalid(format!("{shown}: {error}")))?;
            let user = user.clone();
            table.insert(name.clone(), Program { command, user });
        }
        Ok(Programs(Arc::new(Mutex::new(table))))
    }

    /// Switches this value and its clones to the programs in `new`. Running programs continue.
    pub fn replace(&self, new: &Programs) {
        let table = new.table();
        *self.0.lock() = table;
    }

    /// Returns the names of the sources that have a program, in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = String> + use<> {
        self.table().into_keys()
    }

    /// Runs the program for `source` and returns exactly what it prints. This takes at most 30
    /// seconds. Dropping the future kills the program and its children.
    ///
    /// # Errors
    /// Fails if there is no such program, or if it fails, times out, or prints nothing or too much.
    pub async fn fetch(
        &self,
        source: &str,
        request: &ProgramRequest<'_>,
    ) -> Result<Zeroizing<Vec<u8>>, FetchError> {
        let input = json!({
            "ref": request.reference,
            "field": request.field,
            "secret": request.secret,
            "stack": request.stack,
        });
        let program = format!("program for source {}", quoted(source));
        printed_value(&self.run(source, &program, &input).await?, &program)
    }

    /// Has a DNS program `add` or `remove` one value of a TXT record.
    pub(crate) async fn change_record(
        &self,
        name: &str,
        action: &str,
        record: &str,
        value: &str,
    ) -> Result<(), FetchError> {
        let program = format!("DNS program {}", quoted(name));
        let input = json!({"action": action, "name": record, "value": value});
        let outcome = self.run(name, &program, &input).await?;
        let (cause, problem) = match outcome.status {
            Some(status) if status.success() => return Ok(()),
            Some(status) => (Cause::ProgramFailed, format!("it failed with {status}")),
            None => (
                Cause::ProgramTimedOut,
                format!("it did not finish within {} s", FETCH_TIMEOUT.as_secs()),
            ),
        };
        let message = format!("the {program} couldn't {action} the record {record}: {problem}");
        Err(FetchError::new(cause, message).with_detail(standard_error(&outcome)))
    }

    /// Runs the program listed under `name`. `noun` describes it in errors.
    async fn run(&self, name: &str, noun: &str, input: &Value) -> Result<Outcome, FetchError> {
        let program = self.0.lock().get(name).cloned();
        let Some(Program { command, user }) = program else {
            let message = format!("this manager has no {noun}");
            return Err(FetchError::new(Cause::MissingProgram, message));
        };
        if !user.is_reachable() {
            return Err(FetchError::new(
                Cause::ProgramNeedsRoot,
                format!(
                    "the {noun} can't run as another user, because the daemon isn't running as root"
                ),
            ));
        }
        let input = format!("{input}\n");
        let run = Run {
            input: input.as_bytes(),
            max_output_bytes: MAX_SECRET_BYTES + 1,
            timeout: FETCH_TIMEOUT,
        };
        command.run_confined(&user, run).await.map_err(|error| {
            let message = format!("failed to start the {noun} as UID {}: {error}", user.uid);
            FetchError::new(Cause::ProgramNotStarted, message).with_detail(command.to_string())
        })
    }

    fn table(&self) -> BTreeMap<String, Program> {
        self.0.lock().clone()
    }
}

impl PartialEq for Programs {
    fn eq(&self, other: &Programs) -> bool {
        self.table() == other.table()
    }
}

impl Eq for Programs {}

/// Follows the cluster's rule, so that a name that could never match is reported early.
fn is_source_name(name: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(is_allowed)
        && name.len() <= MAX_NAME_BYTES
        && name != "generate"
}

pub(crate) fn printed_value(
    outcome: &Outcome,
    noun: &str,
) -> Result<Zeroizing<Vec<u8>>, FetchError> {
    let program = format!("the {noun}");
    let error = match outcome.status {
        // Check this first, because closing the pipe usually makes the program fail.
        _ if outcome.stdout.len() > MAX_SECRET_BYTES => FetchError::new(
            Cause::TooLarge,
            format!(
                "{program} printed more than {MAX_SECRET_BYTES} bytes, which is the limit for a \
                 secret"
            ),
        ),
        None => FetchError::unavailable(
            Cause::ProgramTimedOut,
            format!(
                "{program} did not finish within {} s and was killed",
                FETCH_TIMEOUT.as_secs()
            ),
        ),
        Some(status) if !status.success() => FetchError::new(
            Cause::ProgramFailed,
            format!("{program} failed with {status}"),
        ),
        Some(_) if outcome.stdout.is_empty() => FetchError::new(
            Cause::ProgramFailed,
            format!("{program} printed nothing, but a secret can't be empty"),
        ),
        // Copy the value, because the buffer is large enough for any secret.
        Some(_) => return Ok(Zeroizing::new(outcome.stdout.to_vec())),
    };
    Err(error.with_detail(standard_error(outcome)))
}

fn standard_error(outcome: &Outcome) -> String {
    escaped(
        String::from_utf8_lossy(&outcome.stderr).trim(),
        MAX_DETAIL_BYTES,
    )
}

#[cfg(test)]
mod tests;

//! Sets environment variables from files, and executes a command: `launcher [--] COMMAND...`.
//!
//! `WAXSEAL_SECRET_ENV` has a comma-separated list of `NAME=PATH` items. If the list also has the
//! item `init`, and the launcher is PID 1, the command runs in a child process. The command never
//! starts unless every variable is set. Without the list, a launcher that is PID 1 is only an init
//! process.

#![no_std]
#![no_main]
#![warn(unsafe_op_in_unsafe_fn)]

mod init;
mod runtime;
mod system;
#[path = "../../src/variables/value.rs"]
mod value;

use system::{Errno, Text};
use value::{LAUNCHER_FAILURE, LAUNCHER_VARIABLE, MAX_VALUE_BYTES};

/// The exit codes that shells use for a command that can't be executed, or doesn't exist.
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;

/// Both lists end with [`Text::END`].
fn main(mut arguments: &mut [Text], environment: &[Text]) -> ! {
    // An image's entrypoint may expect its own init process at the launcher's path.
    let mut signals_group = find(environment, b"TINI_KILL_PROCESS_GROUP").is_some();
    while let Some(flag @ (b"-g" | b"-s")) = arguments.get(1).map(|arg| arg.bytes()) {
        // `-s` asks for orphans to be reaped, which PID 1 always does.
        signals_group |= flag == b"-g";
        arguments = &mut arguments[1..];
    }
    let is_option = |text: &Text| text.bytes().starts_with(b"-") && text.bytes() != b"--";
    let has_unknown_option = arguments.get(1).is_some_and(is_option);
    // As in tini, the first `--` is optional, and it may also follow the program's name.
    if let Some(separator) = arguments.iter().position(|arg| arg.bytes() == b"--") {
        (0..separator)
            .rev()
            .for_each(|at| arguments.swap(at, at + 1));
        arguments = &mut arguments[1..];
    }
    if has_unknown_option || arguments.len() < 3 {
        let usage = b"usage: docker-init [-g] [-s] [--] COMMAND...";
        fail(LAUNCHER_FAILURE, &[usage]);
    }
    let list = find(environment, LAUNCHER_VARIABLE.as_bytes()).unwrap_or_default();
    let items = list.split(|byte| *byte == b',');
    let is_init =
        items.clone().any(|item| item == b"init") || list.is_empty() && system::process_id() == 1;
    // Fork first, so that the init process never has the values.
    if is_init && system::process_id() == 1 {
        init::fork(signals_group);
    }
    system::forbid_core_dumps();
    let variables = items.filter_map(split_entry);
    let is_replaced = |name: &[u8]| {
        name == LAUNCHER_VARIABLE.as_bytes() || variables.clone().any(|(own, _)| own == name)
    };
    let kept = environment[..environment.len() - 1].iter().copied();
    let kept =
        kept.filter(|entry| !split_entry(entry.bytes()).is_some_and(|pair| is_replaced(pair.0)));
    let added = variables
        .clone()
        .map(|(name, path)| read_variable(name, path));
    let complete = system::allocate(environment.len() + variables.clone().count());
    for (slot, entry) in complete.iter_mut().zip(kept.chain(added)) {
        *slot = entry;
    }
    execute(arguments, complete, is_init)
}

fn split_entry(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = entry.iter().position(|byte| *byte == b'=')?;
    Some((&entry[..at], &entry[at + 1..]))
}

fn find(environment: &[Text], name: &[u8]) -> Option<&'static [u8]> {
    let mut entries = environment
        .iter()
        .filter_map(|entry| split_entry(entry.bytes()));
    Some(entries.find(|(own, _)| *own == name)?.1)
}

/// Returns the entry `NAME=value`, or exits.
fn read_variable(name: &[u8], path: &[u8]) -> Text {
    let failed = |reason: &str| -> ! {
        let parts = [
            b"can't set ",
            name,
            b" from ",
            path,
            b": ",
            reason.as_bytes(),
        ];
        fail(LAUNCHER_FAILURE, &parts)
    };
    // A file that fills this buffer is too large, even without its line ending.
    let buffer = system::allocate(MAX_VALUE_BYTES + b"\r\n".len() + 1);
    let data = match system::read_file(Text::join(&[path]), buffer) {
        Ok(data) => data,
        Err(Errno::ACCESS) => failed(
            "permission denied; set the secret's uid or mode so that the container's user can \
             read it",
        ),
        Err(error) => failed(error.message()),
    };
    match value::value(data) {
        Ok(value) => Text::join(&[name, b"=", value]),
        Err(error) => failed(error.message()),
    }
}

/// Searches `PATH` for the command in `arguments`, and executes it.
fn execute(arguments: &mut [Text], environment: &[Text], is_init: bool) -> ! {
    let name = arguments[1].bytes();
    let search_path = find(environment, b"PATH").filter(|_| !name.contains(&b'/'));
    let mut reason = Errno::NO_ENTRY;
    for directory in search_path.unwrap_or_default().split(|byte| *byte == b':') {
        let separator: &[u8] = if directory.is_empty() { b"" } else { b"/" };
        let path = Text::join(&[directory, separator, name]);
        let mut error = system::execute(path, &arguments[1..], environment);
        // Docker's own init runs a script that doesn't start with `#!` in the shell.
        if error == Errno::NO_EXEC && is_init {
            (arguments[0], arguments[1]) = (Text::join(&[b"/bin/sh"]), path);
            system::execute(arguments[0], arguments, environment);
        }
        if error == Errno::NOT_DIRECTORY {
            error = Errno::NO_ENTRY;
        }
        if error != Errno::NO_ENTRY {
            reason = error;
        }
        if ![Errno::NO_ENTRY, Errno::ACCESS].contains(&error) {
            break;
        }
    }
    let code = match reason {
        Errno::NO_ENTRY => NOT_FOUND,
        Errno::TOO_BIG => LAUNCHER_FAILURE,
        _ => NOT_EXECUTABLE,
    };
    fail(
        code,
        &[b"can't execute ", name, b": ", reason.message().as_bytes()],
    )
}

fn fail(code: i32, message: &[&[u8]]) -> ! {
    system::write_error(b"waxseal: ");
    message.iter().for_each(|part| system::write_error(part));
    system::write_error(b"\n");
    system::exit(code)
}

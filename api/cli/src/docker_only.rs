//! Recognizes the commands and flags that users know from `docker` and other tools, but that
//! `waxseal` doesn't have.

use clap::error::{ContextKind, ErrorKind};

use crate::failure::Failure;

/// Commands, separated by commas, with the subcommands and flags that only Docker 28 has for them.
/// A final `*` matches any text.
const DOCKER_ONLY: [(&str, &str); 16] = [
    (
        "",
        "attach build builder buildx checkpoint commit compose container context cp create diff \
         exec export history image images import info inspect kill load login logout logs manifest \
         pause plugin port ps pull push rename restart rm rmi run save search start stats stop \
         system tag top trust unpause update volume wait",
    ),
    ("network", "connect create disconnect prune remove rm"),
    ("service", "rollback"),
    ("stack", "config deploy down ps remove rm services up"),
    ("swarm", "ca"),
    (
        "config inspect,node inspect,secret inspect,service inspect",
        "--pretty -f",
    ),
    ("network inspect", "--verbose -f -v"),
    ("network ls", "--no-trunc"),
    ("node ps,service ps", "--filter --no-resolve --no-trunc -f"),
    ("service logs", "--no-resolve --no-task-ids --no-trunc"),
    (
        "service create,service update",
        "--cap-* --container-label* --credential-spec --dns* --endpoint-mode --entrypoint \
         --generic-resource* --group* --health-* --hostname --init --isolation --limit-* --log-* \
         --mount* --no-healthcheck --oom-score-adj --placement-pref* --publish* --read-only \
         --replicas-max-per-node --reserve-* --restart-window --rollback-* --sysctl* --tty \
         --ulimit* --update-* --workdir -t",
    ),
    ("service create", "--env-file -p"),
    (
        "service update",
        "--host-add --host-rm --max-concurrent --network-add --network-rm",
    ),
    (
        "swarm init,swarm update",
        "--external-ca --max-snapshots --snapshot-interval",
    ),
    ("swarm init", "--data-path-* --default-addr-pool*"),
    ("swarm join", "--data-path-addr"),
];

/// Returns an error that names the right command, if the process's arguments belong to another.
pub(crate) fn redirect(error: &clap::Error) -> Option<Failure> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    let word = error.get(context)?.to_string();
    let lenient = crate::command().ignore_errors(true);
    let matches = lenient.try_get_matches().ok()?;
    let levels = std::iter::successors(matches.subcommand(), |(_, it)| it.subcommand());
    let path = levels.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
    let command = format!("{path} {word}");
    let command = command.trim_start();
    let hint = if ["join-token worker", "join-token manager"].contains(&command) {
        format!("to print the cluster's regular token, run `waxseal swarm {command}`")
    } else if let Some(availability) = availability(command) {
        format!("run `waxseal node update --availability {availability} NODE`")
    } else if word == "--json" && has_format(&path) {
        "add `--format json` after the command instead".to_owned()
    } else if is_docker_only(&path, &word) {
        format!("run `docker {command}` instead, with the same socket or context")
    } else {
        return None;
    };
    Some(Failure::usage(format!("`waxseal {command}` is not supported")).hint(hint))
}

/// Returns the availability that a command such as `node drain` is meant to set.
fn availability(command: &str) -> Option<&'static str> {
    match command.strip_prefix("node ")? {
        "drain" => Some("drain"),
        "pause" | "cordon" => Some("pause"),
        "activate" | "undrain" | "uncordon" => Some("active"),
        _ => None,
    }
}

/// Returns true if the command accepts `--format`, or has subcommands that may.
fn has_format(path: &str) -> bool {
    let root = crate::command();
    let mut names = path.split_whitespace();
    let command = names.try_fold(&root, |it, name| it.find_subcommand(name));
    command.is_some_and(|it| {
        it.has_subcommands()
            || it
                .get_arguments()
                .any(|arg| arg.get_long() == Some("format"))
    })
}

fn is_docker_only(path: &str, word: &str) -> bool {
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => word.starts_with(prefix),
        None => word == pattern,
    };
    DOCKER_ONLY.iter().any(|(commands, words)| {
        commands.split(',').any(|command| command == path) && words.split(' ').any(matches)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_names_real_commands_and_nothing_that_they_have() {
        let root = crate::command();
        for path in DOCKER_ONLY.iter().flat_map(|(paths, _)| paths.split(',')) {
            let names = path.split_whitespace();
            let command = names.fold(&root, |it, name| it.find_subcommand(name).unwrap());
            let subcommands = command.get_subcommands();
            let mut own = Vec::from_iter(subcommands.map(|command| command.get_name().to_owned()));
            for arg in command.get_arguments() {
                own.extend(arg.get_long().map(|long| format!("--{long}")));
                own.extend(arg.get_short().map(|short| format!("-{short}")));
            }
            for word in own {
                assert!(!is_docker_only(path, &word), "{path} {word}");
            }
        }
    }
}

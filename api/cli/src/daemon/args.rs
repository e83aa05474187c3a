//! The daemon's flags, in the forms that dockerd accepts.

use clap::ValueEnum;
use serde::Deserialize;
use waxseal_native::{OrphanPolicy, UserPolicy};

use super::log::{Level, LogFormat};

const ABOUT: &str = "\
Run the daemon: the local node, and the manager if this host is one.

Everyone who can open its socket is root on the cluster: they can run a service as root on any
node, and a service can read any secret. The socket has mode 0660 and belongs to the group docker,
if there is one, or to the group that --group names. -H can be repeated, to serve several sockets.
While autolock is off, a copy of a manager's data root holds every key of the cluster.

SIGTERM and SIGINT stop the daemon; the third one stops it at once. Native tasks keep running, and
the next start finds them. On SIGHUP the daemon reads its configuration file again; on SIGUSR1 it
logs the state of the node and its tasks.";

/// Run the daemon: the local node, and the manager if this host is one
#[derive(Clone, Debug, Default, clap::Args)]
// The last value of a repeated flag is used, as in dockerd; lists grow.
#[command(long_about = ABOUT, args_override_self = true)]
pub(crate) struct Args {
    /// Directory of the node's state and its tasks' logs [default: /var/lib/waxseal]
    #[arg(long, value_name = "DIR")]
    pub(super) data_root: Option<String>,
    /// Directory for the sockets of running tasks; it must be empty after a reboot
    /// [default: /run/waxseal/exec]
    #[arg(long, value_name = "DIR")]
    pub(super) exec_root: Option<String>,
    /// File for the process id
    #[arg(short, long, value_name = "FILE")]
    pub(super) pidfile: Option<String>,
    /// Group of the sockets, by name or number; its members are root on the cluster
    /// [default: docker, if there is one]
    #[arg(short = 'G', long, value_name = "GROUP")]
    pub(super) group: Option<String>,
    /// Socket of this host's Docker Engine, which then runs the containers of this node:
    /// unix:///PATH; auto finds the usual one, none leaves the engine alone
    /// [default: $WAXSEAL_ENGINE, else none]
    #[arg(long, value_name = "SOCKET")]
    pub(super) engine: Option<String>,
    /// An engine label of this node (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub(super) labels: Vec<String>,
    /// Generic resources of this node, such as gpu=2 or gpu=UUID, which services reserve with
    /// --generic-resource (repeatable)
    #[arg(long = "node-generic-resource", value_name = "KIND=NUMBER|KIND=NAME")]
    pub(super) generic_resources: Vec<String>,
    /// Log more; the same as -l debug
    #[arg(short = 'D', long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) debug: Option<bool>,
    /// Log level [default: info]
    #[arg(short, long, value_enum, ignore_case = true, value_name = "LEVEL")]
    pub(super) log_level: Option<Level>,
    /// Format of the log [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub(super) log_format: Option<LogFormat>,
    /// Address or interface to advertise if `swarm init` or `swarm join` names none
    #[arg(long, value_name = "ADDRESS")]
    pub(super) swarm_default_advertise_addr: Option<String>,
    /// JSON file with settings, whose keys are the names of these flags (hosts, labels,
    /// node-generic-resources, insecure-registries and registry-mirrors are lists); a setting can
    /// be a flag or in the file, not both [default: /etc/waxseal/daemon.json, if it exists]
    #[arg(long, value_name = "FILE")]
    pub(super) config_file: Option<String>,
    /// Seconds that a stop may take; -1 means no limit [default: 15]
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    pub(super) shutdown_timeout: Option<i64>,
    /// Users that native tasks (image host) may run as on this node [default: any]
    #[arg(long, value_enum, value_name = "WHO")]
    pub(super) native_tasks: Option<NativeTasks>,
    /// What to do with tasks that have had no daemon for 24 hours, or whose node was removed
    /// [default: keep]
    #[arg(long, value_enum, value_name = "WHAT")]
    pub(super) orphan_tasks: Option<OrphanTasks>,
    /// Registry to ask for digests of images without TLS, or despite an unknown certificate:
    /// HOST:PORT, or a network such as 10.0.0.0/8 (repeatable)
    #[arg(long = "insecure-registry", value_name = "REGISTRY")]
    pub(super) insecure_registries: Vec<String>,
    /// Registry to ask before Docker Hub (repeatable)
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub(super) registry_mirrors: Vec<String>,
    /// Serve metrics for Prometheus at http://HOST:PORT/metrics, to everyone who can reach it
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) metrics_addr: Option<String>,
    /// File with the unlock key, so that a restarted manager unlocks itself, or credential:NAME for
    /// one from systemd; the daemon updates a file when the key is rotated
    #[arg(long, value_name = "FILE")]
    pub(super) unlock_key_file: Option<String>,
    /// Program that prints the unlock key, so that a restarted manager unlocks itself, as from a KMS
    #[arg(long, value_name = "COMMAND")]
    pub(super) unlock_key_command: Option<String>,
    /// Program that stores a rotated unlock key for the above; it reads it from standard input
    #[arg(long, value_name = "COMMAND")]
    pub(super) unlock_key_save_command: Option<String>,
    /// Accept TLS 1.2 from old Docker Engines and from old clients over TCP; `docker info` warns
    /// about it
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) tls12: Option<bool>,
    /// Only false is accepted, as TLS without --tlsverify would serve every client
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) tls: Option<bool>,
    /// Serve tcp:// addresses, to clients with a certificate from a CA in --tlscacert
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) tlsverify: Option<bool>,
    /// CA certificates for clients; everyone with a certificate from them is root on the cluster
    #[arg(long, value_name = "FILE")]
    pub(super) tlscacert: Option<String>,
    /// The daemon's certificate for tcp:// addresses
    #[arg(long, value_name = "FILE")]
    pub(super) tlscert: Option<String>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE")]
    pub(super) tlskey: Option<String>,
    /// Start with the intact part of a damaged Raft log; later entries are lost, and the daemon's
    /// log names the last one that is left. Use it for one start only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) recover_log: Option<bool>,
    /// Check the configuration and exit
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(super) validate: Option<bool>,
}

/// Parses a boolean flag in the forms that dockerd accepts.
fn switch(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("write true or false"),
    }
}

impl Args {
    /// The settings from flags, by their keys in the configuration file.
    pub(super) fn given(&self, hosts: &[String]) -> Vec<(&'static str, String)> {
        let list = |values: &[String]| (!values.is_empty()).then(|| values.join(" "));
        let text = |value: &Option<String>| value.clone();
        let switch = |value: Option<bool>| value.map(|value| value.to_string());
        let flags = [
            ("hosts", list(hosts)),
            ("data-root", text(&self.data_root)),
            ("exec-root", text(&self.exec_root)),
            ("pidfile", text(&self.pidfile)),
            ("group", text(&self.group)),
            ("engine", text(&self.engine)),
            ("labels", list(&self.labels)),
            ("node-generic-resources", list(&self.generic_resources)),
            ("insecure-registries", list(&self.insecure_registries)),
            ("registry-mirrors", list(&self.registry_mirrors)),
            ("debug", switch(self.debug)),
            ("log-level", self.log_level.map(word)),
            ("log-format", self.log_format.map(word)),
            (
                "swarm-default-advertise-addr",
                text(&self.swarm_default_advertise_addr),
            ),
            (
                "shutdown-timeout",
                self.shutdown_timeout.map(|seconds| seconds.to_string()),
            ),
            ("native-tasks", self.native_tasks.map(word)),
            ("orphan-tasks", self.orphan_tasks.map(word)),
            ("metrics-addr", text(&self.metrics_addr)),
            ("unlock-key-file", text(&self.unlock_key_file)),
            ("unlock-key-command", text(&self.unlock_key_command)),
            (
                "unlock-key-save-command",
                text(&self.unlock_key_save_command),
            ),
            ("tls12", switch(self.tls12)),
            ("tls", switch(self.tls)),
            ("tlsverify", switch(self.tlsverify)),
            ("tlscacert", text(&self.tlscacert)),
            ("tlscert", text(&self.tlscert)),
            ("tlskey", text(&self.tlskey)),
        ];
        let given = |(key, value): (&'static str, Option<String>)| Some((key, value?));
        flags.into_iter().filter_map(given).collect()
    }
}

/// The text of a value on the command line.
fn word<V: ValueEnum>(value: V) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Users that native tasks may run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NativeTasks {
    /// No native tasks run here
    Off,
    /// Any user but root
    Nonroot,
    /// Any user; root unless the service names another, as in a container
    Any,
}

/// Policy for tasks whose daemon stays away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OrphanTasks {
    /// They continue to run, as on a Docker Engine
    Keep,
    /// They are stopped
    Stop,
}

impl From<NativeTasks> for UserPolicy {
    fn from(policy: NativeTasks) -> UserPolicy {
        match policy {
            NativeTasks::Off => UserPolicy::Off,
            NativeTasks::Nonroot => UserPolicy::NonRoot,
            NativeTasks::Any => UserPolicy::Any,
        }
    }
}

impl From<OrphanTasks> for OrphanPolicy {
    fn from(policy: OrphanTasks) -> OrphanPolicy {
        match policy {
            OrphanTasks::Keep => OrphanPolicy::Keep,
            OrphanTasks::Stop => OrphanPolicy::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn read(words: &[&str]) -> Result<Args, clap::Error> {
        Line::try_parse_from([&["daemon"], words].concat()).map(|line| line.args)
    }

    #[test]
    fn only_booleans_are_accepted() {
        for word in ["--debug=maybe", "--debug=", "--tlsverify=yes", "-D=2"] {
            assert!(read(&[word]).is_err(), "{word}");
        }
        // As in dockerd, a value needs the equals sign.
        assert!(read(&["--debug", "false"]).is_err());
    }

    #[test]
    fn flags_accept_dockerds_forms() {
        for (words, debug) in [
            (&["--debug"][..], true),
            (&["-D"], true),
            (&["-D=false"], false),
            (&["--debug=0"], false),
            (&["--debug", "--debug=False"], false),
            (&["-Dl", "info"], true),
        ] {
            assert_eq!(read(words).unwrap().debug, Some(debug), "{words:?}");
        }
        for (word, level) in [
            ("--log-level=warning", Level::Warn),
            ("-l=WARN", Level::Warn),
            ("-ldebug", Level::Debug),
            ("--log-level=panic", Level::Fatal),
        ] {
            assert_eq!(read(&[word]).unwrap().log_level, Some(level), "{word}");
        }
        let args = read(&["--label=a=b", "--label", "c=d", "--shutdown-timeout", "-1"]).unwrap();
        assert_eq!(args.labels, ["a=b", "c=d"]);
        assert_eq!(args.shutdown_timeout, Some(-1));
    }
}

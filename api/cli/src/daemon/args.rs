//! The daemon's flags, in the forms that dockerd accepts.

use clap::ValueEnum;
use serde::Deserialize;
use waxseal_cluster::objects::NativePolicy;
use waxseal_native::OrphanPolicy;

use super::{
    access::SocketSetting,
    log::{Level, LogFormat},
};

const ABOUT: &str = "\
Run the Waxseal daemon, which operates this host as a worker or a manager.

Anyone who can open the daemon's socket has root access to the cluster: they can run a service as
root on any node, and a service can read any secret. The socket has mode 0660 and belongs to the
group set with --group, or to the docker group if it exists. Repeat -H to serve several sockets.
While autolock is off, a copy of a manager's data root contains all of the cluster's keys.

SIGTERM and SIGINT stop the daemon, and a third signal forces it to exit immediately. Native tasks
keep running, and the daemon reconnects to them when it starts again. SIGHUP reloads the
configuration file. SIGUSR1 logs the state of the node and its tasks.";

/// Run the Waxseal daemon, which operates this host as a worker or a manager
#[derive(Clone, Debug, Default, clap::Args)]
// As in dockerd, the last value of a repeated flag wins, and list flags accumulate.
#[command(long_about = ABOUT, args_override_self = true)]
pub(crate) struct Args {
    /// Directory for the node's state and task logs [default: /var/lib/waxseal]
    #[arg(long, value_name = "DIR")]
    pub(super) data_root: Option<String>,
    /// Directory for the sockets and identities of running tasks; it must be empty after a reboot
    /// [default: /run/waxseal/exec]
    #[arg(long, value_name = "DIR")]
    pub(super) exec_root: Option<String>,
    /// Path to use for the daemon's PID file
    #[arg(short, long, value_name = "FILE")]
    pub(super) pidfile: Option<String>,
    /// Group for the Unix sockets, by name or GID; its members have root access to the cluster
    /// [default: docker, if it exists]
    #[arg(short = 'G', long, value_name = "GROUP")]
    pub(super) group: Option<String>,
    /// Docker Engine that runs this node's containers: a socket (unix:///PATH), auto to detect the
    /// socket, or none to run without an engine [default: $WAXSEAL_ENGINE, else none]
    #[arg(long, value_name = "SOCKET")]
    pub(super) engine: Option<String>,
    /// Set an engine label on this node (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub(super) labels: Vec<String>,
    /// Advertise a generic resource, such as gpu=2 or gpu=UUID, that services can reserve with
    /// --generic-resource (repeatable)
    #[arg(long = "node-generic-resource", value_name = "KIND=NUMBER|KIND=NAME")]
    pub(super) generic_resources: Vec<String>,
    /// Enable debug logging; same as -l debug
    #[arg(short = 'D', long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) debug: Option<bool>,
    /// Log level [default: info]
    #[arg(short, long, value_enum, ignore_case = true, value_name = "LEVEL")]
    pub(super) log_level: Option<Level>,
    /// Log format [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub(super) log_format: Option<LogFormat>,
    /// Address or interface to advertise if `swarm init` or `swarm join` doesn't specify one
    #[arg(long, value_name = "ADDRESS")]
    pub(super) swarm_default_advertise_addr: Option<String>,
    /// JSON configuration file, with these flag names as keys (hosts, sockets, labels,
    /// node-generic-resources, insecure-registries, and registry-mirrors are lists). You can't set
    /// an option both as a flag and in the file [default: /etc/waxseal/daemon.json, if it exists]
    #[arg(long, value_name = "FILE")]
    pub(super) config_file: Option<String>,
    /// Shutdown timeout, as a duration or a number of seconds, or -1 for no limit [default: 15]
    #[arg(long, value_name = "DURATION", value_parser = timeout_secs)]
    #[arg(allow_negative_numbers = true)]
    pub(super) shutdown_timeout: Option<i64>,
    /// Users that native tasks (services with --image host) may run as on this node [default: any]
    #[arg(long, value_enum, value_name = "WHO")]
    pub(super) native_tasks: Option<NativeTasks>,
    /// What to do with running tasks if the daemon is down for 24 hours or this node is removed
    /// [default: keep]
    #[arg(long, value_enum, value_name = "WHAT")]
    pub(super) orphan_tasks: Option<OrphanTasks>,
    /// Allow image digest lookups from this registry without TLS or with an untrusted certificate:
    /// HOST:PORT, or a network such as 10.0.0.0/8 (repeatable)
    #[arg(long = "insecure-registry", value_name = "REGISTRY")]
    pub(super) insecure_registries: Vec<String>,
    /// Registry mirror to try before Docker Hub (repeatable)
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub(super) registry_mirrors: Vec<String>,
    /// Serve Prometheus metrics at http://HOST:PORT/metrics, without authentication
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) metrics_addr: Option<String>,
    /// Unlock this manager automatically with the key in this file, or with a systemd credential
    /// (credential:NAME). The daemon updates the file when the key is rotated
    #[arg(long, value_name = "FILE")]
    pub(super) unlock_key_file: Option<String>,
    /// Unlock this manager automatically with the key that this command prints, such as from a KMS
    #[arg(long, value_name = "COMMAND")]
    pub(super) unlock_key_command: Option<String>,
    /// Command that reads a rotated unlock key from standard input and stores it for
    /// --unlock-key-command or a systemd credential
    #[arg(long, value_name = "COMMAND")]
    pub(super) unlock_key_save_command: Option<String>,
    /// Accept TLS 1.2 from older Docker Engines and TCP clients; `docker info` shows a warning
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) tls12: Option<bool>,
    /// Use TLS; requires --tlsverify, because TLS alone would accept any client
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) tls: Option<bool>,
    /// Serve tcp:// addresses, and require a client certificate signed by a CA in --tlscacert
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) tlsverify: Option<bool>,
    /// CA certificates for verifying clients; anyone with a certificate from these CAs has root
    /// access to the cluster
    #[arg(long, value_name = "FILE")]
    pub(super) tlscacert: Option<String>,
    /// Server certificate for tcp:// addresses
    #[arg(long, value_name = "FILE")]
    pub(super) tlscert: Option<String>,
    /// Private key for --tlscert
    #[arg(long, value_name = "FILE")]
    pub(super) tlskey: Option<String>,
    /// Accept users with a context from `waxseal user context` on this address, such as
    /// 0.0.0.0:2376, while this node is a manager
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) user_api: Option<String>,
    /// Serve a restricted socket, whose clients all have the same role:
    /// path=PATH,role=ROLE, and optionally stack=STACK (repeatable) and group=GROUP. In the
    /// configuration file, each socket is an object with path, role, stacks, and group (repeatable)
    #[arg(long = "socket", value_name = "OPTIONS")]
    pub(super) sockets: Vec<SocketSetting>,
    /// Recover from a damaged Raft log by discarding all entries from the damage onward. The daemon
    /// logs the last entry that it kept. Use this flag for one start only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) recover_log: Option<bool>,
    /// Validate the configuration and exit
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool_flag, value_name = "BOOL")]
    pub(super) validate: Option<bool>,
}

/// Parses a boolean flag in the forms that dockerd accepts.
fn parse_bool_flag(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false"),
    }
}

impl Args {
    /// Returns the flags that were set, by their keys in the configuration file.
    pub(super) fn given(&self, hosts: &[String]) -> Vec<(&'static str, String)> {
        let list = |values: &[String]| (!values.is_empty()).then(|| values.join(" "));
        let text = |value: &Option<String>| value.clone();
        let switch = |value: Option<bool>| value.map(|value| value.to_string());
        let sockets: Vec<_> = self.sockets.iter().map(ToString::to_string).collect();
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
            ("log-level", self.log_level.map(flag_value_name)),
            ("log-format", self.log_format.map(flag_value_name)),
            (
                "swarm-default-advertise-addr",
                text(&self.swarm_default_advertise_addr),
            ),
            (
                "shutdown-timeout",
                self.shutdown_timeout.map(|seconds| seconds.to_string()),
            ),
            ("native-tasks", self.native_tasks.map(flag_value_name)),
            ("orphan-tasks", self.orphan_tasks.map(flag_value_name)),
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
            ("user-api", text(&self.user_api)),
            ("sockets", list(&sockets)),
        ];
        let given = |(key, value): (&'static str, Option<String>)| Some((key, value?));
        flags.into_iter().filter_map(given).collect()
    }
}

fn flag_value_name<V: ValueEnum>(value: V) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Users that native tasks may run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NativeTasks {
    /// Don't run native tasks on this node
    Off,
    /// Any user except root
    Nonroot,
    /// Any user; as in a container, the default is root
    Any,
}

/// Policy for tasks whose daemon stays offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OrphanTasks {
    /// Keep the tasks running, as Docker Engine does
    Keep,
    /// Stop the tasks
    Stop,
}

impl From<NativeTasks> for NativePolicy {
    fn from(policy: NativeTasks) -> NativePolicy {
        match policy {
            NativeTasks::Off => NativePolicy::Off,
            NativeTasks::Nonroot => NativePolicy::NonRoot,
            NativeTasks::Any => NativePolicy::Any,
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

/// Also accepts a plain number, as `dockerd` does.
fn timeout_secs(text: &str) -> Result<i64, &'static str> {
    let with_unit = |_| Ok(crate::flags::seconds(text)?.try_into().unwrap_or(i64::MAX));
    text.parse().or_else(with_unit)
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
        assert_eq!(timeout_secs("1m30s"), Ok(90));
    }
}

//! Merges daemon settings from flags and the configuration file. A setting can't appear in both.

use std::{path::PathBuf, sync::Arc, time::Duration};

use serde_json::{Map, Value};
use tokio::sync::{Notify, watch};
use waxseal_agent::parse_generic_resources;
use waxseal_client::{DEFAULT_SOCKET, Socket};
use waxseal_daemon::{
    DaemonConfig, InvalidMetricsAddress, LiveConfig, MetricsAddress, Programs, TlsFiles,
};
use waxseal_registry::Registries;

use super::{
    access,
    args::{Args, NativeTasks, OrphanTasks},
    engine,
    file::{self, ConfigFile, FileSettings, text},
    log::{Level, Log},
    unlock,
};
use crate::{Underlay, failure::Failure};

const DATA_ROOT: &str = "/var/lib/waxseal";
const EXEC_ROOT: &str = "/run/waxseal/exec";
/// Same default as dockerd.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout used when `--shutdown-timeout` is -1 (no limit).
const MAX_SHUTDOWN_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Debug)]
pub(super) struct Settings {
    pub(super) daemon: DaemonConfig,
    pub(super) log: Log,
    /// True with `--validate`.
    pub(super) is_only_checked: bool,
    /// Publishes the settings that can change at runtime.
    pub(super) live: watch::Sender<LiveConfig>,
    /// Raw keys and values from the configuration file.
    pub(super) keys: Map<String, Value>,
}

impl Settings {
    pub(super) fn from_flags(
        args: &Args,
        hosts: &[String],
        underlay: Underlay,
    ) -> Result<Settings, Failure> {
        let file = file::read(args.config_file.as_deref())?;
        Settings::merge(args, hosts, file, underlay)
    }

    /// Like [`Settings::from_flags`], with a file that has already been read.
    pub(super) fn merge(
        args: &Args,
        hosts: &[String],
        file: ConfigFile,
        underlay: Underlay,
    ) -> Result<Settings, Failure> {
        reject_duplicate_options(args, hosts, &file)?;
        let from_file = file.settings;
        let log = log(args, &from_file);
        let (live, followed) = watch::channel(live(args, &from_file, log.level)?);
        let path = |flag: &Option<String>, file: &Option<String>, default: &str| {
            absolute(PathBuf::from(
                text(flag, file).unwrap_or_else(|| default.to_owned()),
            ))
        };
        let orphans = args.orphan_tasks.or(from_file.orphan_tasks);
        let Sockets {
            hosts,
            tcp,
            activated,
        } = sockets(list(hosts, &from_file.hosts))?;
        let tls = Tls {
            any_client: args.tls.or(from_file.tls).unwrap_or(false),
            verify: args.tlsverify.or(from_file.tlsverify).unwrap_or(false),
            ca: text(&args.tlscacert, &from_file.tlscacert),
            cert: text(&args.tlscert, &from_file.tlscert),
            key: text(&args.tlskey, &from_file.tlskey),
        };
        let engine = text(&args.engine, &from_file.engine).or_else(engine::from_environment);
        let engine = engine::socket(engine, &hosts)?;
        let mut daemon = DaemonConfig {
            hosts,
            user_api: None,
            sockets: Vec::new(),
            activated,
            engine,
            tcp: tls.for_addresses(tcp)?,
            data_root: path(&args.data_root, &from_file.data_root, DATA_ROOT)?,
            disk: underlay.disk,
            exec_root: path(&args.exec_root, &from_file.exec_root, EXEC_ROOT)?,
            pidfile: text(&args.pidfile, &from_file.pidfile)
                .map(PathBuf::from)
                .map(absolute)
                .transpose()?,
            group: group(args.group.as_ref().or(from_file.group.as_ref())),
            live: followed,
            report: Arc::new(Notify::new()),
            default_advertise_addr: text(
                &args.swarm_default_advertise_addr,
                &from_file.swarm_default_advertise_addr,
            ),
            orphan_tasks: orphans.unwrap_or(OrphanTasks::Keep).into(),
            allow_tls12: args.tls12.or(from_file.tls12).unwrap_or(false),
            danger_certificate_expiry: None,
            recover_log: args.recover_log.unwrap_or(false),
            danger_feature_level: underlay.danger_feature_level,
            danger_host: None,
        };
        daemon.user_api = access::user_api(text(&args.user_api, &from_file.user_api), &daemon)?;
        daemon.sockets = access::sockets(list(&args.sockets, &from_file.sockets), &daemon)?;
        Ok(Settings {
            daemon,
            log,
            is_only_checked: args.validate.unwrap_or(false),
            live,
            keys: file.keys,
        })
    }
}

fn list<'a, T>(flags: &'a [T], file: &'a Option<Vec<T>>) -> &'a [T] {
    match flags {
        [] => file.as_deref().unwrap_or_default(),
        flags => flags,
    }
}

/// As in dockerd, an empty name selects the daemon's own group.
pub(super) fn group(given: Option<&String>) -> Option<String> {
    given.map(|group| match group.as_str() {
        "" => rustix::process::getegid().as_raw().to_string(),
        group => group.to_owned(),
    })
}

fn log(args: &Args, file: &FileSettings) -> Log {
    let debug = args.debug.or(file.debug).unwrap_or(false);
    let level = match (debug, args.log_level.or(file.log_level)) {
        // As in dockerd, --debug overrides a quieter --log-level.
        (true, Some(Level::Trace)) => Level::Trace,
        (true, _) => Level::Debug,
        (false, Some(level)) => level,
        (false, None) => Level::Info,
    };
    let format = args.log_format.or(file.log_format).unwrap_or_default();
    Log { level, format }
}

/// Builds the settings that can be reloaded at runtime.
fn live(args: &Args, file: &FileSettings, level: Level) -> Result<LiveConfig, Failure> {
    let labels = list(&args.labels, &file.labels);
    check_labels(labels)?;
    let generic = list(&args.generic_resources, &file.node_generic_resources);
    let generic_resources = parse_generic_resources(generic).map_err(|error| {
        Failure::usage(error.to_string())
            .hint("use a single KIND=NUMBER, or one KIND=NAME for each name")
    })?;
    let timeout = args.shutdown_timeout.or(file.shutdown_timeout);
    let native = args.native_tasks.or(file.native_tasks);
    Ok(LiveConfig {
        metrics_addr: metrics_address(text(&args.metrics_addr, &file.metrics_addr))?,
        native_tasks: native.unwrap_or(NativeTasks::Any).into(),
        labels: labels.to_vec(),
        generic_resources,
        debug: matches!(level, Level::Debug | Level::Trace),
        shutdown_timeout: match timeout.map(u64::try_from) {
            None => SHUTDOWN_TIMEOUT,
            Some(Ok(seconds)) => Duration::from_secs(seconds).min(MAX_SHUTDOWN_TIMEOUT),
            Some(Err(_)) => MAX_SHUTDOWN_TIMEOUT,
        },
        // systemd sets `CREDENTIALS_DIRECTORY` for this process.
        unlock: unlock::settings(args, file, std::env::var_os("CREDENTIALS_DIRECTORY"))?,
        programs: Programs::new(
            &file.secret_commands.clone().unwrap_or_default(),
            text(&None, &file.secret_command_user).as_deref(),
        )
        .map_err(|error| Failure::usage(error.to_string()))?,
        registries: Registries::from_settings(
            list(&args.insecure_registries, &file.insecure_registries),
            list(&args.registry_mirrors, &file.registry_mirrors),
        )
        .map_err(|error| {
            Failure::usage(error.to_string()).hint(
                "use https://HOST[:PORT] or http://HOST[:PORT] for a mirror, and HOST[:PORT] or a \
                 network for an insecure registry",
            )
        })?,
    })
}

/// Rejects options that are set both as a flag and in the file, as dockerd does.
fn reject_duplicate_options(
    args: &Args,
    hosts: &[String],
    file: &ConfigFile,
) -> Result<(), Failure> {
    let both: Vec<String> = args
        .given(hosts)
        .into_iter()
        .filter_map(|(key, flag)| {
            let value = file.keys.get(key)?;
            Some(format!("{key}: (from flag: {flag}, from file: {value})"))
        })
        .collect();
    if both.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "the following directives are specified both as a flag and in the configuration file: {}",
        both.join(", ")
    ))
    .hint("remove each of these options from either the command line or the file"))
}

struct Sockets {
    hosts: Vec<PathBuf>,
    tcp: Vec<String>,
    /// True for `fd://`, which selects the sockets passed by systemd.
    activated: bool,
}

/// Sorts the hosts into paths, TCP addresses, and systemd sockets, and removes duplicates.
fn sockets(hosts: &[String]) -> Result<Sockets, Failure> {
    let mut all = Sockets {
        hosts: Vec::new(),
        tcp: Vec::new(),
        activated: false,
    };
    if hosts.is_empty() {
        all.hosts.push(PathBuf::from(DEFAULT_SOCKET));
    }
    for host in hosts {
        if host.trim() == "fd://" {
            all.activated = true;
            continue;
        }
        match Socket::parse(host, "-H")? {
            Socket::Unix(path) if !all.hosts.contains(&path) => all.hosts.push(path),
            Socket::Tcp(address) if !all.tcp.contains(&address.to_string()) => {
                all.tcp.push(address.to_string());
            }
            _ => {}
        }
    }
    Ok(all)
}

struct Tls {
    /// `--tls`, which accepts any client unless `verify` is set.
    any_client: bool,
    verify: bool,
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
}

impl Tls {
    /// Requires all TLS settings if there are TCP addresses, and rejects them if there are none.
    fn for_addresses(
        self,
        addresses: Vec<String>,
    ) -> Result<Option<(Vec<String>, TlsFiles)>, Failure> {
        if self.any_client && !self.verify {
            return Err(Failure::usage(
                "--tls without --tlsverify would give any client root access to the cluster",
            )
            .hint("use --tlsverify to accept only clients that have a certificate"));
        }
        let flags = [
            ("--tlsverify", self.verify),
            ("--tlscacert", self.ca.is_some()),
            ("--tlscert", self.cert.is_some()),
            ("--tlskey", self.key.is_some()),
        ];
        let named = |wanted: bool| {
            let named = flags.into_iter().filter(|(_, given)| *given == wanted);
            named.map(|(flag, _)| flag).collect::<Vec<_>>().join(", ")
        };
        if addresses.is_empty() {
            return match named(true) {
                given if given.is_empty() => Ok(None),
                given => Err(Failure::usage(format!(
                    "cannot use {given} without a tcp:// address"
                ))
                .hint(
                    "add -H tcp://HOST:2376, or remove the TLS options; nodes don't need them to \
                     connect to each other",
                )),
            };
        }
        match (self.verify, self.ca, self.cert, self.key) {
            (true, Some(ca), Some(cert), Some(key)) => {
                let files = TlsFiles {
                    expiration: std::sync::Arc::default(),
                    ca: absolute(PathBuf::from(ca))?,
                    cert: absolute(PathBuf::from(cert))?,
                    key: absolute(PathBuf::from(key))?,
                };
                Ok(Some((addresses, files)))
            }
            _ => Err(Failure::usage(format!(
                "serving the API over TCP requires mutual TLS; missing {}",
                named(false)
            ))
            .hint(
                "set --tlsverify, --tlscacert, --tlscert, and --tlskey, or use a Unix socket and \
                 forward it with `ssh -L LOCAL.sock:/run/waxseal/waxseal.sock HOST`",
            )),
        }
    }
}

fn metrics_address(given: Option<String>) -> Result<Option<MetricsAddress>, Failure> {
    let address = given.map(|given| given.parse()).transpose();
    address.map_err(|error: InvalidMetricsAddress| {
        Failure::usage(error.to_string()).hint("use HOST:PORT, such as 127.0.0.1:9323")
    })
}

fn check_labels(labels: &[String]) -> Result<(), Failure> {
    match labels
        .iter()
        .find(|label| label.split_once('=').is_none_or(|(key, _)| key.is_empty()))
    {
        None => Ok(()),
        Some(label) => Err(Failure::usage(format!("bad attribute format: {label}"))
            .hint("labels must have the form KEY=VALUE")),
    }
}

fn absolute(path: PathBuf) -> Result<PathBuf, Failure> {
    std::path::absolute(&path)
        .map_err(|error| Failure::usage(format!("{} is not a valid path: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::NativePolicy;

    use super::*;

    fn from_flags(args: Args, hosts: Vec<String>) -> Result<Settings, Failure> {
        Settings::from_flags(&args, &hosts, Underlay::default())
    }

    fn file(text: &str) -> (tempfile::TempDir, Option<String>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("daemon.json");
        std::fs::write(&path, text).unwrap();
        (dir, Some(path.display().to_string()))
    }

    #[test]
    fn a_setting_in_both_places_is_refused_and_all_of_them_are_named() {
        let (_dir, config_file) = file(r#"{"group": "a", "hosts": ["unix:///x"], "debug": false}"#);
        let args = Args {
            config_file,
            group: Some("b".into()),
            ..Args::default()
        };
        let failure = from_flags(args, vec!["unix:///y".into()]).unwrap_err();
        assert!(
            failure
                .message
                .contains("group: (from flag: b, from file: \"a\")"),
            "{}",
            failure.message
        );
        assert!(failure.message.contains("hosts: "), "{}", failure.message);
        assert!(!failure.message.contains("debug"), "{}", failure.message);
    }

    #[test]
    fn a_tcp_socket_without_tls_is_refused_from_the_file_too() {
        let (_dir, config_file) = file(r#"{"hosts": ["tcp://0.0.0.0:2375"]}"#);
        let args = Args {
            config_file,
            ..Args::default()
        };
        let failure = from_flags(args, Vec::new()).unwrap_err();
        assert!(
            failure.message.contains("mutual TLS"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn debug_overrides_a_quieter_log_level() {
        let args = Args {
            debug: Some(true),
            log_level: Some(Level::Warn),
            ..Args::default()
        };
        assert_eq!(log(&args, &FileSettings::default()).level, Level::Debug);
    }

    #[test]
    fn the_file_completes_the_flags() {
        let (_dir, config_file) = file(
            r#"{"native-tasks": "nonroot", "shutdown-timeout": 3, "labels": ["a=b"], "debug": true}"#,
        );
        let args = Args {
            config_file,
            data_root: Some("/d".into()),
            ..Args::default()
        };
        let settings = from_flags(args, vec!["unix:///a".into(), "unix:///a".into()]).unwrap();
        assert_eq!(settings.live.borrow().native_tasks, NativePolicy::NonRoot);
        let live = settings.live.borrow();
        assert_eq!(live.shutdown_timeout, Duration::from_secs(3));
        assert_eq!(settings.daemon.hosts, [PathBuf::from("/a")]);
        assert_eq!(live.labels, ["a=b"]);
        assert_eq!(settings.log.level, Level::Debug);
        assert!(live.debug);
    }

    #[test]
    fn empty_texts_and_negative_limits_are_as_in_dockerd() {
        let args = Args {
            config_file: Some(String::new()),
            pidfile: Some(String::new()),
            group: Some(String::new()),
            shutdown_timeout: Some(-1),
            ..Args::default()
        };
        let settings = from_flags(args, vec![String::new()]).unwrap();
        let own = rustix::process::getegid().as_raw().to_string();
        assert_eq!(settings.daemon.pidfile, None);
        assert_eq!(settings.daemon.group, Some(own));
        assert_eq!(settings.daemon.hosts, [PathBuf::from(DEFAULT_SOCKET)]);
        assert_eq!(
            settings.live.borrow().shutdown_timeout,
            MAX_SHUTDOWN_TIMEOUT
        );
    }

    #[test]
    fn registries_are_checked_from_flags_and_from_the_file() {
        let from_file = |text: &str| {
            let (_dir, config_file) = file(text);
            from_flags(
                Args {
                    config_file,
                    ..Args::default()
                },
                Vec::new(),
            )
        };
        let flags = Args {
            registry_mirrors: vec!["127.0.0.1:5000".into()],
            ..Args::default()
        };
        for refused in [
            from_flags(flags, Vec::new()),
            from_file(r#"{"registry-mirrors": ["127.0.0.1:5000"]}"#),
            from_file(r#"{"insecure-registries": ["a/b"]}"#),
        ] {
            let failure = refused.unwrap_err();
            assert!(
                failure.message.contains("invalid mirror: ") || failure.message.contains("a/b")
            );
        }
        let settings = from_file(r#"{"insecure-registries": ["http://10.88.0.1:5000"]}"#).unwrap();
        let live = settings.live.borrow();
        assert_eq!(live.registries.insecure, ["10.88.0.1:5000"]);
    }

    #[test]
    fn secret_commands_are_checked_and_a_reload_reaches_a_running_manager() {
        let live = |text: &str| {
            let (_dir, config_file) = file(text);
            let args = Args {
                config_file,
                ..Args::default()
            };
            from_flags(args, Vec::new()).map(|settings| settings.live.borrow().clone())
        };
        for (text, problem) in [
            (r#"{"secret-commands": {"aws": "aws"}}"#, "absolute path"),
            (r#"{"secret-commands": ["/bin/aws"]}"#, "expected a map"),
            (r#"{"secret-command-user": "root"}"#, "unprivileged user"),
        ] {
            let message = live(text).unwrap_err().message;
            assert!(message.contains(problem), "{message}");
        }
        let mut current = live("{}").unwrap();
        let in_manager = current.programs.clone();
        for name in ["aws", "sops"] {
            let text = format!(r#"{{"secret-commands": {{"{name}": "/bin/fetch"}}}}"#);
            current.reload(live(&text).unwrap());
            assert_eq!(in_manager.names().collect::<Vec<_>>(), [name]);
        }
    }

    #[test]
    fn a_label_without_a_key_is_refused() {
        assert!(check_labels(&["x".into()]).is_err());
        assert!(check_labels(&["=b".into()]).is_err());
        assert!(check_labels(&["a=".into()]).is_ok());
    }
}

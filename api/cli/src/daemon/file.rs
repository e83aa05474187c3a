//! The JSON configuration file, which uses dockerd's key names.

use std::{
    collections::BTreeMap,
    fs::{File, Metadata, OpenOptions},
    io::{self, Read},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::Path,
};

use serde::Deserialize;
use serde_json::{Map, Value};
use waxseal_autolock::unlock::saved_keys::saved_text;

use super::{
    access::SocketSetting,
    args::{NativeTasks, OrphanTasks},
    log::{Level, LogFormat},
};
use crate::failure::Failure;

/// Default path. The file doesn't have to exist.
pub(super) const DEFAULT: &str = "/etc/waxseal/daemon.json";
const MAX_BYTES: u64 = 1 << 20;

/// Settings in the file. Missing ones come from flags or defaults.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct FileSettings {
    pub(super) hosts: Option<Vec<String>>,
    pub(super) data_root: Option<String>,
    pub(super) exec_root: Option<String>,
    pub(super) pidfile: Option<String>,
    pub(super) group: Option<String>,
    pub(super) engine: Option<String>,
    pub(super) labels: Option<Vec<String>>,
    pub(super) node_generic_resources: Option<Vec<String>>,
    pub(super) debug: Option<bool>,
    pub(super) log_level: Option<Level>,
    pub(super) log_format: Option<LogFormat>,
    pub(super) swarm_default_advertise_addr: Option<String>,
    pub(super) shutdown_timeout: Option<i64>,
    pub(super) native_tasks: Option<NativeTasks>,
    pub(super) orphan_tasks: Option<OrphanTasks>,
    pub(super) insecure_registries: Option<Vec<String>>,
    pub(super) registry_mirrors: Option<Vec<String>>,
    pub(super) metrics_addr: Option<String>,
    pub(super) unlock_key_file: Option<String>,
    pub(super) unlock_key_command: Option<String>,
    pub(super) unlock_key_save_command: Option<String>,
    pub(super) tls12: Option<bool>,
    pub(super) tls: Option<bool>,
    pub(super) tlsverify: Option<bool>,
    pub(super) tlscacert: Option<String>,
    pub(super) tlscert: Option<String>,
    pub(super) tlskey: Option<String>,
    pub(super) user_api: Option<String>,
    pub(super) sockets: Option<Vec<SocketSetting>>,
    pub(super) secret_commands: Option<BTreeMap<String, String>>,
    pub(super) secret_command_user: Option<String>,
}

/// All valid keys, used to detect and report unknown ones.
pub const KEYS: [&str; 31] = [
    "hosts",
    "data-root",
    "exec-root",
    "pidfile",
    "group",
    "engine",
    "labels",
    "node-generic-resources",
    "debug",
    "log-level",
    "log-format",
    "swarm-default-advertise-addr",
    "shutdown-timeout",
    "native-tasks",
    "orphan-tasks",
    "insecure-registries",
    "registry-mirrors",
    "metrics-addr",
    "unlock-key-file",
    "unlock-key-command",
    "unlock-key-save-command",
    "tls12",
    "tls",
    "tlsverify",
    "tlscacert",
    "tlscert",
    "tlskey",
    "user-api",
    "sockets",
    "secret-commands",
    "secret-command-user",
];

/// A configuration file's parsed settings and raw keys.
#[derive(Debug, Default)]
pub(super) struct ConfigFile {
    pub(super) settings: FileSettings,
    pub(super) keys: Map<String, Value>,
}

/// Returns the value from the flag or the file. As in dockerd, an empty value means unset.
pub(super) fn text(flag: &Option<String>, file: &Option<String>) -> Option<String> {
    let given = flag.as_ref().or(file.as_ref());
    given.filter(|text| !text.is_empty()).cloned()
}

/// Reads the file. `None` selects the optional default file, and an empty path selects no file.
pub(super) fn read(path: Option<&str>) -> Result<ConfigFile, Failure> {
    if path == Some("") {
        return Ok(ConfigFile::default());
    }
    let named = Path::new(path.unwrap_or(DEFAULT));
    let refused = |why: &dyn std::fmt::Display| {
        Failure::usage(format!(
            "cannot use the configuration file {}: {why}",
            named.display()
        ))
    };
    let file = match open(named) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.is_none() => {
            return Ok(ConfigFile::default());
        }
        Err(error) => return Err(refused(&error).hint("specify another file with --config-file")),
        Ok(file) => file,
    };
    let metadata = file.metadata().map_err(|error| refused(&error))?;
    if !metadata.is_file() && !is_null(&metadata) {
        return Err(
            refused(&"it is not a regular file").hint("specify another file with --config-file")
        );
    }
    let mut text = Vec::new();
    let read = file.take(MAX_BYTES + 1).read_to_end(&mut text);
    read.map_err(|error| refused(&error))?;
    if text.len() as u64 > MAX_BYTES {
        return Err(
            refused(&format_args!("it is larger than {MAX_BYTES} bytes"))
                .hint("make sure that this is the right file"),
        );
    }
    parse(&text).map_err(|why| {
        refused(&why).hint(format!(
            "the file must contain a JSON object; valid keys are {}",
            KEYS.join(", ")
        ))
    })
}

/// Opens a file without blocking, because opening a pipe would wait for a writer.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
}

/// Returns true for `/dev/null`, which means no configuration.
fn is_null(metadata: &Metadata) -> bool {
    metadata.rdev() == libc::makedev(1, 3)
}

/// Parses the file's contents. The error lists all unknown keys.
pub(super) fn parse(bytes: &[u8]) -> Result<ConfigFile, String> {
    let text = saved_text(bytes).ok_or("it is not valid UTF-8 or UTF-16")?;
    if text.trim_ascii().is_empty() {
        return Ok(ConfigFile::default());
    }
    let keys: Map<String, Value> =
        serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let unknown: Vec<&str> = keys
        .keys()
        .map(String::as_str)
        .filter(|key| !KEYS.contains(key))
        .collect();
    if !unknown.is_empty() {
        return Err(format!(
            "the following directives don't match any configuration option: {}",
            unknown.join(", ")
        ));
    }
    // Parse each key separately so that an error can name the key.
    for (key, value) in &keys {
        let mut alone = Map::new();
        alone.insert(key.clone(), value.clone());
        serde_json::from_value::<FileSettings>(Value::Object(alone))
            .map_err(|error| format!("{key}: {error}"))?;
    }
    let settings =
        serde_json::from_value(Value::Object(keys.clone())).map_err(|error| error.to_string())?;
    Ok(ConfigFile { settings, keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_unknown_keys_are_named() {
        let fault = parse(br#"{"debug": true, "storage-driver": "x", "bip": "y"}"#).unwrap_err();
        assert!(fault.contains("bip, storage-driver"), "{fault}");
        let fault = parse(br#"{"shutdown-timeout": "soon"}"#).unwrap_err();
        assert!(fault.starts_with("shutdown-timeout: "), "{fault}");
        assert!(parse(b"[]").is_err());
        assert!(parse(b"{\"debug\":true").is_err());
    }

    #[test]
    fn exactly_the_listed_keys_are_read() {
        for key in KEYS {
            let mut object = Map::new();
            object.insert(key.to_owned(), Value::Null);
            assert!(
                parse(&serde_json::to_vec(&object).unwrap()).is_ok(),
                "{key}"
            );
            let wrong = serde_json::json!({ key: {"x": 1} });
            assert!(
                parse(&serde_json::to_vec(&wrong).unwrap()).is_err(),
                "{key}"
            );
        }
    }

    #[test]
    fn files_of_windows_editors_are_read() {
        let text = "{\r\n  \"debug\": true\r\n}\r\n";
        let marked = format!("\u{feff}{text}");
        let units = marked.encode_utf16();
        let little: Vec<u8> = units.clone().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units.flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(parse(bytes).unwrap().settings.debug, Some(true));
        }
        assert!(parse(&little[..little.len() - 1]).is_err());
        assert!(parse(b"{\"group\": \"\xff\"}").is_err());
    }

    #[test]
    fn only_regular_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        let mode = rustix::fs::Mode::from_raw_mode(0o600);
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, mode, 0).unwrap();
        for path in [
            pipe.to_str().unwrap(),
            dir.path().to_str().unwrap(),
            "/dev/zero",
        ] {
            let message = read(Some(path)).unwrap_err().message;
            assert!(message.ends_with("it is not a regular file"), "{message}");
        }
        assert!(read(Some("/dev/null")).unwrap().keys.is_empty());
    }

    #[test]
    fn an_empty_file_has_no_settings() {
        for text in [&b" \n"[..], b"", b"\xef\xbb\xbf\r\n"] {
            assert!(parse(text).unwrap().keys.is_empty());
        }
    }
}

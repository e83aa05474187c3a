//! The description that a node sends to managers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, thread,
};

use tokio::sync::watch;
use waxseal_ca::LiveTls;
use waxseal_cluster::{
    FEATURE_LEVEL, feature_level_plugin, memory_limit_plugin,
    objects::{
        EngineDescription, GenericResource, HostRoutes, NativePolicy, NodeDescription, NodeTlsInfo,
        Platform, PluginDescription, Resources, generic_resources,
    },
    plan::{
        LABEL_NATIVE_TASKS, LABEL_VERSION, PLUGIN_ENGINE, PLUGIN_ENGINE_LOST,
        PLUGIN_ENGINE_OFFLINE, PLUGIN_HOST, PLUGIN_IDENTITY, PLUGIN_LIMITS, PLUGIN_NO_OVERLAY,
        PLUGIN_ROOTLESS, PLUGIN_TYPE, PLUGIN_VARIABLES, PLUGIN_VERSIONS,
    },
    sources::PLUGIN_SOURCE_PREFIX,
};
use waxseal_engine::HAS_LAUNCHER;

/// Plugins that a scheduler requires before placing a task: the predefined networks, and the log
/// drivers that a native task's built-in log replaces.
const STOCK_PLUGINS: &[(&str, &str)] = &[
    ("Log", "json-file"),
    ("Log", "local"),
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "null"),
];

/// The operator's settings for this node, which can change while the daemon is running.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeSettings {
    /// The daemon's `--label` values.
    pub labels: BTreeMap<String, String>,
    /// The daemon's `--node-generic-resource` values.
    pub generic_resources: Vec<GenericResource>,
    /// Names of the secret sources that the daemon's `secret-commands` has a program for.
    pub source_programs: Vec<String>,
    /// The daemon's `--native-tasks` value.
    pub native_tasks: NativePolicy,
}

/// Information about this host and daemon.
#[derive(Clone, Debug)]
pub struct HostFacts {
    /// A name to report instead of the hostname, for tests that run several nodes in one process.
    pub danger_hostname: Option<String>,
    /// The version that the daemon reports.
    pub engine_version: String,
    /// The operator's settings. Changes are sent to the managers.
    pub declared: watch::Receiver<NodeSettings>,
    /// Whether CPU, memory, and PID limits are enforced for native tasks.
    pub limits: bool,
    /// Whether the daemon runs as root, which is required to update files in running tasks.
    pub is_root: bool,
    /// Whether the daemon can deliver identities to tasks.
    pub identities: bool,
    /// The feature level that this binary supports as a manager.
    pub feature_level: u32,
    /// CPU capacity, in billionths of a CPU.
    pub nano_cpus: i64,
    /// The host's memory, in bytes.
    pub memory_bytes: i64,
    /// The memory that the daemon may use, in bytes, if that is less than the host has.
    pub memory_limit: Option<u64>,
    /// The architecture as reported by the kernel, such as `x86_64`.
    pub architecture: String,
    /// Reads the host's current routes, which may block. Returns `None` if they are unknown.
    pub routes: fn() -> Option<HostRoutes>,
}

impl HostFacts {
    /// Collects the information for this host.
    pub fn read(
        engine_version: impl Into<String>,
        declared: watch::Receiver<NodeSettings>,
        limits: bool,
    ) -> HostFacts {
        let system = rustix::system::uname();
        let processors = thread::available_parallelism().map_or(1, |count| count.get());
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory_bytes = total_memory(&meminfo).unwrap_or(0);
        HostFacts {
            danger_hostname: None,
            engine_version: engine_version.into(),
            declared,
            limits,
            is_root: rustix::process::geteuid().is_root(),
            identities: false,
            feature_level: FEATURE_LEVEL,
            nano_cpus: i64::try_from(processors)
                .unwrap_or(i64::MAX)
                .saturating_mul(1_000_000_000),
            memory_bytes,
            memory_limit: waxseal_native::memory_limit()
                .filter(|limit| *limit < memory_bytes.unsigned_abs()),
            architecture: system.machine().to_string_lossy().into_owned(),
            routes: || None,
        }
    }

    /// Returns the current hostname, which can change while the daemon runs.
    pub fn hostname(&self) -> String {
        self.danger_hostname.clone().unwrap_or_else(|| {
            let system = rustix::system::uname();
            system.nodename().to_string_lossy().into_owned()
        })
    }

    /// Builds the node description. It includes the current issuer and trust bundle, plus the
    /// labels, resources, plugins, and version of this host's Docker Engine. `is_engine_lost` is
    /// `None` if this node has no gate.
    pub(crate) fn describe(
        &self,
        tls: &LiveTls,
        engine: Option<&NodeDescription>,
        is_engine_lost: Option<bool>,
    ) -> NodeDescription {
        let declared = self.declared.borrow().clone();
        let dockerd = engine.and_then(|description| description.engine.as_ref());
        let mut labels = dockerd.map_or_else(BTreeMap::new, |dockerd| dockerd.labels.clone());
        let of_engine = engine.map_or(&[][..], |engine| &engine.resources().generic);
        labels.extend(declared.labels);
        labels.insert(
            LABEL_NATIVE_TASKS.to_owned(),
            declared.native_tasks.to_string(),
        );
        labels.insert(LABEL_VERSION.to_owned(), self.engine_version.clone());
        NodeDescription {
            hostname: self.hostname(),
            platform: Some(Platform {
                architecture: self.architecture.clone(),
                os: "linux".to_owned(),
            }),
            resources: Some(Resources {
                nano_cpus: self.nano_cpus,
                memory_bytes: self.memory_bytes,
                generic: generic_resources::merge(declared.generic_resources, of_engine),
            }),
            engine: Some(EngineDescription {
                engine_version: dockerd
                    .map_or(&self.engine_version, |dockerd| &dockerd.engine_version)
                    .clone(),
                labels,
                plugins: self.plugins(dockerd, is_engine_lost, &declared.source_programs),
            }),
            tls_info: tls.credentials().map(|credentials| NodeTlsInfo {
                trust_root: tls.trust().pem().to_vec(),
                cert_issuer_subject: credentials.issuer().subject_der.clone(),
                cert_issuer_public_key: credentials.issuer().public_key_der.clone(),
            }),
            fips: false,
        }
    }

    /// Returns the plugins sorted by type and name, as Docker Engine sends them.
    fn plugins(
        &self,
        dockerd: Option<&EngineDescription>,
        is_engine_lost: Option<bool>,
        source_programs: &[String],
    ) -> Vec<PluginDescription> {
        let sources = source_programs
            .iter()
            .map(|name| format!("{PLUGIN_SOURCE_PREFIX}{name}"));
        let sources: Vec<String> = sources.collect();
        let limits = self.limits.then_some((PLUGIN_TYPE, PLUGIN_LIMITS));
        let user = if self.is_root {
            PLUGIN_VERSIONS
        } else {
            PLUGIN_ROOTLESS
        };
        let identities = self.identities.then_some((PLUGIN_TYPE, PLUGIN_IDENTITY));
        let level = feature_level_plugin(self.feature_level);
        let memory = self.memory_limit.map(memory_limit_plugin);
        let engine = match dockerd {
            Some(_) => Some((PLUGIN_TYPE, PLUGIN_ENGINE)),
            None => is_engine_lost.map(|_| (PLUGIN_TYPE, PLUGIN_ENGINE_OFFLINE)),
        };
        let lost = (is_engine_lost == Some(true)).then_some((PLUGIN_TYPE, PLUGIN_ENGINE_LOST));
        let of_dockerd = dockerd.iter().flat_map(|dockerd| &dockerd.plugins);
        let of_dockerd = of_dockerd.map(|plugin| (plugin.r#type.as_str(), plugin.name.as_str()));
        let mut all: BTreeSet<(&str, &str)> = STOCK_PLUGINS
            .iter()
            .copied()
            .chain([(PLUGIN_TYPE, PLUGIN_HOST), (PLUGIN_TYPE, level.as_str())])
            .chain(limits)
            .chain(memory.as_deref().map(|name| (PLUGIN_TYPE, name)))
            .chain([(PLUGIN_TYPE, user)])
            .chain(identities)
            .chain(HAS_LAUNCHER.then_some((PLUGIN_TYPE, PLUGIN_VARIABLES)))
            .chain(sources.iter().map(|name| (PLUGIN_TYPE, name.as_str())))
            .chain(engine)
            .chain(lost)
            .chain(of_dockerd)
            .collect();
        if all.contains(&(PLUGIN_TYPE, PLUGIN_NO_OVERLAY)) {
            // Docker's managers check only for the driver.
            all.remove(&("Network", "overlay"));
        }
        all.into_iter()
            .map(|(r#type, name)| PluginDescription {
                r#type: r#type.to_owned(),
                name: name.to_owned(),
            })
            .collect()
    }
}

/// Parses `MemTotal` from /proc/meminfo and returns it in bytes.
fn total_memory(meminfo: &str) -> Option<i64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: i64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::generic_resources::discrete;

    use super::*;

    fn test_tls() -> std::sync::Arc<LiveTls> {
        let clock = std::sync::Arc::new(waxseal_ca::SystemClock);
        let root = waxseal_ca::RootAuthority::generate_permanent().unwrap();
        LiveTls::new(std::sync::Arc::new(root.trust().clone()), None, clock)
    }

    #[test]
    fn memory_is_read_from_meminfo() {
        assert_eq!(total_memory(""), None);
        assert_eq!(total_memory("MemTotal: many kB\n"), None);
        assert_eq!(total_memory(&format!("MemTotal: {} kB\n", i64::MAX)), None);
        let text = "MemTotal:        8039256 kB\nMemFree:          120 kB\n";
        assert_eq!(total_memory(text), Some(8_039_256 * 1024));
    }

    #[test]
    fn plugins_include_those_that_a_stock_scheduler_requires() {
        let (_, declared) = watch::channel(NodeSettings::default());
        let mut facts = HostFacts::read("0", declared, true);
        facts.is_root = true;
        facts.memory_limit = None;
        let names = |facts: &HostFacts| {
            facts
                .plugins(None, None, &[])
                .iter()
                .map(|plugin| format!("{}/{}", plugin.r#type, plugin.name))
                .collect::<Vec<_>>()
        };
        let stock = [
            "Log/json-file",
            "Log/local",
            "Network/bridge",
            "Network/host",
            "Network/null",
        ];
        assert_eq!(names(&facts)[..5], stock);
        let level = format!("Waxseal/{}", feature_level_plugin(FEATURE_LEVEL));
        let mut own = vec!["Waxseal/contents", "Waxseal/host", &level, "Waxseal/limits"];
        own.extend(HAS_LAUNCHER.then_some("Waxseal/variables"));
        assert_eq!(names(&facts)[5..], own);
        facts.limits = false;
        own.retain(|name| *name != "Waxseal/limits");
        assert_eq!(names(&facts)[5..], own);
        facts.memory_limit = Some(4096);
        assert!(names(&facts).contains(&"Waxseal/memory-4096".to_owned()));
    }

    #[test]
    fn a_node_reports_the_tasks_that_it_cannot_run() {
        let (_, declared) = watch::channel(NodeSettings::default());
        let mut facts = HostFacts::read("0", declared, true);
        facts.is_root = false;
        let has = |engine, has_gate, name: &str| {
            let plugins = facts.plugins(engine, bool::then_some(has_gate, false), &[]);
            plugins.iter().any(|plugin| plugin.name == name)
        };
        assert!(has(None, false, PLUGIN_ROOTLESS));
        assert!(has(None, true, PLUGIN_ENGINE_OFFLINE) && !has(None, false, PLUGIN_ENGINE_OFFLINE));
        let plugins = [("Network", "overlay"), (PLUGIN_TYPE, PLUGIN_NO_OVERLAY)];
        let degraded = EngineDescription {
            plugins: plugins
                .map(|(kind, name)| PluginDescription {
                    r#type: kind.to_owned(),
                    name: name.to_owned(),
                })
                .into(),
            ..EngineDescription::default()
        };
        assert!(has(Some(&degraded), true, PLUGIN_ENGINE));
        assert!(!has(Some(&degraded), true, "overlay"));
    }

    #[test]
    fn an_engine_adds_what_it_has_and_nothing_counts_twice() {
        let (_, declared) = watch::channel(NodeSettings {
            labels: [("rack".to_owned(), "7".to_owned())].into(),
            generic_resources: vec![discrete("gpu", 1)],
            source_programs: vec!["aws".to_owned()],
            native_tasks: NativePolicy::Any,
        });
        let facts = HostFacts::read("0", declared, true);
        let dockerd = NodeDescription {
            hostname: "other".to_owned(),
            resources: Some(Resources {
                nano_cpus: 1,
                memory_bytes: 1,
                generic: vec![discrete("gpu", 1), discrete("ssd", 2)],
            }),
            engine: Some(EngineDescription {
                engine_version: "20.10.24".to_owned(),
                labels: [("rack", "8"), ("disk", "fast")]
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                plugins: vec![PluginDescription {
                    r#type: "Network".to_owned(),
                    name: "overlay".to_owned(),
                }],
            }),
            ..NodeDescription::default()
        };
        let tls = test_tls();
        let merged = facts.describe(&tls, Some(&dockerd), Some(false));
        assert_eq!(merged.hostname, facts.hostname());
        let resources = merged.resources.unwrap();
        assert_eq!(resources.nano_cpus, facts.nano_cpus);
        assert_eq!(resources.generic, [discrete("gpu", 1), discrete("ssd", 2)]);
        let engine = merged.engine.unwrap();
        assert_eq!(engine.engine_version, "20.10.24");
        assert_eq!(
            (&*engine.labels["rack"], &*engine.labels["disk"]),
            ("7", "fast")
        );
        let has = |name: &str| engine.plugins.iter().any(|plugin| plugin.name == name);
        assert!(has("overlay") && has(PLUGIN_ENGINE) && has(PLUGIN_HOST));
        assert!(has("source-aws"));
    }
}

//! Builds Waxseal's state from a stock swarm, one object at a time, as if from a snapshot.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;
use time::OffsetDateTime;
use waxseal_cluster::{
    PayloadCipher, Restorer, SNAPSHOT_FORMAT, State, config_name,
    objects::{Cluster, Config, Meta, Network, Node, Secret, Service, StateSnapshot, Task},
    secret_name, shell_word, timestamp, version_of,
};

use super::{
    Counts, Imported, Severity, cluster,
    findings::Findings,
    networks::{self, Networks},
    nodes, review, services, tasks,
    wire::{self, ClusterExtras, ServiceExtras, Volume},
};
use crate::stock::{Kind, StockState};

/// Highest object version that is accepted, which leaves space for the counter to grow.
const MAX_VERSION: u64 = u64::MAX / 2;

/// Stock-only fields that are converted or reported separately, or that repeat another field.
const CONVERTED: [(Kind, &[u32]); 10] = [
    (Kind::Cluster, &[5]),
    (Kind::Cluster, &[6]),
    (Kind::Cluster, &[8]),
    (Kind::Cluster, &[9]),
    (Kind::Cluster, &[10]),
    (Kind::Node, &[7]),
    (Kind::Service, &[3, 7]),
    (Kind::Service, &[6, 7]),
    (Kind::Service, &[3, 2, 10]),
    (Kind::Task, &[3, 10]),
];

/// Names for the start of a field's path, most specific first.
const FIELD_NAMES: [(Kind, &[u32], &str); 10] = [
    (Kind::Cluster, &[3, 2], "Spec.AcceptancePolicy"),
    (Kind::Node, &[4, 7], "Description.CSIInfo"),
    (Kind::Node, &[4], "Description"),
    (Kind::Service, &[3, 2, 1], "Spec.TaskTemplate.ContainerSpec"),
    (Kind::Service, &[3, 2], "Spec.TaskTemplate"),
    (Kind::Service, &[3], "Spec"),
    (Kind::Service, &[6], "PreviousSpec"),
    (Kind::Task, &[3, 1], "Spec.ContainerSpec"),
    (Kind::Task, &[3], "Spec"),
    (Kind::Task, &[17], "Volumes"),
];

/// Converts a stock swarm. Every object or field that Waxseal can't represent is a finding.
pub fn import(stock: StockState, cipher: Arc<dyn PayloadCipher>, now: OffsetDateTime) -> Imported {
    let count = |kind| stock.store.objects(kind).count();
    let counts = Counts {
        nodes: count(Kind::Node),
        services: count(Kind::Service),
        tasks: count(Kind::Task),
        networks: 0,
        secrets: count(Kind::Secret),
        configs: count(Kind::Config),
    };
    let mut importer = Importer {
        version: stock.log.last_index,
        stock,
        now,
        counts,
        restorer: Restorer::new(cipher),
        networks: Networks::default(),
        findings: Findings::default(),
    };
    let converted = importer.convert();
    let Importer {
        restorer,
        mut findings,
        counts,
        ..
    } = importer;
    let state = converted.and_then(|()| restorer.finish().map_err(|refusal| refusal.to_string()));
    let state: Option<State> = state
        .inspect_err(|cause| {
            let problem = format!("the swarm's state is inconsistent: {cause}");
            let fix = "use the state of another manager, or restore the swarm from a backup";
            findings.block("damaged-state", "", &problem, fix);
        })
        .ok();
    if let Some(state) = &state {
        review::review(state, now, &mut findings);
    }
    Imported {
        state: state.filter(|_| !findings.is_blocked()),
        findings: findings.into_list(),
        counts,
    }
}

struct Importer {
    stock: StockState,
    now: OffsetDateTime,
    counts: Counts,
    /// The highest Raft index or object version so far.
    version: u64,
    restorer: Restorer,
    networks: Networks,
    findings: Findings,
}

/// An error describes damage that prevents reading the remaining objects.
type Step<T = ()> = Result<T, String>;

impl Importer {
    fn convert(&mut self) -> Step {
        for note in &self.stock.notes {
            self.findings.notice("stock-state", "", note, "");
        }
        self.reject_unsupported_objects();
        for (id, bytes) in self.stock.store.take(Kind::Network) {
            let network: Network = decode(Kind::Network, &id, &bytes)?;
            let label = networks::label(&network);
            self.inspect(Kind::Network, &label, &bytes, &network, network.meta);
            self.networks.add(network, &mut self.findings);
        }
        self.counts.networks = self.networks.imported.len();
        self.convert_cluster_and_nodes()?;
        self.convert_secrets_and_configs()?;
        self.convert_services_and_tasks()?;
        if self.version > MAX_VERSION {
            return Err(format!("version {} is too high", self.version));
        }
        let (version, now) = (self.version, timestamp(self.now));
        let networks = std::mem::take(&mut self.networks);
        self.add(|piece| {
            piece.format = SNAPSHOT_FORMAT;
            piece.version = version;
            piece.last_time = Some(now);
            piece.network_cursors = Some(networks.cursors());
            piece.networks = networks.imported.into_values().collect();
        })
    }

    fn reject_unsupported_objects(&mut self) {
        for (id, bytes) in self.stock.store.objects(Kind::Volume) {
            let spec = Volume::decode(bytes).ok().and_then(|volume| volume.spec);
            let annotations = spec.and_then(|spec| spec.annotations);
            let name = annotations
                .as_ref()
                .map_or(id, |annotations| &annotations.name);
            let problem = "Waxseal doesn't support cluster volumes";
            let fix = format!(
                "move its data to another kind of volume, and then run `docker volume update \
                 --availability drain {0}` and `docker volume rm {0}`",
                shell_word(name)
            );
            let label = format!("volume {name}");
            self.findings.block("cluster-volume", &label, problem, &fix);
        }
        for (kind, word) in [(Kind::Extension, "extension"), (Kind::Resource, "resource")] {
            for (id, _) in self.stock.store.objects(kind) {
                let problem = "Waxseal doesn't support swarmkit extensions or their resources";
                let fix = "remove it with the tool that created it";
                let label = format!("{word} {id}");
                self.findings.block("extension", &label, problem, fix);
            }
        }
    }

    fn convert_cluster_and_nodes(&mut self) -> Step {
        let clusters: Vec<_> = self.stock.store.take(Kind::Cluster).collect();
        let [(id, bytes)] = clusters.as_slice() else {
            return Err(format!("it has {} cluster objects", clusters.len()));
        };
        let stock: Cluster = decode(Kind::Cluster, id, bytes)?;
        let extras: ClusterExtras = decode(Kind::Cluster, id, bytes)?;
        self.inspect(Kind::Cluster, "", bytes, &stock, stock.meta);
        let (cluster, authority) = cluster::import(stock, &extras, self.now, &mut self.findings);
        let mut has_own_node = false;
        for (id, bytes) in self.stock.store.take(Kind::Node) {
            let node: Node = decode(Kind::Node, &id, &bytes)?;
            self.inspect(Kind::Node, &nodes::label(&node), &bytes, &node, node.meta);
            let is_own = node.id == self.stock.own.node_id;
            has_own_node |= is_own;
            let own_chain = if is_own {
                &*self.stock.certificate
            } else {
                &[]
            };
            let node = nodes::import(node, own_chain, &cluster, &mut self.networks, self.now);
            let authority = authority.as_ref();
            nodes::check(&node, &self.stock, authority, self.now, &mut self.findings);
            self.add(|piece| {
                piece.certificates.extend(nodes::record(&node));
                piece.nodes.push(node);
            })?;
        }
        self.add(|piece| {
            piece.cluster = Some(cluster);
            piece.bans = cluster::bans(&extras);
        })?;
        if !has_own_node {
            let id = &self.stock.own.node_id;
            return Err(format!("it has no node for its own manager, {id}"));
        }
        Ok(())
    }

    fn convert_secrets_and_configs(&mut self) -> Step {
        for (id, bytes) in self.stock.store.take(Kind::Secret) {
            let mut secret: Secret = decode(Kind::Secret, &id, &bytes)?;
            let name = secret_name(&secret);
            let label = format!("secret {name}");
            self.inspect(Kind::Secret, &label, &bytes, &secret, secret.meta);
            if let Some(driver) = &secret.spec().driver {
                let problem = format!("Waxseal doesn't support secret driver {}", driver.name);
                let fix = format!(
                    "create an ordinary secret with the value, switch services to it with `docker \
                     service update --secret-rm {0} --secret-add`, and run `docker secret rm \
                     {0}`",
                    shell_word(name)
                );
                self.findings.block("secret-driver", &label, &problem, &fix);
            }
            secret.history = None;
            secret.origin = None;
            secret.created_by.clear();
            self.add(|piece| piece.secrets.push(secret))?;
        }
        for (id, bytes) in self.stock.store.take(Kind::Config) {
            let mut config: Config = decode(Kind::Config, &id, &bytes)?;
            let label = format!("config {}", config_name(&config));
            self.inspect(Kind::Config, &label, &bytes, &config, config.meta);
            config.history = None;
            config.created_by.clear();
            self.add(|piece| piece.configs.push(config))?;
        }
        Ok(())
    }

    fn convert_services_and_tasks(&mut self) -> Step {
        let mut by_id = BTreeMap::new();
        for (id, bytes) in self.stock.store.take(Kind::Service) {
            let service: Service = decode(Kind::Service, &id, &bytes)?;
            let extras: ServiceExtras = decode(Kind::Service, &id, &bytes)?;
            let label = services::label(&service);
            self.inspect(Kind::Service, &label, &bytes, &service, service.meta);
            let has_outside = extras.spec.iter().any(|extras| !extras.networks.is_empty());
            let service = services::import(service, extras, &self.networks);
            if has_outside && service.spec.iter().any(|spec| !spec.networks_beside_task) {
                let problem = "Spec.Networks is left out; Docker ignores it because the task \
                               template also lists networks";
                self.findings.notice("unknown-field", &label, problem, "");
            }
            services::check(&service, &self.networks, &mut self.findings);
            self.add(|piece| piece.services.push(service.clone()))?;
            by_id.insert(id, service);
        }
        for (id, bytes) in self.stock.store.take(Kind::Task) {
            let task: Task = decode(Kind::Task, &id, &bytes)?;
            let service = by_id.get(&task.service_id);
            let label = match service {
                Some(service) => format!("tasks of {}", services::label(service)),
                None => format!("task {id}"),
            };
            self.inspect(Kind::Task, &label, &bytes, &task, task.meta);
            let task = tasks::import(task, service, &mut self.networks);
            self.add(|piece| piece.tasks.push(task))?;
        }
        Ok(())
    }

    fn add(&mut self, fill: impl FnOnce(&mut StateSnapshot)) -> Step {
        let mut piece = StateSnapshot::default();
        fill(&mut piece);
        let added = self.restorer.add(&wire::encode(&piece));
        added.map_err(|refusal| refusal.to_string())
    }

    /// Records an object's version, and reports the fields that were skipped while decoding it.
    fn inspect(
        &mut self,
        kind: Kind,
        label: &str,
        bytes: &[u8],
        object: &impl Message,
        meta: Option<Meta>,
    ) {
        self.version = self.version.max(version_of(meta.as_ref()));
        for path in wire::lost_fields(bytes, object) {
            if CONVERTED.contains(&(kind, &path)) {
                continue;
            }
            // A setting in these specs would be missing from every new task.
            let affects_tasks = path.starts_with(&[3])
                && [Kind::Service, Kind::Network, Kind::Secret, Kind::Config].contains(&kind);
            let fix = if affects_tasks {
                "upgrade Waxseal, or create the object again without this setting"
            } else {
                ""
            };
            let problem = format!("Waxseal can't store {}", field_name(kind, &path));
            let severity = Severity::blocker_if(affects_tasks);
            self.findings
                .add(severity, "unknown-field", label, &problem, fix);
        }
    }
}

fn decode<T: Message + Default>(kind: Kind, id: &str, bytes: &[u8]) -> Step<T> {
    T::decode(bytes).map_err(|error| {
        let kind = format!("{kind:?}").to_lowercase();
        format!("{kind} {id} is malformed: {error}")
    })
}

fn field_name(kind: Kind, path: &[u32]) -> String {
    let names = FIELD_NAMES.iter().filter(|(of, ..)| *of == kind);
    let mut named = names.filter_map(|(_, start, name)| Some((*name, path.strip_prefix(*start)?)));
    let (name, rest) = named.next().unwrap_or(("the object", path));
    let numbers: Vec<String> = rest.iter().map(u32::to_string).collect();
    match rest {
        [] => name.to_owned(),
        _ => format!("protobuf field {} of {name}", numbers.join(".")),
    }
}

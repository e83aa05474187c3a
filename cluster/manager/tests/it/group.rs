//! Runs several managers of one cluster in one process, each with its own disk and port.

use std::{
    assert_matches,
    collections::BTreeMap,
    net::{Ipv4Addr, TcpListener},
    sync::Arc,
    time::{Duration, Instant},
};

use waxseal_ca::{CertificateExpiry, Clock, NodeCredentials, Role, test_util::ManualClock};
use waxseal_cluster::{
    Refusal,
    objects::{
        Certificate, IssuanceState, IssuanceStatus, NodeRole, RequestCertificate, StoreCertificate,
        command::Op,
    },
    timestamp,
};
use waxseal_manager::{
    ChangeFeed, JoinCluster, Leader, Manager, ManagerConfig, NewCluster, ProposeError, Start,
    StartError, component,
};
use waxseal_test_disk::DangerSimDisk;

use crate::{
    proxy::Proxy,
    slow_disk::{SlowDisk, Slowness},
    support::{CLUSTER, DEADLINE, World, add_node, create_secret, node},
};

/// A group of managers, and the state that outlives them.
pub(crate) struct Group {
    /// The certificates that have a record, by node ID. Other managers get a new one at each start.
    recorded: BTreeMap<String, Arc<NodeCredentials>>,
    pub(crate) world: World,
    pub(crate) sites: Vec<Site>,
}

/// The disk, port, and settings of one manager.
pub(crate) struct Site {
    pub(crate) node_id: String,
    pub(crate) raft_id: u64,
    pub(crate) port: u16,
    pub(crate) disk: Arc<DangerSimDisk>,
    pub(crate) slowness: Slowness,
    /// How far this manager's clock is ahead of the others.
    pub(crate) ahead: Duration,
    /// The proxy through which the other managers reach this one, if any.
    pub(crate) proxy: Option<Proxy>,
    pub(crate) manager: Option<Manager>,
    /// The changes that this manager publishes, across restarts.
    pub(crate) changes: ChangeFeed,
}

impl Site {
    pub(crate) fn new(n: u64) -> Site {
        Site {
            node_id: format!("manager{n}"),
            raft_id: 0xf000_0000_0000_0000 + n,
            port: free_port(),
            disk: Arc::new(DangerSimDisk::new(n)),
            slowness: Slowness::default(),
            ahead: Duration::ZERO,
            proxy: None,
            manager: None,
            changes: ChangeFeed::new(1024),
        }
    }

    pub(crate) fn manager(&self) -> &Manager {
        self.manager.as_ref().unwrap()
    }

    pub(crate) fn addr(&self) -> String {
        match &self.proxy {
            Some(proxy) => proxy.address().to_string(),
            None => format!("127.0.0.1:{}", self.port),
        }
    }
}

fn free_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    listener.local_addr().unwrap().port()
}

impl Group {
    /// Creates a cluster with this many managers.
    pub(crate) async fn of(managers: u64) -> Group {
        Group::founded_at(Site::new(1), managers).await
    }

    /// Like [`Group::of`], with `site` as the first manager.
    pub(crate) async fn founded_at(site: Site, managers: u64) -> Group {
        let mut group = Group {
            recorded: BTreeMap::new(),
            world: World::new(),
            sites: vec![site],
        };
        let new = NewCluster {
            cluster: group.world.cluster(),
            node: node("manager1", NodeRole::Manager),
        };
        group
            .start(0, Start::Bootstrap(Box::new(new)))
            .await
            .unwrap();
        for n in 2..=managers {
            group.join(n).await.unwrap();
        }
        group
    }

    pub(crate) fn config(&self, site: usize) -> ManagerConfig {
        let site = &self.sites[site];
        let config = self.world.config(&site.node_id, site.raft_id, site.port);
        if let Some(credentials) = self.recorded.get(&site.node_id) {
            config.tls.swap_identity(Arc::clone(credentials));
        }
        let clock = Arc::new(ManualClock::at(self.world.clock.now() + site.ahead));
        ManagerConfig {
            clock,
            advertise_addr: site.addr(),
            private_addr: None,
            changes: site.changes.clone(),
            ..config
        }
    }

    pub(crate) async fn start(&mut self, site: usize, start: Start) -> Result<(), StartError> {
        let disk = Arc::new(SlowDisk {
            disk: self.sites[site].disk.clone(),
            slowness: self.sites[site].slowness.clone(),
        });
        // A killed manager's port takes a moment to become free.
        while TcpListener::bind(self.config(site).listen).is_err() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let manager = Manager::start_on(disk, self.config(site), start).await?;
        self.sites[site].manager = Some(manager);
        Ok(())
    }

    /// Records the certificate that a manager uses from its next start. Managers require records
    /// once one of them has lost trust, so the managers that join later get records too.
    pub(crate) async fn record_certificate(&mut self, node_id: &str) {
        let serial = [8 + u8::try_from(self.recorded.len()).unwrap(); 20];
        let expiry = CertificateExpiry::DEFAULT;
        let credentials =
            (self.world).issue_with_serial(CLUSTER, node_id, Role::Manager, expiry, serial);
        let key = credentials.key();
        let op = Op::RequestCertificate(RequestCertificate {
            node_id: node_id.into(),
            certificate: Some(Certificate {
                csr: key.csr_pem().unwrap().into_bytes(),
                serial: credentials.identity().serial.as_bytes().to_vec(),
                public_key_digest: key.public_key_digest().as_bytes().to_vec(),
                status: Some(IssuanceStatus {
                    state: IssuanceState::Renew.into(),
                    err: String::new(),
                }),
                ..Certificate::default()
            }),
        });
        let leader = self.sites[self.leader().await].manager();
        leader.propose(component("test"), op).await.unwrap();
        // The node's next request would replace the record of a request that wasn't signed.
        let identity = credentials.identity();
        let op = Op::StoreCertificate(StoreCertificate {
            node_id: node_id.into(),
            certificate: Some(Certificate {
                certificate: b"signed".into(),
                serial: identity.serial.as_bytes().to_vec(),
                not_before: Some(timestamp(identity.not_before)),
                not_after: Some(timestamp(identity.not_after)),
                status: Some(IssuanceStatus {
                    state: IssuanceState::Issued.into(),
                    err: String::new(),
                }),
                ..Certificate::default()
            }),
        });
        // The leader may have signed the request itself.
        let stored = leader.propose(component("test"), op).await;
        assert_matches!(stored, Ok(_) | Err(ProposeError::Refused(Refusal::Stale)));
        self.recorded.insert(node_id.into(), credentials);
    }

    pub(crate) async fn join(&mut self, n: u64) -> Result<(), StartError> {
        let site = Site::new(n);
        let leader = self.leader().await;
        add_node(
            self.sites[leader].manager(),
            &site.node_id,
            NodeRole::Manager,
        )
        .await;
        if !self.recorded.is_empty() {
            self.record_certificate(&site.node_id).await;
        }
        // Any manager can point the joining node to the leader.
        let remotes = self.running().map(|running| self.sites[running].addr());
        let mut remotes: Vec<_> = remotes.collect();
        remotes.reverse();
        self.sites.push(site);
        let start = Start::Join(JoinCluster::new(remotes));
        self.start(self.sites.len() - 1, start).await
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.sites.len()).filter(|site| self.sites[*site].manager.is_some())
    }

    /// Waits until there is a leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let begun = Instant::now();
        loop {
            let leads = |site: &usize| {
                let manager = self.sites[*site].manager();
                matches!(&*manager.raft.leader().borrow(), Leader::Me { .. })
            };
            if let Some(site) = self.running().find(leads) {
                return site;
            }
            assert!(begun.elapsed() < DEADLINE, "no leader");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Kills a manager. Its connections break, and its disk is left as it is.
    pub(crate) fn kill(&mut self, site: usize) {
        self.sites[site].disk.kill();
        drop(self.sites[site].manager.take().unwrap());
    }

    /// Creates a secret through the leader, and returns how long that took.
    pub(crate) async fn write(&self, id: &str) -> Duration {
        let begun = Instant::now();
        loop {
            let leader = self.leader().await;
            match create_secret(self.sites[leader].manager(), id, 100).await {
                Ok(()) => return begun.elapsed(),
                Err(error) => assert!(begun.elapsed() < DEADLINE, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Waits until all running managers have these secrets.
    pub(crate) async fn all_have(&self, ids: &[String]) {
        let begun = Instant::now();
        for site in self.running() {
            let manager = self.sites[site].manager();
            for id in ids {
                while manager.read(|state| state.secret(id).is_none()) {
                    assert!(
                        begun.elapsed() < DEADLINE,
                        "{site} lacks {id}\n{}",
                        self.describe()
                    );
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            }
        }
    }

    /// Describes each running manager, for the message of a failed test.
    fn describe(&self) -> String {
        let describe = |site: usize| {
            let manager = self.sites[site].manager();
            format!(
                "{site}: leader {:?}, lag {}, failure {:?}, warnings {:?}, members {:?}\n",
                *manager.raft.leader().borrow(),
                manager.raft.lag(),
                futures::FutureExt::now_or_never(manager.failure()),
                manager.problems(),
                manager.raft.members(),
            )
        };
        self.running().map(describe).collect()
    }

    pub(crate) async fn end(self) {
        for site in self.sites {
            if let Some(manager) = site.manager {
                manager.shutdown(DEADLINE).await;
            }
        }
    }
}

//! Setup that several scenarios share.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
pub(super) use waxseal_simulation::copy_dir;
use waxseal_simulation::{Node, ROOT};
use waxseal_tests::{Engine, Workload, leader, settled};
use x509_parser::{certificate::X509Certificate, pem::parse_x509_pem};

/// Timeout for anything that happens automatically.
pub(super) const SOON: Duration = Duration::from_secs(30);
/// Timeout from killing the leader to the next acknowledged write.
pub(super) const FAILOVER: Duration = Duration::from_secs(15);
/// Limits each client to about ten requests per second. Requests take almost no simulated time, so
/// faster clients would use most of a test's CPU time.
const SLOWDOWN: u32 = 25;
/// The campaign's age key pair, which protects only simulated backups.
pub(super) const RECIPIENT: &str = "age1d3a9a40rqxv4r258v7gat2zqrhh7ps3yqs2rmn2t8wfcan8g3a7qrds80l";
const IDENTITY: &str = "AGE-SECRET-KEY-1F93QVHQLCGMT33WEL6KVV4D7K8S3788TWCJKZ7EZVLFL3SRSR34S0ZSSC7";

/// The managers of a cluster, in the order in which they joined.
pub(super) struct Managers {
    pub(super) nodes: Vec<Node>,
}

impl Managers {
    /// Starts a cluster. `words` has extra arguments for `swarm init`.
    pub(super) fn start(count: usize, words: &[&str]) -> Result<Managers> {
        Managers::with(count, words, |_, name| Node::start(name))
    }

    /// Like `start`, with a function that starts each daemon, given its index and name.
    pub(super) fn with(
        count: usize,
        words: &[&str],
        start: impl Fn(usize, &str) -> Result<Node>,
    ) -> Result<Managers> {
        let mut nodes: Vec<Node> = Vec::new();
        for index in 0..count {
            let node = start(index, &format!("m{index}"))?;
            if let Some(first) = nodes.first() {
                let output = node.join(&first.manager_token()?, &first.remote())?;
                ensure!(output.contains("as a manager"), "{output}");
            } else {
                node.init(words)?;
            }
            nodes.push(node);
        }
        let managers = Managers { nodes };
        managers.settled()?;
        Ok(managers)
    }

    pub(super) fn engines(&self) -> Vec<Engine> {
        self.nodes.iter().map(|node| node.engine.clone()).collect()
    }

    /// Waits until every daemon reports a leader and all managers as reachable.
    pub(super) fn settled(&self) -> Result<()> {
        settled(&self.engines())
    }

    /// Returns the index of the leader, according to the manager `asked`.
    pub(super) fn leader(&self, asked: usize) -> Result<usize> {
        leader(&self.engines(), asked)
    }

    pub(super) fn followers(&self) -> Result<Vec<usize>> {
        let leader = self.leader(0)?;
        Ok((0..self.nodes.len())
            .filter(|index| *index != leader)
            .collect())
    }
}

/// Starts `clients` clients for each manager.
pub(super) fn start_load(managers: &[Engine], clients: usize) -> Result<Workload> {
    Workload::start_slowly(managers, clients, SLOWDOWN)
}

/// Creates a backup, and returns the arguments that open it.
pub(super) fn back_up(manager: &Node) -> Result<String> {
    let (path, key) = (format!("{ROOT}/a.backup"), format!("{ROOT}/backup.key"));
    fs::write(&key, IDENTITY)?;
    manager
        .cli
        .ok(&["backup", "create", "--recipient", RECIPIENT, &path])?;
    Ok(format!("--identity {key} {path}"))
}

/// Sends a GET request that must fail, and returns the message that Docker clients get. The
/// `waxseal` command rewords some of these messages.
pub(super) fn api_error(node: &Node, path: &str) -> Result<String> {
    let response = node.engine.call("GET", path, None)?;
    ensure!(response.status.is_server_error(), "{response:?}");
    response.message()
}

/// Returns a node's certificate chain as it is stored on disk.
pub(super) fn certificate(node: &Node) -> Result<Vec<u8>> {
    let path = node.data_root().join("swarm/certificates/swarm-node.crt");
    Ok(fs::read(path)?)
}

/// Returns a field of a node's own certificate.
pub(super) fn read_leaf<T>(node: &Node, field: fn(&X509Certificate<'_>) -> T) -> Result<T> {
    let (_, pem) = parse_x509_pem(&certificate(node)?)?;
    Ok(field(&pem.parse_x509()?))
}

//! Revives former managers from copies of their data.

use std::{fs, mem, path::PathBuf, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_api_types::docker::LocalNodeState;
use waxseal_tests::eventually;

use super::{
    cluster::{Cluster, Condition, Member},
    faults::repair,
    recovery::{create_backup, restore_backup},
    say,
    step::{HostName, Revival, Role, Step},
    unlock::Keyring,
};
use crate::{Node, ROOT, copy_dir, elapsed};

/// Timeout for a daemon to load a copy.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a leader gets to extend the trust history, or a copy gets to elect itself.
const PAUSE: Duration = Duration::from_secs(1);

/// A copy of a manager's data directory.
pub(super) struct DataCopy {
    dir: PathBuf,
    node_id: String,
    /// True if the nodes have since agreed that this node isn't a manager.
    has_lost_trust: bool,
}

impl Member {
    /// Call this when the nodes agree.
    pub(super) fn record_lost_trust(&mut self) {
        if let Some(copy) = &mut self.copy {
            copy.has_lost_trust |= self.role != Some(Role::Manager)
                || self.status.node_id.as_ref() != Some(&copy.node_id);
        }
    }
}

impl Cluster {
    pub(super) fn copy_data(&mut self, name: HostName) -> Result<()> {
        let member = self.member(name)?;
        if member.role != Some(Role::Manager) {
            return self.skip_step("the host isn't a manager");
        }
        let dir = PathBuf::from(format!("{ROOT}/{name}.copy"));
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        copy_dir(&member.node.data_root(), &dir)?;
        member.copy = Some(DataCopy {
            dir,
            node_id: member.id().to_owned(),
            has_lost_trust: false,
        });
        Ok(())
    }

    pub(super) fn revive(&mut self, name: HostName, revival: Revival) -> Result<()> {
        // The rule protects only the workers that have seen the loss of trust.
        self.settle()?;
        self.recent_steps.push(Step::Revive(name, revival));
        sleep(PAUSE);
        self.wait_until(|cluster| cluster.check_agreement())?;
        let mut workers = self.names(|member| member.role == Some(Role::Worker));
        workers.retain(|host| *host != name);
        let member = self.member(name)?;
        // The clients use the managers' sockets, so their requests would reach the copy.
        let copy = (member.copy.as_ref()).filter(|_| member.role != Some(Role::Manager));
        let copy = copy.filter(|copy| copy.has_lost_trust && !workers.is_empty());
        let Some(copy) = copy.map(|copy| copy.dir.clone()) else {
            return self.skip_step("there is no worker, or no copy of a former manager");
        };
        // The host's current data and tasks are set aside, so that it can continue afterward.
        let node = self.fault(name)?;
        node.kill();
        repair(node.host);
        node.host.isolate();
        let (settings, tasks) = (node.settings.clone(), mem::take(&mut node.tasks));
        let mut former = self.members.remove(&name).context("the host is missing")?;
        let lured = self.lure(&mut former.node, copy, revival, &workers);
        former.node.kill();
        (former.node.settings, former.node.tasks) = (settings, tasks);
        if former.condition == Condition::Destroyed {
            former.node.power_off();
        }
        self.members.insert(name, former);
        lured.context("former manager")?;
        let sessions = workers
            .iter()
            .map(|host| self.members[host].node.sessions());
        let sessions = sessions.collect::<Result<Vec<_>>>()?;
        self.heal(name)?;
        // This also unlocks the host, which the quorum may need.
        self.check_majority()?;
        for (worker, earlier) in workers.iter().zip(sessions) {
            let returned = self.members[worker].node.reconnects(earlier);
            returned.with_context(|| format!("former manager: {worker} didn't return"))?;
        }
        Ok(())
    }

    fn lure(
        &mut self,
        former: &mut Node,
        copy: PathBuf,
        revival: Revival,
        workers: &[HostName],
    ) -> Result<()> {
        let workers = self
            .members
            .iter_mut()
            .filter(|member| workers.contains(member.0));
        let mut workers: Vec<_> = workers.map(|(_, it)| &mut it.node).collect();
        use_new_directories(former)?;
        copy_dir(&copy, &former.data_root())?;
        // A copy can be too late to be of use, such as after the manager has discarded its log.
        if let Err(error) = start(former, revival, &self.keyring) {
            workers
                .iter()
                .for_each(|node| node.host.reset_connections());
            return self.skip_step(&format!("the copy doesn't run: {error:#}"));
        }
        former.fails_to_lure(&mut workers)?;
        say(format_args!("  the workers rejected {}", former.name));
        Ok(())
    }
}

/// Keeps the daemon away from the files that its host normally uses.
fn use_new_directories(node: &mut Node) -> Result<()> {
    let dir = node.host.dir();
    for setting in ["data-root", "exec-root"] {
        node.settings[setting] = json!(dir.join(format!("{setting}-{}", elapsed().as_micros())));
    }
    let settings = node.settings.as_object_mut().context("no settings")?;
    settings.remove("unlock-key-file");
    Ok(())
}

fn start(node: &mut Node, revival: Revival, keyring: &Keyring) -> Result<()> {
    node.up()?;
    eventually("the copy is loaded", START_TIMEOUT, || {
        let status = node.status()?;
        if status.state == LocalNodeState::Locked {
            keyring.unlock_copy(node)?;
        }
        ensure!(status.group.is_some(), "it isn't a manager: {status:?}");
        Ok(())
    })?;
    if revival != Revival::Start {
        node.cli.ok_line("swarm init --force-new-cluster")?;
    }
    if revival == Revival::Restore {
        let backup = format!("{ROOT}/{}.backup", elapsed().as_micros());
        create_backup(node, &backup)?;
        node.kill();
        use_new_directories(node)?;
        node.up()?;
        restore_backup(node, &backup)?;
    }
    sleep(PAUSE);
    Ok(())
}

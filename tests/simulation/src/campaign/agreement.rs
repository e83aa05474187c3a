//! Checks that each node's session, role, certificate, and Raft membership agree.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_api_types::{
    WarningCode, docker::LocalNodeState, managers::Managers, status::LocalRole,
};
use waxseal_ca::{Clock, SystemClock};
use x509_parser::pem::parse_x509_pem;

use super::{
    cluster::{Cluster, Member, Membership},
    step::{HostName, Key, Role, Step},
};

impl Cluster {
    pub(super) fn check_agreement(&self) -> Result<()> {
        let leader = self.leader().context("quorum: no manager is the leader")?;
        let is_node =
            |member: &&Member| member.membership == Membership::Required || !member.is_inactive();
        let nodes: Vec<_> = self.healthy().filter(is_node).collect();
        nodes
            .iter()
            .try_for_each(|member| self.check_session(member))?;
        let records: Vec<Value> = leader.read("/nodes")?;
        for member in &nodes {
            let record = records.iter().find(|record| record["ID"] == member.id());
            self.blame(member, check_record(member, record.unwrap_or(&Value::Null)))?;
        }
        let managers = || nodes.iter().filter(|member| member.is_manager());
        let voters: BTreeSet<_> = managers().map(|member| member.id()).collect();
        for member in managers() {
            self.blame(member, check_membership(member, leader, &voters))?;
        }
        let certificates: Vec<Value> = leader.read("/waxseal/v1/nodes/certificates")?;
        for member in &nodes {
            let issued = certificates
                .iter()
                .find(|record| record["node_id"] == member.id());
            self.blame(
                member,
                check_certificate(member, issued.unwrap_or(&Value::Null)),
            )?;
        }
        let ca: Value = leader.read("/waxseal/v1/ca")?;
        let mut old_issuers = ca["open_issuers"].as_array().into_iter().flatten();
        let are_unused = old_issuers
            .all(|issuer| issuer["kept_open_by"][0].is_null() && issuer["compromised"] != true);
        ensure!(
            ca["rotating"] == false && are_unused,
            "rotation: the CA rotation didn't finish: {ca}"
        );
        let checkpoint = |member: &Member| member.node.trust_file("swarm-trust");
        // A rotation after a compromise isn't over until the history has a new key.
        ensure!(
            checkpoint(leader).is_some_and(|checkpoint| !checkpoint.ends_with(" \nend\n")),
            "history: the leader's checkpoint has no key"
        );
        for member in &nodes {
            ensure!(
                checkpoint(member) == checkpoint(leader),
                "history: {} has saved a different checkpoint than the leader",
                member.node.name
            );
        }
        self.check_floors(leader, &nodes)
    }

    /// Returns the hosts that have stopped being managers since the nodes last agreed.
    fn former_managers(&self) -> Vec<HostName> {
        self.names(|member| {
            member.role == Some(Role::Manager) && !(member.is_healthy() && member.is_manager())
        })
    }

    /// Requires that all nodes have the same floor, that it has moved if a manager has lost trust,
    /// and that only a recovery moves it back.
    fn check_floors(&self, leader: &Member, nodes: &[&Member]) -> Result<()> {
        let floor = leader.node.floor().context("floor: the leader has none")?;
        for Member { node, .. } in nodes {
            ensure!(
                node.floor().as_ref() == Some(&floor),
                "floor: {} has saved a different floor than the leader",
                node.name
            );
        }
        let Some(earlier) = &self.settled_floor else {
            return Ok(());
        };
        let former = self.former_managers();
        ensure!(
            former.is_empty() || floor != *earlier,
            "floor: it hasn't moved, although {former:?} lost trust"
        );
        ensure!(
            floor == *earlier || floor.number > earlier.number || self.recovered_floor.is_some(),
            "floor: it moved back from {} to {}",
            earlier.number,
            floor.number
        );
        Ok(())
    }

    /// Requires that each acknowledged change took effect, unless something may have undone it.
    pub(super) fn check_effects(&self) -> Result<()> {
        let has_role = |name: HostName, role: Option<LocalRole>| {
            let requests = self
                .recent_steps
                .iter()
                .filter(|step| step.changes_role_of(name));
            let member = &self.members[&name];
            requests.count() > 1 || !member.is_healthy() || member.status.role == role
        };
        let has_renewed = |member: &Member| {
            !member.is_healthy()
                || member.is_inactive()
                || member.read_certificate() != member.certificate
        };
        let is_aborted = self.recent_steps.contains(&Step::Rotate(Key::Abort));
        for step in self.acknowledged.iter().filter(|_| self.notes.is_empty()) {
            let took_effect = match *step {
                Step::Join(name, role) => has_role(name, Some(role.as_str().to_owned().into())),
                Step::Promote(name) => has_role(name, Some(LocalRole::Manager)),
                Step::Demote(name) => has_role(name, Some(LocalRole::Worker)),
                Step::Leave(name) | Step::Remove(name) => has_role(name, None),
                Step::Renew(name) => has_renewed(&self.members[&name]),
                Step::Rotate(Key::NodeCa | Key::CompromisedNodeCa) => {
                    is_aborted || self.healthy().all(has_renewed)
                }
                _ => true,
            };
            ensure!(took_effect, "effect: `{step}` succeeded but had no effect");
        }
        Ok(())
    }

    pub(super) fn check_session(&self, member: &Member) -> Result<()> {
        let mut codes = member
            .status
            .warning_details
            .iter()
            .map(|warning| warning.code);
        let is_cut_off =
            codes.any(|code| matches!(code, WarningCode::NoSession | WarningCode::RejoinPending));
        ensure!(
            member.status.state == LocalNodeState::Active && !is_cut_off,
            "session: {} has no session: {}",
            member.node.name,
            self.summarize(member)
        );
        Ok(())
    }

    /// Adds a host's status to an error about it.
    fn blame(&self, member: &Member, result: Result<()>) -> Result<()> {
        result.map_err(|error| {
            anyhow::anyhow!(
                "{error:#}: {}: {}",
                member.node.name,
                self.summarize(member)
            )
        })
    }
}

fn check_record(member: &Member, record: &Value) -> Result<()> {
    let (state, role) = (&record["Status"]["State"], &record["Spec"]["Role"]);
    ensure!(
        state == "ready",
        "session: the leader lists a node as {state}"
    );
    ensure!(
        role.as_str() == member.status.role.as_ref().map(LocalRole::as_str),
        "role: the recorded role is {role}"
    );
    let reachability = &record["ManagerStatus"]["Reachability"];
    ensure!(
        reachability.as_str() == member.is_manager().then_some("reachable"),
        "membership: the recorded reachability is {reachability}"
    );
    Ok(())
}

fn check_membership(member: &Member, leader: &Member, voters: &BTreeSet<&str>) -> Result<()> {
    let group: Managers = member.read("/waxseal/v1/managers")?;
    ensure!(
        group.leader.as_deref() == Some(leader.id()),
        "membership: a manager doesn't follow the leader"
    );
    let own = group
        .managers
        .iter()
        .filter(|manager| manager.voter)
        .map(|manager| manager.node_id.as_str());
    ensure!(
        own.collect::<BTreeSet<_>>() == *voters && group.managers.len() == voters.len(),
        "membership: the Raft members aren't exactly the managers"
    );
    Ok(())
}

/// Compares the certificate on a node's disk with its role and with the leader's record.
fn check_certificate(member: &Member, issued: &Value) -> Result<()> {
    let file = member.read_certificate();
    let (_, pem) = parse_x509_pem(&file.context("certificate: the file is missing")?)
        .context("certificate")?;
    let certificate = pem.parse_x509().context("certificate")?;
    let role = member.status.role.clone().unwrap_or_default();
    let subject = certificate.subject().to_string();
    ensure!(
        subject.contains(&format!("OU=swarm-{role}")) && subject.contains(member.id()),
        "certificate: the subject is {subject}"
    );
    ensure!(
        certificate.validity().is_valid_at(SystemClock.now().into()),
        "certificate: it isn't valid now"
    );
    ensure!(
        issued["state"] == "issued",
        "certificate: its recorded state is {}",
        issued["state"]
    );
    let serial = issued["serial"]
        .as_str()
        .unwrap_or_default()
        .trim_start_matches('0');
    ensure!(
        serial.eq_ignore_ascii_case(&certificate.serial.to_str_radix(16)),
        "certificate: the leader recorded a different one"
    );
    Ok(())
}

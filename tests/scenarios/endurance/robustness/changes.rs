//! The key rotations and role changes that an operator requests during faults.

use std::{thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_ca::NodeKey;
use waxseal_tests::{Engine, Workload, eventually, history::Write};

use super::{SOON, cluster::Fault};

/// Pause before the operator tries the next manager.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long the operator waits for a manager to respond to a read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);

const CA: &str = "/waxseal/v1/ca";
const IDENTITY: &str = "/waxseal/v1/identity";
const SECRET_KEYS: &str = "/waxseal/v1/secrets/keys";
/// The user whose certificates reveal the access CA.
pub(super) const USER: &str = "operator";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    NodeRoot,
    /// Renews one node's certificate, which replaces its TLS key.
    NodeKey,
    UserRoot,
    ServiceRoot,
    JwtKey,
    /// Also replaces each manager's data encryption key.
    UnlockKey,
    WorkerToken,
    ManagerToken,
    NetworkKeys,
    SealingKey,
    LoginKey,
    /// Promotes the spare node if there is one, and otherwise demotes a manager.
    Role,
}

impl Change {
    /// One change for each fault. The role changes twice, to include both directions.
    pub(super) const ALL: [Change; Fault::ALL.len()] = [
        Change::NodeRoot,
        Change::NodeKey,
        Change::UserRoot,
        Change::ServiceRoot,
        Change::JwtKey,
        Change::UnlockKey,
        Change::WorkerToken,
        Change::ManagerToken,
        Change::NetworkKeys,
        Change::SealingKey,
        Change::LoginKey,
        Change::Role,
        Change::Role,
    ];
}

/// Requests changes through each manager in turn, until they take effect.
pub(super) struct Operator<'a> {
    pub(super) load: &'a Workload,
    /// All nodes that can be managers, in the order in which the operator tries them.
    pub(super) engines: Vec<Engine>,
    /// The ID of the node whose key or role changes.
    pub(super) node: String,
}

impl Operator<'_> {
    /// Makes a change. A root rotation continues afterward, during the next faults.
    pub(super) fn make(&self, change: Change) -> Result<()> {
        match change {
            Change::NodeRoot => self.rotate_node_root(),
            Change::NodeKey => self.renew_node(),
            Change::UserRoot => self.rotate_user_root(),
            Change::ServiceRoot => self.rotate_service_root(),
            Change::JwtKey => self.rotate_jwt_key(),
            Change::UnlockKey => self.rotate_in_swarm(
                "UnlockKey",
                "rotateManagerUnlockKey",
                ("/swarm/unlockkey", "/UnlockKey"),
            ),
            Change::WorkerToken => self.rotate_in_swarm(
                "WorkerToken",
                "rotateWorkerToken",
                ("/swarm", "/JoinTokens/Worker"),
            ),
            Change::ManagerToken => self.rotate_in_swarm(
                "ManagerToken",
                "rotateManagerToken",
                ("/swarm", "/JoinTokens/Manager"),
            ),
            Change::NetworkKeys => self.retry("the network keys rotate", |engine| {
                let path = "/waxseal/v1/networks/keys/rotate?all=true";
                self.post(engine, path, &json!({}), ("network.rotate_keys", ""))
            }),
            Change::SealingKey => self.rotate_sealing_key(),
            Change::LoginKey => self.rotate_login_key(),
            Change::Role => self.change_role(),
        }
    }

    /// Tries each manager in turn until `call` succeeds.
    fn retry<T>(&self, what: &str, mut call: impl FnMut(&Engine) -> Result<T>) -> Result<T> {
        let mut engines = self.engines.iter().cycle();
        let mut errors = vec![String::new(); self.engines.len()];
        let result = eventually(what, SOON, || {
            let engine = engines.next().context("no manager")?.clone();
            call(&engine.with_limit(READ_TIMEOUT)).inspect_err(|error| {
                errors[0] = format!("{error:#}");
                errors.rotate_left(1);
                sleep(RETRY_PAUSE);
            })
        });
        result.with_context(|| format!("the last errors were {errors:#?}"))
    }

    /// Sends a request, and records the action and first field that its audit record must have.
    fn post(
        &self,
        engine: &Engine,
        path: &str,
        body: &Value,
        (action, field): (&'static str, &'static str),
    ) -> Result<()> {
        let engine = engine.clone().with_limit(WRITE_TIMEOUT);
        self.load
            .post(&engine, path, body, Write::Other { action, field })
            .map(drop)
    }

    /// Repeats `request` until it is acknowledged, or until `look` shows that it took effect. Fails
    /// unless `look` then returns something new.
    fn replace(
        &self,
        what: &str,
        look: impl Fn(&Engine) -> Result<Value>,
        request: impl Fn(&Engine) -> Result<()>,
    ) -> Result<()> {
        let before = self.retry(what, &look)?;
        let mut is_repeated = false;
        self.retry(what, |engine| {
            if look(engine)? != before && is_repeated {
                return Ok(());
            }
            is_repeated = true;
            request(engine)
        })?;
        ensure!(self.retry(what, &look)? != before, "{what} didn't change");
        Ok(())
    }

    fn rotate_node_root(&self) -> Result<()> {
        self.retry("the previous rotation finishes", node_root_is_stable)?;
        let newest = |engine: &Engine| {
            let status = engine.get(CA)?;
            let target = status
                .get("target_digest")
                .filter(|target| !target.is_null());
            Ok(target.unwrap_or(&status["root_digest"]).clone())
        };
        self.replace("the root for nodes", newest, |engine| {
            let path = format!("{CA}/rotate");
            self.post(engine, &path, &json!({}), ("swarm.update", "CAConfig"))
        })
    }

    /// The history omits this request, because it changes nothing while a renewal is in progress.
    fn renew_node(&self) -> Result<()> {
        let serial = |engine: &Engine| {
            let nodes = engine.get("/waxseal/v1/nodes/certificates")?;
            let node = find(&nodes, "node_id", &self.node).context("no certificate")?;
            ensure!(node["state"] == "issued", "{node}");
            Ok(node["serial"].clone())
        };
        self.replace("the node's certificate", serial, |engine| {
            let path = format!("/waxseal/v1/nodes/{}/renew", self.node);
            engine.call("POST", &path, None)?.expect(202).map(drop)
        })
    }

    fn rotate_user_root(&self) -> Result<()> {
        let csr = NodeKey::generate()?.csr_pem()?;
        let request = json!({"csr": csr, "ttl_secs": 60, "host": "localhost"});
        let issuer = |engine: &Engine| {
            let path = format!("/waxseal/v1/users/{USER}/certificates");
            let issued = engine.call("POST", &path, Some(&request))?.expect(201)?;
            Ok(issued.json()?["ca_certificate"].take())
        };
        self.replace("the root for users", issuer, |engine| {
            let path = "/waxseal/v1/users/ca/rotate";
            self.post(engine, path, &json!({}), ("user.ca.rotate", ""))
        })
    }

    fn rotate_service_root(&self) -> Result<()> {
        self.retry("the previous rotation finishes", service_root_is_stable)?;
        let newest = |engine: &Engine| {
            let roots = &engine.get(IDENTITY)?["roots"];
            let root = find(roots, "state", "next").or(find(roots, "state", "signing"));
            Ok(root.context("no root")?["fingerprint"].clone())
        };
        self.replace("the root for services", newest, |engine| {
            let path = format!("{IDENTITY}/rotate");
            self.post(engine, &path, &json!({}), ("identity.update", "NextRoot"))
        })
    }

    fn rotate_jwt_key(&self) -> Result<()> {
        for (state, field) in [("next", "NextJWTKey"), ("signing", "JWTKey")] {
            let key = |engine: &Engine| {
                let keys = &engine.get(IDENTITY)?["jwt_keys"];
                Ok(find(keys, "state", state).cloned().unwrap_or_default())
            };
            self.replace(field, key, |engine| {
                let body = json!({"activate": state == "signing"});
                self.post(
                    engine,
                    &format!("{IDENTITY}/rotate-jwt"),
                    &body,
                    ("identity.update", field),
                )
            })?;
        }
        Ok(())
    }

    fn rotate_in_swarm(
        &self,
        field: &'static str,
        flag: &str,
        (path, pointer): (&str, &str),
    ) -> Result<()> {
        self.replace(field, value_at(path, pointer), |engine| {
            let swarm = engine.get("/swarm")?;
            let version = &swarm["Version"]["Index"];
            let path = format!("/swarm/update?version={version}&{flag}=true");
            self.post(engine, &path, &swarm["Spec"], ("swarm.update", field))
        })
    }

    /// Also removes the oldest key, so that the number of keys stays below its limit.
    fn rotate_sealing_key(&self) -> Result<()> {
        let keys = || value_at(SECRET_KEYS, "/sealing_keys");
        let record = ("secret.keys", "SealingKeys");
        self.replace("the sealing key", keys(), |engine| {
            self.post(
                engine,
                SECRET_KEYS,
                &json!({"rotate_sealing_key": true}),
                record,
            )
        })?;
        let all = self.retry("the sealing keys", keys())?;
        let oldest = all
            .as_array()
            .and_then(|all| all.last())
            .context("no keys")?;
        let removal = json!({"remove_sealing_key": oldest["public_key"]});
        self.replace("the list of sealing keys", keys(), |engine| {
            self.post(engine, SECRET_KEYS, &removal, record)
        })
    }

    fn rotate_login_key(&self) -> Result<()> {
        for (flag, pointer, field) in [
            ("rotate_login_key", "/next_login_key", "NextLoginKey"),
            ("activate_login_key", "/login_key", "LoginKey"),
        ] {
            self.replace(field, value_at(SECRET_KEYS, pointer), |engine| {
                self.post(
                    engine,
                    SECRET_KEYS,
                    &json!({flag: true}),
                    ("secret.keys", field),
                )
            })?;
        }
        Ok(())
    }

    fn change_role(&self) -> Result<()> {
        let path = format!("/nodes/{}", self.node);
        let role = || value_at(&path, "/Spec/Role");
        let is_worker = self.retry("the role", role())? == "worker";
        let wanted = if is_worker { "manager" } else { "worker" };
        self.replace("the role", role(), |engine| {
            let mut node = engine.get(&path)?;
            ensure!(
                node["Spec"]["Role"] != wanted,
                "an earlier request took effect"
            );
            node["Spec"]["Role"] = wanted.into();
            let path = format!("{path}/update?version={}", node["Version"]["Index"]);
            self.post(engine, &path, &node["Spec"], ("node.update", "Role"))
        })
    }
}

/// Fails while a rotation is in progress.
pub(super) fn are_finished(engine: &Engine) -> Result<()> {
    node_root_is_stable(engine)?;
    service_root_is_stable(engine)?;
    let keys = engine.get("/waxseal/v1/networks/keys")?;
    ensure!(keys["rotations_left"] == 0, "{keys}");
    Ok(())
}

fn node_root_is_stable(engine: &Engine) -> Result<()> {
    let status = engine.get(CA)?;
    ensure!(status["rotating"] == false, "{status}");
    Ok(())
}

fn service_root_is_stable(engine: &Engine) -> Result<()> {
    let status = engine.get(IDENTITY)?;
    ensure!(status["rotation"].is_null(), "{status}");
    Ok(())
}

/// Returns a function that reads one field of a response. A missing field is null.
fn value_at(path: &str, pointer: &str) -> impl Fn(&Engine) -> Result<Value> {
    move |engine| {
        Ok(engine
            .get(path)?
            .pointer(pointer)
            .cloned()
            .unwrap_or_default())
    }
}

fn find<'a>(list: &'a Value, key: &str, value: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|entry| entry[key] == value)
}

//! A dry run fails exactly as the real command does, and never changes anything.

use std::{fs, net::TcpListener};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Cli, Scene, Waxseal, eventually, local_scenario};

const SOON: std::time::Duration = std::time::Duration::from_secs(30);
const AGE_KEY: &str = "age1zwlyl6h27gzv0lfntr7fcqrjrzqazap8sy5zylkxwneh7llf0dksu37mwt";

/// The node, a command that would succeed there, and a part of its preview.
const PREVIEWS: &str = "
    manager | backup create --recipient KEY DIR/new | would write
    manager | backup create --recipient KEY --keep 1 DIR | would write
    manager | backup create --recipient KEY - | standard output
    manager | ca rotate --deadline 1h --pace 2 | would invalidate the limited join token TOKEN
    manager | ca rotate --plan | would need to renew
    manager | cert revoke --node FORMER | would replace the manager join token
    manager | config prune --keep 1 app | would delete these versions of app: 1
    manager | config rm app | would remove config app
    manager | config update --create a=DIR/value b=DIR/value | b: would be created
    manager | identity rotate --compromised | would stop trusting
    manager | identity rotate-jwt | would publish
    manager | identity update --lifetime 2h | certificates to 2h
    manager | join-token revoke TOKEN | would revoke
    manager | network rotate-keys | would replace all three
    manager | node address | advertise
    manager | node address --advertise-addr 192.0.2.1 | would advertise 192.0.2.1
    manager | node approve --restored | would approve nothing
    manager | node rm --force FORMER | would replace the manager join token
    manager | node update --availability drain self | availability to drain
    manager | node update --role manager FORMER | would promote
    manager | secret import DIR/env | would be created
    manager | secret rm generated | would be retained
    manager | secret rm --purge generated | would remove and erase
    manager | secret seal-key --rotate | would generate
    manager | secret update used DIR/env | would be updated
    manager | service rm web | would remove service web
    manager | source key --rotate | would generate
    manager | source rm store | would remove source store
    manager | stack confine shop --port 80 | stack confine shop --port 80
    manager | stack release shop | would release
    manager | swarm init --force-new-cluster --autolock --cert-expiry 30d | the only manager
    manager | swarm join-token worker | would print
    manager | swarm join-token --rotate worker | would replace
    manager | swarm leave --force --discard-unsaved | would erase the cluster
    manager | swarm rotate-keys --compromised | would invalidate the limited join token TOKEN
    manager | swarm update --cert-expiry 30d | certificates to 30d
    manager | swarm update --autolock --native-tasks off --secret-rollout safe | turn autolock on
    manager | takeover finish --rotate --wipe | would replace the root
    manager | user revoke ann | would revoke
    manager | user rm ann | would remove user ann
    manager | user rotate-ca | would replace
    worker | swarm leave | would leave
    spare | swarm init --listen-addr SPARE:2377 | would create a cluster";

/// The node, and a command that fails there.
const FAILURES: &str = "
    manager | backup create DIR/new
    manager | backup create --recipient KEY DIR/value
    manager | backup create --recipient KEY DIR/value/new
    manager | backup create --recipient KEY DIR/missing/new
    manager | ca rotate --abort
    manager | ca rotate --laggards wait --deadline 1h
    manager | ca rotate --running --pace 1
    manager | cert revoke ffff
    manager | cert revoke --node OWN
    manager | cert revoke --force --node OWN
    manager | config prune --keep 1 missing
    manager | config rm --retained app
    manager | config update --create a=DIR/value b/c=DIR/value
    manager | identity rotate --cert DIR/value --key DIR/value
    manager | identity rotate-jwt --activate
    manager | identity update --lifetime 1s
    manager | join-token revoke missing
    manager | node address --listen-addr SPARE:2378
    manager | node approve FORMER
    manager | node demote self
    manager | node import-values DIR/value
    manager | node rm FORMER
    manager | node rm --force OWN
    manager | node update --role worker self
    manager | node update --label-rm missing self
    manager | secret import --prefix shop_ DIR/missing
    manager | secret prune --keep 1 missing
    manager | secret rm used missing
    manager | secret rm --purge used
    manager | secret seal-key --remove KEY
    manager | secret update missing DIR/value
    manager | service rm missing
    manager | source key --activate
    manager | source rm missing
    manager | stack confine a_b
    manager | stack release missing
    manager | swarm init
    manager | swarm init --force-new-cluster --cert-expiry 1s
    manager | swarm init --force-new-cluster --listen-addr SPARE:2378
    manager | swarm leave
    manager | swarm leave --force
    manager | swarm unlock-key
    manager | swarm update --cert-expiry 1s
    manager | takeover back --yes
    manager | takeover recover --yes --lost x
    manager | unlock-key --rotate
    manager | user revoke ann --serial ff
    manager | user rm missing
    worker | network rotate-keys
    worker | swarm init --force-new-cluster
    worker | swarm join-token --rotate worker
    worker | swarm rotate-keys --yes
    worker | takeover finish --yes
    worker | user rotate-ca --yes
    spare | swarm init --listen-addr SPARE:2378
    spare | swarm leave";

/// These commands show everything that the previews would change.
const STATE: &str = "
    config history -q app
    config ls -q
    identity status --format json
    join-token ls --format json
    cert ls -q --filter status=revoked
    node ls -q --filter role=worker
    secret ls --format json
    secret seal-key --all -q
    service ls -q
    source key
    source ls -q
    stack ls --format json
    swarm inspect --format json
    swarm join-token -q manager
    swarm join-token -q worker
    user ls --format json";

struct Lab {
    manager: Waxseal,
    /// A former manager.
    worker: Waxseal,
    /// Isn't in a cluster.
    spare: Waxseal,
    dir: std::path::PathBuf,
    /// The placeholders in the tables, and their values.
    names: Vec<(&'static str, String)>,
}

#[test]
fn a_dry_run_predicts_the_real_command_and_changes_nothing() -> Result<()> {
    local_scenario("dry-run", |scene| {
        let lab = Lab::new(scene)?;
        let before = lab.state()?;
        for row in lab.rows(PREVIEWS) {
            let (cli, rest) = lab.node(&row)?;
            let (line, expected) = rest.split_once(" | ").context("no preview")?;
            let output = cli.run(&words(&format!("{line} --dry-run")))?;
            let text = output.out() + &output.err();
            ensure!(output.code == 0 && text.contains(expected), "{row}: {text}");
        }
        // The second removal sees the first.
        let twice = words("config rm --dry-run app app");
        let error = lab.manager.cli.fails(&twice)?;
        ensure!(error.contains("config app not found"), "{error}");
        for (before, after) in before.iter().zip(lab.state()?) {
            ensure!(*before == after, "a dry run changed {before} to {after}");
        }
        let _taken = TcpListener::bind(lab.spare.remote().replace(":2377", ":2378"))?;
        let mut differences = Vec::new();
        for row in lab.rows(FAILURES) {
            let (cli, line) = lab.node(&row)?;
            let tried = cli.run(&words(&format!("{line} --dry-run")))?;
            let real = cli.run(&words(line))?;
            let [tried, real] = [tried, real].map(|output| (output.code, output.err()));
            if real.0 == 0 || tried != real {
                differences.push(format!("{row}: {tried:?}, but really {real:?}"));
            }
        }
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    })
}

impl Lab {
    fn new(scene: &Scene) -> Result<Lab> {
        let (manager, worker) = (scene.waxseal("manager")?, scene.waxseal("worker")?);
        let (spare, dir) = (scene.waxseal("spare")?, scene.dir().join("files"));
        fs::create_dir(&dir)?;
        fs::write(dir.join("value"), "one")?;
        fs::write(dir.join("env"), "A=two")?;
        fs::write(dir.join("new.unfinished"), "")?;
        manager.init(&["--availability", "drain"])?;
        let cli = &manager.cli;
        worker.join(
            &cli.ok_line("swarm join-token -q manager")?,
            &manager.remote(),
        )?;
        let own = waxseal_tests::node_id(&manager.engine)?;
        let former = waxseal_tests::node_id(&worker.engine)?;
        cli.ok(&["node", "demote", &former])?;
        eventually("the demotion", SOON, || {
            worker.cli.ok_line("swarm leave --dry-run")
        })?;
        cli.ok_line("join-token create")?;
        let names = vec![
            ("KEY", AGE_KEY.to_owned()),
            ("TOKEN", cli.ok_line("join-token ls -q")?),
            ("OWN", own),
            ("FORMER", former),
            ("SPARE", spare.remote().replace(":2377", "")),
            ("DIR", dir.display().to_string()),
        ];
        let lab = Lab {
            manager,
            worker,
            spare,
            dir,
            names,
        };
        let setup = "
            identity update
            secret create used DIR/value
            secret create generated --driver generate
            config create app DIR/value
            config update --detach app DIR/env
            service create --detach --name web --replicas 0 --secret used -- /bin/true
            source add store --exec
            stack confine shop
            user add ann --role admin";
        for line in lab.rows(setup) {
            lab.manager.cli.ok_line(&line)?;
        }
        Ok(lab)
    }

    fn rows(&self, table: &str) -> Vec<String> {
        let fill = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        let table = self.names.iter().fold(table.trim().to_owned(), fill);
        table.lines().map(|row| row.trim().to_owned()).collect()
    }

    /// Returns the CLI of a row's node, and the rest of the row.
    fn node<'a>(&self, row: &'a str) -> Result<(&Cli, &'a str)> {
        Ok(match row.split_once(" | ").context("no node")? {
            ("manager", rest) => (&self.manager.cli, rest),
            ("worker", rest) => (&self.worker.cli, rest),
            (_, rest) => (&self.spare.cli, rest),
        })
    }

    fn state(&self) -> Result<Vec<String>> {
        let cli = &self.manager.cli;
        let outputs = self.rows(STATE).into_iter().map(|line| cli.ok_line(&line));
        let mut state = outputs.collect::<Result<Vec<_>>>()?;
        let log = cli.ok_line("audit ls -n 1000 --format json")?;
        let records = log.lines().map(serde_json::from_str);
        let records: Vec<Value> = records.collect::<Result<_, _>>()?;
        // This function reads the tokens, and the managers' own work continues.
        let is_requested = |record: &&Value| {
            record["action"] != "swarm.tokens.read" && !record["actor"]["uid"].is_null()
        };
        let records = Vec::from_iter(records.iter().filter(is_requested));
        ensure!(!records.is_empty(), "the setup wasn't recorded");
        state.push(format!("{records:?}"));
        let files = fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name()));
        let files = files.collect::<Result<std::collections::BTreeSet<_>>>()?;
        state.push(format!("{files:?}"));
        state.push(self.spare.cli.run(&["node", "ls"])?.err());
        Ok(state)
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

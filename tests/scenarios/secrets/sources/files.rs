//! Tests generated values, sealed files, and imports, and what a backup keeps of them.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Cli, Scene, Waxseal, eventually, scenario};

use super::{
    SOON, audited, has_value, leaks::Leaks, leave, manager_options, ok, origins, read, rejects,
    rejects_input, stack, version, words, write,
};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn generated_sealed_and_imported_values_reach_tasks_and_survive_a_restore() -> Result<()> {
    scenario("sources-files", |scene| {
        let node = Waxseal::start(scene, "node", &manager_options(scene))?;
        node.init(&["--autolock"])?;
        let mut test = Test {
            scene,
            node,
            leaks: Leaks::new()?,
        };
        let retained = test.a_generated_value_is_retained_until_it_is_purged()?;
        test.a_sealed_file_opens_only_under_its_name()?;
        test.a_confined_stack_opens_only_its_own_files()?;
        let files = test.the_sealing_key_rotates()?;
        test.an_import_is_atomic()?;
        audited(&test.node, &["secret.keys", "secret.purge"])?;
        test.restore()?;
        // The restored cluster has the retained value and both sealing keys.
        test.deploy_generated()?;
        has_value(&test.node, "gen_password", &retained)?;
        for (file, word) in files.iter().zip(["old", "new"]) {
            test.deploy_sealed(file)?;
            has_value(&test.node, "git_key", &test.leaks.value(word))?;
        }
        test.leaks.check(scene, &test.node)?;
        leave(&test.node)
    })
}

struct Test<'s> {
    scene: &'s Scene,
    node: Waxseal,
    leaks: Leaks,
}

impl Test<'_> {
    /// Deploys the stack `gen`, and returns its password.
    fn deploy_generated(&mut self) -> Result<String> {
        let secrets = json!({
            "password": {"driver": "generate"},
            "cookie": {
                "driver": "generate",
                "driver_opts": {"format": "hex", "length": 64, "rotate": "720h"},
            },
        });
        ok(&self.node.docker, &stack(self.scene, "gen", &secrets)?)?;
        let password = eventually("the task runs", SOON, || read(&self.node, "gen_password"))?;
        self.leaks.add("a generated value", &password);
        Ok(password)
    }

    /// Returns the password that is retained at the end.
    fn a_generated_value_is_retained_until_it_is_purged(&mut self) -> Result<String> {
        let (docker, cli) = (self.node.docker.clone(), self.node.cli.clone());
        let create = "secret create --driver generate --label waxseal.source.length=4 short";
        rejects(&docker, create, "length")?;
        // 1. The options decide the format, and a redeploy keeps the value.
        let first = self.deploy_generated()?;
        ensure!(first.len() == 32 && first.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let cookie = read(&self.node, "gen_cookie")?;
        ensure!(cookie.len() == 64 && cookie.bytes().all(|byte| byte.is_ascii_hexdigit()));
        for origin in origins(&self.node)?.secrets {
            let rotates = origin.next_rotation.is_some();
            ensure!(rotates == (origin.name == "gen_cookie"), "{origin:?}");
        }
        ensure!(self.deploy_generated()? == first && version(&self.node, "gen_password")? == 1);
        ok(&cli, "secret regenerate --wait gen_cookie")?;
        let new_cookie = read(&self.node, "gen_cookie")?;
        ensure!(new_cookie != cookie && new_cookie.len() == 64);
        // 2. Removing the stack retains the current values.
        ok(&docker, "stack rm gen")?;
        ensure!(self.node.secret_names()?.is_empty());
        let listed = ok(&cli, "secret ls --retained")?;
        ensure!(listed.contains("gen_password"), listed);
        ensure!(self.deploy_generated()? == first, "the value was lost");
        ensure!(read(&self.node, "gen_cookie")? == new_cookie);
        ensure!(origins(&self.node)?.retained.is_empty());
        // 3. Purging erases one of them.
        ok(&docker, "stack rm gen")?;
        ok(&cli, "secret rm --purge gen_password")?;
        let second = self.deploy_generated()?;
        ensure!(second != first, "the value wasn't erased");
        ensure!(read(&self.node, "gen_cookie")? == new_cookie);
        ok(&docker, "stack rm gen")?;
        Ok(second)
    }

    /// Seals a marker value. `arguments` start with the secret's name.
    fn seal(&self, cli: &Cli, arguments: &str, word: &str) -> Result<String> {
        let line = format!("secret seal {arguments}");
        let file = cli.ok_with_input(&words(&line), self.leaks.value(word).as_bytes())?;
        Ok(file + "\n")
    }

    fn sealed_stack(&self, file: &str) -> Result<String> {
        let path = write(self.scene, "key.sealed", file)?;
        stack(self.scene, "git", &json!({"key": {"file": path}}))
    }

    fn deploy_sealed(&self, file: &str) -> Result<()> {
        ok(&self.node.docker, &self.sealed_stack(file)?).map(drop)
    }

    fn a_sealed_file_opens_only_under_its_name(&self) -> Result<()> {
        let (node, docker) = (&self.node, &self.node.docker);
        let key = ok(&node.cli, "secret seal-key")?;
        // No daemon listens on this client's socket.
        let offline = Waxseal::prepare(self.scene, "laptop", &Default::default())?
            .cli
            .clone();
        let file = self.seal(&offline, &format!("git_key --key {key}"), "one")?;
        // 1. A file that can't be opened is never stored as it is.
        rejects_input(docker, "secret create other -", &file, "git_key, not other")?;
        rejects_input(docker, "config create git_key -", &file, "sealed")?;
        let truncated = &file[..file.len() / 2];
        rejects_input(docker, "secret create git_key -", truncated, "sealed")?;
        // 2. Sealing the same value again gives another file, but not another version.
        self.deploy_sealed(&file)?;
        has_value(node, "git_key", &self.leaks.value("one"))?;
        let again = self.seal(&node.cli, "git_key", "one")?;
        ensure!(again != file, "sealing is deterministic");
        self.deploy_sealed(&again)?;
        ensure!(version(node, "git_key")? == 1);
        // 3. A changed file makes a new version, even after Git has converted its line endings.
        let changed = self.seal(&node.cli, "git_key", "two")?;
        self.deploy_sealed(&changed.replace('\n', "\r\n"))?;
        has_value(node, "git_key", &self.leaks.value("two"))?;
        let changed = self.seal(&node.cli, "git_key", "three")?;
        let update = words("secret update git_key -");
        node.cli.ok_with_input(&update, changed.as_bytes())?;
        has_value(node, "git_key", &self.leaks.value("three"))
    }

    fn a_confined_stack_opens_only_its_own_files(&self) -> Result<()> {
        let node = &self.node;
        ok(&node.cli, "stack confine shop")?;
        let alice = node.add_user("alice", &words("--role deployer --stack shop"))?;
        let own = self.seal(&alice.cli, "shop_key", "own")?;
        let create = words("secret create shop_key -");
        alice.docker.ok_with_input(&create, own.as_bytes())?;
        let other = self.seal(&node.cli, "bank_key", "other")?;
        let labeled = "secret create --label com.docker.stack.namespace=shop bank_key -";
        for (cli, line, reason) in [
            (&alice.docker, "secret create shop_stolen -", "sealed for"),
            (&alice.docker, "secret create bank_key -", "bank_key"),
            (&alice.docker, labeled, "bank_key"),
            (&alice.cli, "secret update shop_key -", "sealed for"),
        ] {
            rejects_input(cli, line, &other, reason)?;
        }
        let import = "secret import --prefix shop_ -";
        rejects_input(&alice.cli, import, &format!("x='{other}'\n"), "sealed for")?;
        rejects(&alice.cli, "secret seal-key --rotate", "deployer role")?;
        ensure!(node.secret_names()? == ["git_key", "shop_key"]);
        ensure!(version(node, "shop_key")? == 1);
        Ok(())
    }

    /// Returns a file for the previous key and a file for the current key.
    fn the_sealing_key_rotates(&self) -> Result<[String; 2]> {
        let cli = &self.node.cli;
        let first_key = ok(cli, "secret seal-key")?;
        let first = self.seal(cli, "git_key", "first")?;
        ok(cli, "secret seal-key --rotate")?;
        let old = self.seal(cli, "git_key", "old")?;
        ok(cli, "secret seal-key --rotate")?;
        let new = self.seal(cli, "git_key", "new")?;
        self.deploy_sealed(&first)?;
        has_value(&self.node, "git_key", &self.leaks.value("first"))?;
        // Removing a key stops its files from opening, but keeps the secrets that came from them.
        let current = ok(cli, "secret seal-key")?;
        let remove = |key| format!("secret seal-key --remove {key}");
        rejects(cli, &remove(&current), "current")?;
        ok(cli, &remove(&first_key))?;
        rejects(
            &self.node.docker,
            &self.sealed_stack(&first)?,
            "was removed",
        )?;
        ensure!(read(&self.node, "git_key")? == self.leaks.value("first"));
        Ok([old, new])
    }

    fn an_import_is_atomic(&self) -> Result<()> {
        let (node, value) = (&self.node, |word| self.leaks.value(word));
        let import = |flags: &str, file: &str| {
            let line = format!("secret import --prefix env_ {flags} -");
            node.cli.ok_with_input(&words(&line), file.as_bytes())
        };
        let (a, b, changed) = (value("a"), value("b"), value("changed"));
        let file = format!("\u{feff}# A comment\r\nexport A={a} # why\r\nB=\"{b}\r\nend\"\r\n");
        let before = node.secret_names()?;
        // 1. A dry run changes nothing.
        let plan = import("--dry-run", &file)?;
        ensure!(plan.contains("env_A") && plan.contains("env_B"), plan);
        ensure!(node.secret_names()? == before);
        import("", &file)?;
        let external = |name| json!({"external": true, "name": name});
        let secrets = json!({"A": external("env_A"), "B": external("env_B")});
        ok(&node.docker, &stack(self.scene, "env", &secrets)?)?;
        has_value(node, "env_A", &a)?;
        has_value(node, "env_B", &format!("{b}\nend"))?;
        // 2. A bad line stops the import, whether the CLI or the manager finds it.
        let before = node.secret_names()?;
        let good = format!("A={changed}\nC={changed}\n");
        let sealed = self.seal(&node.cli, "another_name", "d")?;
        for (bad, reason) in [
            (format!("D=\"{changed}\n"), "line 3"),
            (format!("{changed}\n"), "line 3"),
            (format!("D='{sealed}'\n"), "env_D"),
        ] {
            let line = "secret import --prefix env_ -";
            rejects_input(&node.cli, line, &format!("{good}{bad}"), reason)?;
        }
        import("--dry-run", &good)?;
        ensure!(node.secret_names()? == before && version(node, "env_A")? == 1);
        // 3. Only changed values get new versions.
        let file = format!("{good}B='{b}\nend'\n");
        let outcomes: Vec<Value> = serde_json::from_str(&import("--format json", &file)?)?;
        for (name, expected) in [("A", "updated"), ("B", "unchanged"), ("C", "created")] {
            let name = format!("env_{name}");
            let outcome = outcomes.iter().find(|outcome| outcome["name"] == name);
            ensure!(
                outcome.context(name)?["outcome"] == expected,
                "{outcomes:?}"
            );
        }
        has_value(node, "env_A", &changed)
    }

    /// Replaces the manager with a new one that was restored from a backup.
    fn restore(&mut self) -> Result<()> {
        let key = write(self.scene, "unlock-key", &self.node.unlock_key()?)?;
        let backup = self.node.dir().join("backup").display().to_string();
        ok(&self.node.cli, &format!("backup create {backup}"))?;
        self.leaks.check(self.scene, &self.node)?;
        leave(&self.node)?;
        self.node = Waxseal::start(self.scene, "restored", &manager_options(self.scene))?;
        let address = self.node.remote();
        let restore = format!(
            "backup restore --advertise-addr {address} --listen-addr {address} \
             --unlock-key-file {key} {backup}"
        );
        ok(&self.node.cli, &restore).map(drop)
    }
}

//! Tests both KV engines and both login methods against a real Vault server.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Scene, Waxseal, eventually, scenario};

use super::{
    SOON, audited, create_line, first_refreshes, has_value, leaks::Leaks, leave, manager_options,
    metric, ok, read, refresh_status, rejects, server::Vault, stack, version, warns, words, write,
};

const JWT_LOGIN: &str = "auth/jwt/login";
const APPROLE_LOGIN: &str = "auth/approle/login";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn secrets_follow_vault_and_keep_their_values_when_it_fails() -> Result<()> {
    scenario("sources-vault", |scene| {
        let node = Waxseal::start(scene, "node", &manager_options(scene))?;
        node.init(&["--autolock"])?;
        let mut test = Test {
            scene,
            node,
            vault: Vault::start(scene, scene.address(), Vec::new())?,
            leaks: Leaks::new()?,
        };
        test.add_sources()?;
        test.mistakes_fail_the_deploy()?;
        test.tasks_follow_both_engines()?;
        test.a_rollback_survives()?;
        test.a_deleted_version_keeps_the_value()?;
        test.expired_and_revoked_tokens_are_replaced()?;
        test.the_login_key_rotates()?;
        test.redirects_lead_only_to_known_addresses()?;
        test.a_confined_stack_reads_only_its_own_paths()?;
        test.a_sealed_vault_delays_nothing()?;
        test.refreshes_commit_only_changes()?;
        test.nothing_leaks()?;
        leave(&test.node)
    })
}

/// A manager with two sources: `corp` is a KV 2 engine with JWT logins, and `legacy` is a KV 1
/// engine with AppRole.
struct Test<'s> {
    scene: &'s Scene,
    node: Waxseal,
    vault: Vault,
    leaks: Leaks,
}

impl Test<'_> {
    fn add_sources(&self) -> Result<()> {
        let (node, vault) = (&self.node, &self.vault);
        for (mount, version) in [("secret", "2"), ("kv", "1")] {
            let engine = json!({"type": "kv", "options": {"version": version}});
            vault.put(&format!("sys/mounts/{mount}"), &engine)?;
        }
        // A new KV 2 engine rejects writes for a moment.
        eventually("the engine is ready", SOON, || self.store("one"))?;
        let key = json!({"key": self.leaks.value("key")});
        for path in ["app/api", "shop/api", "shopping/api", "bank/api"] {
            vault.put(&format!("kv/{path}"), &key)?;
            vault.put(&format!("secret/data/{path}"), &json!({"data": key}))?;
        }
        vault.trust(node, &["corp", "standby"], &["secret/data/STACK/*"])?;
        vault.add_policy("legacy", ["kv/*".to_owned()].into_iter())?;
        vault.put("sys/auth/approle", &json!({"type": "approle"}))?;
        let role = json!({"role_id": "legacy-role", "token_policies": ["legacy"]});
        vault.put("auth/approle/role/legacy", &role)?;
        let secret_id = self.leaks.value("secret-id");
        let path = "auth/approle/role/legacy/custom-secret-id";
        vault.put(path, &json!({"secret_id": secret_id}))?;
        // Until the last step, secrets are refreshed only on request.
        let flags = format!(
            "--vault {} --ca-cert {} --refresh 1h",
            vault.url, vault.ca_cert
        );
        let add = format!("source add corp {flags} --jwt-role waxseal");
        ok(&node.cli, &add)?;
        let add = format!(
            "source add legacy {flags} --mount kv --role-id legacy-role --secret-id-file -"
        );
        let input = format!("{secret_id}\n");
        node.cli.ok_with_input(&words(&add), input.as_bytes())?;
        Ok(())
    }

    /// Stores a new version of `app/db` in the KV 2 engine.
    fn store(&self, word: &str) -> Result<()> {
        let data = json!({"user": format!("user-{word}"), "password": self.leaks.value(word)});
        let body = json!({"data": data});
        self.vault.put("secret/data/app/db", &body).map(drop)
    }

    fn has_password(&self, word: &str) -> Result<()> {
        has_value(&self.node, "app_password", &self.leaks.value(word))
    }

    fn deploy(&self) -> Result<()> {
        let secrets = json!({
            "user": {"driver": "corp", "driver_opts": {"ref": "app/db", "field": "user"}},
            "password": {"driver": "corp", "driver_opts": {"ref": "app/db", "field": "password"}},
            "key": {"driver": "legacy", "driver_opts": {"ref": "app/api"}},
        });
        ok(&self.node.docker, &stack(self.scene, "app", &secrets)?).map(drop)
    }

    fn refresh(&self, arguments: &str) -> Result<String> {
        ok(&self.node.cli, &format!("secret refresh {arguments}"))
    }

    fn mistakes_fail_the_deploy(&self) -> Result<()> {
        let (node, url) = (&self.node, &self.vault.url);
        let add = format!("source add untrusted --vault {url} --jwt-role waxseal");
        ok(&node.cli, &add)?;
        for (driver, options, reason) in [
            ("nowhere", json!({"ref": "app/db"}), "nowhere"),
            ("untrusted", json!({"ref": "app/api"}), "certificate"),
            ("corp", json!({"ref": "app/missing"}), "app/missing"),
            ("corp", json!({"ref": "app/db"}), "field"),
            ("corp", json!({"ref": "app/db", "field": "typo"}), "typo"),
            ("corp", json!({"ref": "app/db", "feild": "user"}), "feild"),
            // The stack's name is the token's subject, which Vault's policy limits to `app/`.
            ("corp", json!({"ref": "bank/api"}), "denied"),
        ] {
            let secrets = json!({"bad": {"driver": driver, "driver_opts": options}});
            rejects(&node.docker, &stack(self.scene, "app", &secrets)?, reason)?;
        }
        ensure!(node.secret_names()?.is_empty(), "a secret was created");
        ok(&node.cli, "source rm untrusted").map(drop)
    }

    fn tasks_follow_both_engines(&self) -> Result<()> {
        let node = &self.node;
        self.deploy()?;
        self.has_password("one")?;
        has_value(node, "app_key", &self.leaks.value("key"))?;
        let inspect = "secret inspect --format {{.Spec.Driver.Name}} app_key";
        ensure!(ok(&node.docker, inspect)? == "legacy");
        rejects(&node.cli, "source rm corp", "app_")?;
        let tasks = ok(&node.docker, "stack ps -q app")?;
        first_refreshes(std::slice::from_ref(node))?;
        // 1. Fields of the same path come from one read, and change together.
        self.store("two")?;
        let reads = self.vault.requests("secret/data/app/db")?.len();
        self.refresh("--wait app_user")?;
        ensure!(read(node, "app_user")? == "user-two");
        self.has_password("two")?;
        ensure!(self.vault.requests("secret/data/app/db")?.len() == reads + 1);
        // 2. Multi-line values arrive unchanged.
        let key = format!("{}\n\"é\"\n", self.leaks.value("new-key"));
        self.vault.put("kv/app/api", &json!({"key": key}))?;
        self.refresh("--wait --source legacy")?;
        ensure!(read(node, "app_key")? == key);
        ensure!(ok(&node.docker, "stack ps -q app")? == tasks, "new tasks");
        Ok(())
    }

    fn a_rollback_survives(&self) -> Result<()> {
        let node = &self.node;
        ok(&node.cli, "secret rollback --wait app_password")?;
        self.refresh("--all")?;
        self.deploy()?;
        self.refresh("app_password")?;
        ensure!(version(node, "app_password")? == 1);
        self.has_password("one")?;
        // The rollback ends with `--force`, or when the value in Vault changes.
        self.refresh("--force app_password")?;
        self.has_password("two")?;
        ok(&node.cli, "secret rollback --to 1 --wait app_password")?;
        self.store("three")?;
        self.refresh("app_password")?;
        self.has_password("three")
    }

    fn a_deleted_version_keeps_the_value(&self) -> Result<()> {
        let node = &self.node;
        let before = version(node, "app_password")?;
        for (path, reason) in [("data", "deleted"), ("metadata", "app/db")] {
            let path = format!("secret/{path}/app/db");
            self.vault.call("DELETE", &path, &json!({}))?;
            rejects(&node.cli, "secret refresh app_password", reason)?;
            ensure!(version(node, "app_password")? == before);
        }
        // Vault's version numbers start at 1 again.
        self.store("four")?;
        self.refresh("app_password")?;
        self.has_password("four")
    }

    fn expired_and_revoked_tokens_are_replaced(&self) -> Result<()> {
        let vault = &self.vault;
        let role = json!({"token_ttl": "3s"});
        vault.put("auth/approle/role/legacy", &role)?;
        let logins = || -> Result<[usize; 2]> {
            let jwt = vault.requests(JWT_LOGIN)?.len();
            Ok([jwt, vault.requests(APPROLE_LOGIN)?.len()])
        };
        // 1. Valid tokens are reused.
        let [jwt, approle] = logins()?;
        self.refresh("--all")?;
        ensure!(logins()? == [jwt, approle], "it logged in again");
        // 2. The manager can't know that a token was revoked until Vault rejects it.
        vault.put("sys/leases/revoke-prefix/auth", &json!({"sync": true}))?;
        self.refresh("--all")?;
        ensure!(logins()? == [jwt + 1, approle + 1]);
        // 3. The new AppRole token expires.
        let login = vault.requests(APPROLE_LOGIN)?.pop().context("no login")?;
        let token = json!({"token": login["response"]["auth"]["client_token"]});
        eventually("the token expires", SOON, || {
            let error = vault.put("auth/token/lookup", &token).err();
            let error = error.context("it is valid")?;
            ensure!(error.to_string().contains("bad token"), error);
            Ok(())
        })?;
        let role = json!({"token_ttl": "1h"});
        vault.put("auth/approle/role/legacy", &role)?;
        self.refresh("--all")?;
        ensure!(logins()? == [jwt + 1, approle + 2]);
        Ok(())
    }

    fn the_login_key_rotates(&self) -> Result<()> {
        let (cli, vault) = (&self.node.cli, &self.vault);
        let log_in_again = || {
            vault.put("sys/leases/revoke-prefix/auth/jwt", &json!({"sync": true}))?;
            self.refresh("app_password")
        };
        let old = ok(cli, "source key")?;
        ok(cli, "source key --rotate")?;
        log_in_again().context("the new key signs too early")?;
        vault.trust_keys(&ok(cli, "source key")?)?;
        log_in_again()?;
        let new = ok(cli, "source key --activate")?;
        ensure!(new != old && ok(cli, "source key")? == new, "{new}");
        log_in_again().context("Vault ignored the second key")?;
        vault.trust_keys(&new)?;
        log_in_again().map(drop)
    }

    fn redirects_lead_only_to_known_addresses(&self) -> Result<()> {
        let (node, vault) = (&self.node, &self.vault);
        let standby = vault.standby()?;
        let (first, second) = (&standby.url, &vault.url);
        let add = format!(
            "source add standby --vault {first} --ca-cert {} --jwt-role waxseal",
            vault.ca_cert
        );
        ok(&node.cli, &add)?;
        let create = create_line("moved", "standby", "app/api");
        let create = format!("{create} --label com.docker.stack.namespace=app");
        let logins = vault.requests(JWT_LOGIN)?.len();
        rejects(&node.docker, &create, "redirect")?;
        ensure!(vault.requests(JWT_LOGIN)?.len() == logins, "it followed");
        let update = format!("source update standby --vault {first} --vault {second}");
        ok(&node.cli, &update)?;
        let redirects = standby.redirects();
        ok(&node.docker, &create)?;
        ensure!(standby.redirects() > redirects, "nothing was redirected");
        ok(&node.docker, "secret rm moved")?;
        ok(&node.cli, "source rm standby").map(drop)
    }

    fn a_confined_stack_reads_only_its_own_paths(&self) -> Result<()> {
        let (admin, vault) = (&self.node.cli, &self.vault);
        ok(admin, "stack confine shop")?;
        let role = words("--role deployer --stack shop");
        let alice = self.node.add_user("alice", &role)?;
        // 1. The AppRole can read every path, so only the grant protects other stacks.
        let own = create_line("shop_key", "legacy", "shop/api");
        rejects(&alice.docker, &own, "waxseal source allow")?;
        let grant = "source allow legacy --stack shop --prefix shop/";
        rejects(&alice.cli, grant, "deployer role")?;
        ok(admin, grant)?;
        ok(&alice.docker, &own)?;
        for reference in ["bank/api", "shopping/api", "shop/../bank/api"] {
            let create = create_line("shop_stolen", "legacy", reference);
            for docker in [&alice.docker, &self.node.docker] {
                rejects(docker, &create, "shop_stolen isn't allowed")?;
            }
        }
        // 2. A deploy can't point an existing secret at another path.
        let deploy = |reference: &str| {
            let secret = json!({"driver": "legacy", "driver_opts": {"ref": reference}});
            let stack = json!({"version": "3.8", "secrets": {"api": secret}});
            let file = write(self.scene, "shop.yml", &stack.to_string())?;
            anyhow::Ok(format!("stack deploy -c {file} shop"))
        };
        ok(&alice.docker, &deploy("shop/api")?)?;
        rejects(&alice.docker, &deploy("bank/api")?, "bank/api")?;
        for path in ["kv/bank/api", "kv/shopping/api"] {
            ensure!(vault.requests(path)?.is_empty(), "{path} was read");
        }
        // 3. With JWT logins, Vault's policy applies even if a grant is too wide.
        ok(admin, "source allow corp --stack shop --prefix bank/")?;
        let create = create_line("shop_stolen", "corp", "bank/api");
        rejects(&alice.docker, &create, "denied")?;
        // 4. A deployer sees and refreshes only its own secrets.
        let listed = ok(&alice.cli, "secret ls")?;
        ensure!(
            listed.contains("legacy") && !listed.contains("app_"),
            listed
        );
        rejects(&alice.cli, "secret refresh app_key", "not found")?;
        ok(&alice.cli, "secret refresh shop_key")?;
        // 5. Every refresh checks the grant again.
        ok(admin, "source allow legacy --stack shop --remove")?;
        rejects(&alice.cli, "secret refresh shop_key", "may not read")?;
        ok(&alice.docker, "secret rm shop_key shop_api").map(drop)
    }

    fn a_sealed_vault_delays_nothing(&self) -> Result<()> {
        let node = &self.node;
        let source_metric =
            |name| metric(node, &format!("waxseal_source_{name}{{source=\"corp\"}}"));
        self.refresh("--all")?;
        let success = source_metric("last_success_timestamp_seconds")?;
        ensure!(success > 1e9 && source_metric("failing_secrets")? == 0.0);
        self.vault.put("sys/seal", &json!({}))?;
        // 1. The failure is visible everywhere, along with the last success.
        rejects(&node.cli, "secret refresh --source corp", "sealed")?;
        let status = refresh_status(node, "app_password")?;
        ensure!(
            status.failing && status.last_success.is_some(),
            "{status:?}"
        );
        let listed = ok(&node.cli, "secret ls")?;
        let row = listed.lines().find(|row| row.contains("app_password"));
        let is_shown = row.is_some_and(|row| row.contains("corp") && row.contains("sealed"));
        ensure!(is_shown, listed);
        // Vault is sealed after every restart, so this isn't a warning yet.
        let finding = node.finds("secret_refresh_failing")?;
        ensure!(finding["severity"] == "notice", "{finding}");
        ensure!(source_metric("secrets")? == 2.0 && source_metric("failing_secrets")? == 2.0);
        ensure!(source_metric("last_success_timestamp_seconds")? >= success);
        ensure!(source_metric("last_error_timestamp_seconds")? >= success);
        // 2. Only new secrets need Vault. Redeploys and new tasks don't.
        let create = create_line("new", "legacy", "app/api");
        rejects(&node.docker, &create, "sealed")?;
        self.deploy()?;
        ok(&node.docker, "service scale --detach app_reader=2")?;
        self.has_password("four")?;
        // 3. The finding ends with the outage.
        self.vault.unseal()?;
        self.refresh("--all")?;
        warns(node, "secret_refresh_failing", false)?;
        node.clears("secret_refresh_failing")?;
        ensure!(source_metric("failing_secrets")? == 0.0);
        Ok(())
    }

    fn refreshes_commit_only_changes(&self) -> Result<()> {
        let node = &self.node;
        ok(&node.cli, "source update corp --refresh 1s")?;
        self.store("five")?;
        self.has_password("five")?;
        let index = || metric(node, "waxseal_raft_log_index{entry=\"last\"}");
        let reads = || anyhow::Ok(self.vault.requests("secret/data/app/db")?.len());
        // The tasks' confirmations of the last change can still be on their way to the log.
        eventually("two refreshes commit nothing", SOON, || {
            let (before, first) = (index()?, reads()?);
            eventually("the third refresh starts", SOON, || {
                ensure!(reads()? >= first + 3, "it hasn't");
                Ok(())
            })?;
            ensure!(index()? == before, "the log grew");
            Ok(())
        })
    }

    fn nothing_leaks(&mut self) -> Result<()> {
        let actions = [
            "source.create",
            "source.update",
            "source.remove",
            "secret.refresh",
        ];
        audited(&self.node, &actions)?;
        // The first characters of every token that a login returns, and of every login token.
        let text = |value: &Value, length| {
            let text = value.as_str().and_then(|text| text.get(..length));
            text.map(str::to_owned).context("no credential")
        };
        let login = self.vault.requests(JWT_LOGIN)?.pop().context("no login")?;
        let token = text(&login["response"]["auth"]["client_token"], 9)?;
        self.leaks.add("a Vault token", &token);
        let jwt = text(&login["request"]["data"]["jwt"], 24)?;
        self.leaks.add("a login token", &jwt);
        self.leaks.check(self.scene, &self.node)
    }
}

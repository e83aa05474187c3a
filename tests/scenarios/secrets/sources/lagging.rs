//! Tests a source whose servers disagree. A second Vault server stands in for a lagging standby.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{eventually, scenario};

use super::{SOON, has_value, leave, ok, rejects, server::Vault, stack, write};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_secret_never_goes_back_to_an_older_kv_version() -> Result<()> {
    scenario("sources-lagging", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        let start = || Vault::start(scene, scene.address(), Vec::new());
        let (behind, active) = (start()?, start()?);
        let mut roots = String::new();
        for (vault, version) in [(&behind, "2"), (&active, "1")] {
            vault.put(
                "sys/mounts/secret",
                &json!({"type": "kv", "options": {"version": version}}),
            )?;
            vault.trust(&node, &["corp"], &["secret/*"])?;
            vault.put(
                "auth/jwt/role/waxseal",
                &json!({"role_type": "jwt", "token_num_uses": 1}),
            )?;
            roots += &fs::read_to_string(&vault.ca_cert)?;
        }
        let store = |vault: &Vault, data: Value| {
            eventually("Vault stores the value", SOON, || {
                vault.put("secret/data/db", &json!({"data": data}))
            })
        };
        let leaked = json!({"pw": "leaked", "fax": "1"});
        active.put("secret/db", &leaked)?;
        store(&behind, leaked)?;
        let flags = format!(
            "--ca-cert {} --jwt-role waxseal --refresh 1h",
            write(scene, "roots", &roots)?
        );
        ok(
            &node.cli,
            &format!(
                "source add corp --vault {} --vault {} {flags}",
                active.url, behind.url
            ),
        )?;
        ok(
            &node.docker,
            &stack(
                scene,
                "shop",
                &json!({"pw": {"driver": "corp", "driver_opts": {"ref": "db", "field": "pw"}}}),
            )?,
        )?;
        ok(
            &node.cli,
            "secret create shop_fax --driver corp --opt ref=db --opt field=fax \
             -l com.docker.stack.namespace=shop",
        )?;

        // 1. Neither an upgraded mount nor a deleted field that no task uses fails the refresh.
        active.put(
            "sys/mounts/secret/tune",
            &json!({"options": {"version": "2"}}),
        )?;
        store(&active, json!({"pw": "fresh"}))?;
        ok(&node.cli, "secret refresh shop_pw")?;
        has_value(&node, "shop_pw", "fresh")?;

        // 2. Even a new leader recognizes the older version.
        active.put("sys/seal", &json!({}))?;
        node.restart()?;
        node.reaches("active")?;
        rejects(&node.cli, "secret refresh --force shop_pw", "older value")?;
        has_value(&node, "shop_pw", "fresh")?;

        // 3. An operator can accept it.
        let said = ok(&node.cli, "secret refresh --accept-older shop_pw")?;
        ensure!(said.contains("shop_pw: updated"), "{said}");
        has_value(&node, "shop_pw", "leaked")?;

        // 4. Fields that were rolled back together return together when one of them is corrected.
        store(&behind, json!({"pw": "paired", "fax": "typo"}))?;
        ok(&node.cli, "secret refresh shop_pw")?;
        ok(&node.cli, "secret rollback shop_pw shop_fax")?;
        has_value(&node, "shop_pw", "leaked")?;
        store(&behind, json!({"pw": "paired", "fax": "2"}))?;
        ok(&node.cli, "secret refresh shop_fax")?;
        has_value(&node, "shop_pw", "paired")?;

        // 5. A refresh finds the newest value, although the server that responded last is behind.
        active.unseal()?;
        for value in ["third", "fourth", "newest"] {
            store(&active, json!({"pw": value, "fax": "2"}))?;
        }
        ok(&node.cli, "secret refresh shop_pw")?;
        has_value(&node, "shop_pw", "newest")?;
        leave(&node)
    })
}

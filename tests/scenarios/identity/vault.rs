//! Tests logging in to Vault with a task's token file.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;
use waxseal_tests::{Running, Scene, Waxseal, eventually, run, scenario};

use super::{NATIVE, SOON, create, files::directory, leave, run_line, running_task, spiffe_id};
use crate::{api::tcp::Authority, installed::installed};

const ROOT_TOKEN: &str = "root";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn vault_accepts_a_token_file_before_and_after_a_key_rotation() -> Result<()> {
    scenario("identity-vault", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let site = Site::start(scene)?;
        node.cli
            .ok(&["identity", "update", "--issuer", &site.url])?;
        let labels = "--label waxseal.identity.jwt.vault=vault --label waxseal.identity.jwt.x=x";
        create(&node, "web", labels, &NATIVE)?;
        create(&node, "other", labels, &NATIVE)?;
        let web = running_task(&node, "web")?;
        let token = directory(web.pid).join("vault.jwt");
        site.publish(&node)?;
        let vault = Vault::start(scene)?;
        vault.trust(&site, &spiffe_id(&node, "web")?)?;
        // 1. Vault rejects another audience and another service.
        vault.rejects(&directory(web.pid).join("x.jwt"), "audience")?;
        let other = directory(running_task(&node, "other")?.pid);
        vault.rejects(&other.join("vault.jwt"), "subject")?;
        // 2. It accepts the right token, and gets the claims.
        let login = vault.login(&token)?;
        let metadata = &login["auth"]["metadata"];
        ensure!(metadata["task"] == *web.id, "{metadata}");
        // 3. A new key is published first, and doesn't sign yet.
        let old_token = scene.dir().join("old.jwt");
        fs::copy(&token, &old_token)?;
        let old_key = key_id(&token)?;
        run_line(&node.cli, "identity rotate-jwt")?;
        site.publish(&node)?;
        run_line(&node.cli, "identity renew web")?;
        ensure!(key_id(&token)? == old_key, "the new key signs too early");
        vault.login(&token)?;
        // 4. After the switch, Vault accepts tokens from both keys.
        run_line(&node.cli, "identity rotate-jwt --activate")?;
        eventually("the token has the new key", SOON, || {
            ensure!(key_id(&token)? != old_key, "it has the old key");
            Ok(())
        })?;
        vault.login(&token)?;
        site.publish(&node)?;
        vault.login(&old_token)?;
        leave(&node)
    })
}

/// Returns the ID of the key that signed the token in a file.
fn key_id(file: &Path) -> Result<String> {
    let token = fs::read_to_string(file)?;
    let (header, _) = token.split_once('.').context("not a token")?;
    let header: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header)?)?;
    Ok(header["kid"].as_str().context("no key ID")?.to_owned())
}

/// A static web host for the discovery document.
struct Site {
    url: String,
    dir: PathBuf,
    root: PathBuf,
    _server: Running,
}

impl Site {
    fn start(scene: &Scene) -> Result<Site> {
        let address = scene.address();
        let authority = Authority::new(scene, "authority")?;
        let extensions = format!("subjectAltName=IP:{address}\nextendedKeyUsage=serverAuth");
        authority.issue("site", &extensions, 10)?;
        let dir = scene.dir().join("site");
        fs::create_dir(&dir)?;
        let line = format!(
            "openssl s_server -WWW -accept {address}:8443 -cert ../authority/site/cert.pem \
             -key ../authority/site/key.pem"
        );
        let words = ["env", "-C", &dir.to_string_lossy()].map(str::to_owned);
        let words = words.into_iter().chain(line.split(' ').map(str::to_owned));
        let log = scene.dir().join("site.log");
        let server = Running::start(&words.collect::<Vec<_>>(), &[], &log)?;
        eventually("the site is listening", SOON, || {
            Ok(std::net::TcpStream::connect((address, 8443))?)
        })?;
        Ok(Site {
            url: format!("https://{address}:8443"),
            dir,
            root: authority.dir.join("ca.pem"),
            _server: server,
        })
    }

    fn publish(&self, node: &Waxseal) -> Result<()> {
        let dir = self.dir.to_string_lossy();
        node.cli.ok(&["identity", "oidc", &dir]).map(drop)
    }
}

/// A Vault server in development mode.
struct Vault {
    program: PathBuf,
    dir: PathBuf,
    url: String,
    _server: Running,
}

impl Vault {
    fn start(scene: &Scene) -> Result<Vault> {
        let program = installed("identity/env/bin/vault", "tests/identity/install")?;
        let dir = scene.dir().join("vault");
        fs::create_dir(&dir)?;
        let address = format!("{}:8200", scene.address());
        let words = [
            &*program.to_string_lossy(),
            "server",
            "-dev",
            "-dev-no-store-token",
            &format!("-dev-root-token-id={ROOT_TOKEN}"),
            &format!("-dev-listen-address={address}"),
        ];
        let home = dir.display().to_string();
        let home = [("HOME", &*home)];
        let server = Running::start(&words.map(str::to_owned), &home, &dir.join("log"))?;
        let vault = Vault {
            program,
            dir,
            url: format!("http://{address}"),
            _server: server,
        };
        eventually("Vault is ready", SOON, || {
            let log = fs::read_to_string(vault.dir.join("log"))?;
            ensure!(log.contains("Root Token:"), "{log}");
            Ok(())
        })?;
        Ok(vault)
    }

    fn run(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.program);
        command.args(words).env_clear().env("HOME", &self.dir);
        command.envs([("VAULT_ADDR", &*self.url), ("VAULT_TOKEN", ROOT_TOKEN)]);
        let output = run(&mut command, SOON)?;
        ensure!(output.code == 0, "vault {words:?}: {}", output.err());
        Ok(output.out())
    }

    /// Lets one service log in as the role `web`, with the commands from the manual.
    fn trust(&self, site: &Site, spiffe_id: &str) -> Result<()> {
        self.run(&["auth", "enable", "jwt"])?;
        self.run(&[
            "write",
            "auth/jwt/config",
            &format!("oidc_discovery_url={}", site.url),
            &format!("oidc_discovery_ca_pem=@{}", site.root.display()),
        ])?;
        self.run(&[
            "write",
            "auth/jwt/role/web",
            "role_type=jwt",
            "user_claim=sub",
            "bound_audiences=vault",
            &format!("bound_subject={spiffe_id}"),
            "claim_mappings=task_id=task",
        ])?;
        Ok(())
    }

    fn login(&self, token: &Path) -> Result<Value> {
        let jwt = format!("jwt=@{}", token.display());
        let text = self.run(&["write", "-format=json", "auth/jwt/login", "role=web", &jwt])?;
        Ok(serde_json::from_str(&text)?)
    }

    fn rejects(&self, token: &Path, reason: &str) -> Result<()> {
        let error = self
            .login(token)
            .err()
            .context("Vault accepted the token")?;
        ensure!(error.to_string().contains(reason), "{error}");
        Ok(())
    }
}

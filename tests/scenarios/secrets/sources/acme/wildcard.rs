//! Tests DNS challenges with BIND and `examples/secret-sources/update-dns`, at a CA that requires
//! external account binding.

use std::{fs, net::Ipv4Addr, path::PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{NetworkNamespace, Running, Scene, Waxseal, eventually, scenario};

use super::{
    LONG_LIFETIME, openssl, output,
    pebble::{BINDING_KEY, DNS_PORT, Pebble},
    program,
};
use crate::{
    installed::installed,
    secrets::sources::{
        SOON, create_line, leaks::Leaks, leave, manager_options, ok, read, rejects, stack, words,
        write,
    },
};

const TSIG_KEY: &str = r#"key "acme" {
    algorithm hmac-sha256;
    secret "dGhpcnR5LXR3by1ieXRlcy1mb3ItYS10ZXN0LXpvbmU=";
};
"#;
/// Runs a copy of nsupdate with a copy of its libraries.
const NSUPDATE: &str = r#"#!/bin/sh
home=${0%/*}/acme
exec "$home"/lib/ld-*.so* --library-path "$home/lib" "$home/bin/nsupdate" "$@"
"#;
/// The TXT record belongs to another ACME client, and must survive.
const ZONE: &str = "$TTL 60
@ SOA ns hostmaster 1 60 60 60 60
@ NS ns
ns A 127.0.0.1
_acme-challenge.shop TXT other
";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_confined_stack_gets_a_wildcard_for_its_own_domain_and_no_key_leaks() -> Result<()> {
    scenario("acme-wildcard", |scene| {
        NetworkNamespace::new(scene)?.run(|| {
            let key = write(scene, "tsig.key", TSIG_KEY)?;
            let bind = Bind::start(scene, &key)?;
            let pebble = Pebble::start(scene, Ipv4Addr::LOCALHOST, LONG_LIFETIME, true)?;
            let node = start_manager(scene, &key)?;
            add_bound_source(scene, &node, &pebble)?;
            only_granted_names_are_accepted(&node)?;
            ensure!(pebble.orders()? == 0, "a rejected secret caused an order");
            let file = get_wildcard(scene, &node, &pebble)?;
            bind.has_removed_both_records()?;
            let mut leaks = Leaks::new()?;
            leaks.add("the external account's key", BINDING_KEY);
            let mut lines = file
                .lines()
                .skip_while(|line| !line.contains("PRIVATE KEY"));
            // The first line is mostly the same for all P-256 keys.
            leaks.add("the certificate's key", lines.nth(2).context("no key")?);
            leaks.check(scene, &node)?;
            // A renewal checks the grant again.
            ok(&node.cli, "source allow public --stack shop --remove")?;
            let force = "secret refresh --force shop_site";
            rejects(&node.cli, force, "waxseal source allow")?;
            ensure!(pebble.orders()? == 1 && pebble.certificates()? == 1);
            leave(&node)
        })
    })
}

fn start_manager(scene: &Scene, key: &str) -> Result<Waxseal> {
    // The program runs as `nobody`, who may not have access to the checkout.
    let (tests, dir) = (env!("CARGO_MANIFEST_DIR"), scene.dir().display());
    let script = format!("{tests}/../examples/secret-sources/update-dns");
    let bind = installed("acme", "tests/install/acme")?;
    output("cp", &format!("-r {script} {} {dir}", bind.display()))?;
    let nsupdate = write(scene, "nsupdate", NSUPDATE)?;
    output(
        "chmod",
        &format!("-R a+rX {dir}/acme {dir}/update-dns {key}"),
    )?;
    output("chmod", &format!("755 {dir} {nsupdate}"))?;
    let command = format!(
        "/usr/bin/env PATH={dir}:/usr/bin:/bin {dir}/update-dns {key} 127.0.0.1 {DNS_PORT}"
    );
    let config = json!({"secret-commands": {"dns": command}});
    let file = write(scene, "daemon.json", &config.to_string())?;
    let mut options = manager_options(scene);
    options.arguments.push(format!("--config-file={file}"));
    let node = Waxseal::start(scene, "node", &options)?;
    node.init(&["--autolock"])?;
    Ok(node)
}

fn add_bound_source(scene: &Scene, node: &Waxseal, pebble: &Pebble) -> Result<()> {
    let add = format!("{} --dns-program dns --dns-wait 1s", pebble.add_source);
    rejects(&node.cli, &add, "with --eab-id ID --eab-key-file")?;
    let with_key = |key: &str| {
        let file = write(scene, "binding.key", &format!("{key}\n"))?;
        anyhow::Ok(format!("{add} --eab-id customer --eab-key-file {file}"))
    };
    let wrong = BINDING_KEY.to_lowercase();
    rejects(&node.cli, &with_key(&wrong)?, "external account binding")?;
    ok(&node.cli, &with_key(BINDING_KEY)?).map(drop)
}

fn only_granted_names_are_accepted(node: &Waxseal) -> Result<()> {
    ok(&node.cli, "stack confine shop")?;
    let alice = node.add_user("alice", &words("--role deployer --stack shop"))?;
    let create = |names| create_line("shop_other", "public", names);
    rejects(&alice.docker, &create("shop.test"), "waxseal source allow")?;
    let grant = "source allow public --stack shop --domain shop.test";
    rejects(&alice.cli, grant, "deployer role")?;
    ok(&node.cli, grant)?;
    for names in ["bank.test", "myshop.test", "shop.test,bank.test"] {
        for docker in [&alice.docker, &node.docker] {
            rejects(docker, &create(names), "shop_other isn't allowed")?;
        }
    }
    Ok(())
}

/// Returns the secret's data.
fn get_wildcard(scene: &Scene, node: &Waxseal, pebble: &Pebble) -> Result<String> {
    let secret = json!({"driver": "public", "driver_opts": {"ref": "*.shop.test,shop.test"}});
    // A confined stack can't run the native task that reads the file.
    let shop = json!({"version": "3.8", "secrets": {"site": secret}});
    let shop = write(scene, "confined.yml", &shop.to_string())?;
    ok(&node.docker, &format!("stack deploy -c {shop} shop"))?;
    ok(&node.cli, "secret refresh shop_site")?;
    let allow = "secret allow shop_site --stack shop --service admin_reader";
    ok(&node.cli, allow)?;
    let reader = json!({"site": {"external": true, "name": "shop_site"}});
    ok(&node.docker, &stack(scene, "admin", &reader)?)?;
    let data = eventually("the task runs", SOON, || read(node, "admin_site"))?;
    let file = write(scene, "site.pem", &data)?;
    let root = write(scene, "root.pem", &pebble.root)?;
    for name in ["shop.test", "anything.shop.test"] {
        openssl(&format!(
            "verify -CAfile {root} -untrusted {file} -verify_hostname {name} {file}"
        ))?;
    }
    let certified = openssl(&format!("x509 -noout -pubkey -in {file}"))?;
    ensure!(certified == openssl(&format!("pkey -pubout -in {file}"))?);
    Ok(data)
}

/// The primary server of the zone `test`.
struct Bind {
    _process: Running,
    log: PathBuf,
}

impl Bind {
    fn start(scene: &Scene, key: &str) -> Result<Bind> {
        let dir = scene.dir().join("bind");
        fs::create_dir(&dir)?;
        fs::write(dir.join("zone"), ZONE)?;
        let config = format!(
            r#"include "{key}";
            controls {{}};
            options {{
                directory "{}"; pid-file none; session-keyfile none;
                listen-on port {DNS_PORT} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
                recursion no; dnssec-validation no; notify no;
            }};
            zone "test" {{
                type primary; file "zone";
                update-policy {{ grant acme name _acme-challenge.shop.test TXT; }};
            }};"#,
            dir.display()
        );
        let config = write(scene, "named.conf", &config)?;
        let command = [&program("named")?, "-g", "-n1", "-c", &config].map(str::to_owned);
        let log = dir.join("log");
        let process = Running::start(&command, &[], &log)?;
        eventually(
            "BIND serves the zone",
            SOON,
            Bind::has_only_the_other_record,
        )?;
        Ok(Bind {
            _process: process,
            log,
        })
    }

    fn has_only_the_other_record() -> Result<()> {
        let query = format!("@127.0.0.1 -p {DNS_PORT} +short TXT _acme-challenge.shop.test");
        let records = output(program("dig")?, &query)?.out();
        ensure!(records == "\"other\"", "{records}");
        Ok(())
    }

    fn has_removed_both_records(&self) -> Result<()> {
        let log = fs::read_to_string(&self.log)?;
        ensure!(log.matches("adding an RR").count() == 2, "{log}");
        Bind::has_only_the_other_record()
    }
}

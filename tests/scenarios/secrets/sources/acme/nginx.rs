//! Tests `examples/acme-nginx.yml` with a wrong rule, repeated deploys, a new account, and
//! certificates that nginx doesn't load.

use std::{fs, net::Ipv4Addr};

use anyhow::{Result, ensure};
use rustls::pki_types::CertificateDer;
use waxseal_tests::{EngineSwarm, GatedLayout, Scene, Waxseal, eventually, scenario};

use super::{
    Browser, LONG_LIFETIME, SECRET, deploy, has_rule, import_image,
    pebble::{Pebble, resolve_names_to},
    serves_placeholder, source,
};
use crate::secrets::sources::{SOON, leave, ok, rejects, words, write};

const DEPLOYS: usize = 10;
/// The host that runs the CA and the clients.
const OUTSIDE: u8 = 1;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_certificate_outlasts_deploys_and_follows_a_new_account() -> Result<()> {
    scenario("acme-nginx", |scene| {
        let layout = GatedLayout {
            managers: 1,
            spare_hosts: 1,
            ..GatedLayout::default()
        };
        let swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
        import_image(&swarm)?;
        let (switch, node) = (&swarm.switch, &swarm.managers.nodes[0]);
        switch.space(OUTSIDE).run(|| {
            let _dns = resolve_names_to(scene, node.address)?;
            let pebble = Pebble::start(scene, switch.address(OUTSIDE), LONG_LIFETIME, false)?;
            ok(&node.cli, &pebble.add_source)?;
            let mut test = Test {
                scene,
                node,
                proxy: node.address,
                browser: Browser::new(&pebble.root)?,
                pebble,
                seen: Vec::new(),
            };
            test.a_wrong_rule_is_reported()?;
            test.deploy(&source(node)?.thumbprint)?;
            test.gets_certificate("")?;
            node.clears("certificate_pending")?;
            node.clears("secret_refresh_failing")?;
            test.gets_certificate("--force")?;
            test.deploys_order_nothing()?;
            test.a_new_account_uses_the_staged_key()?;
            test.a_failed_reload_is_rolled_back()?;
            test.an_unread_certificate_causes_a_replacement()?;
            leave(node)
        })
    })
}

struct Test<'a> {
    scene: &'a Scene,
    node: &'a Waxseal,
    proxy: Ipv4Addr,
    browser: Browser,
    pebble: Pebble,
    /// The certificates that nginx has served, in order.
    seen: Vec<CertificateDer<'static>>,
}

impl Test<'_> {
    fn deploy(&self, thumbprint: &str) -> Result<()> {
        let variable = format!("ACME_THUMBPRINT={thumbprint}");
        deploy(self.scene, self.node, "nginx", &[&variable])?;
        has_rule(self.proxy, thumbprint)
    }

    fn gets_certificate(&mut self, flags: &str) -> Result<()> {
        let refresh = format!("secret refresh {flags} {SECRET}");
        ok(&self.node.cli, &refresh)?;
        self.browser.sees_new(&[self.proxy], &mut self.seen)?;
        let issued = self.pebble.certificates()?;
        ensure!(issued == self.seen.len(), "the CA issued {issued}");
        Ok(())
    }

    fn a_wrong_rule_is_reported(&self) -> Result<()> {
        let (node, reason) = (self.node, "key authorization file from the server did not");
        self.deploy("wrong")?;
        serves_placeholder(self.proxy)?;
        let finding = node.finds("secret_refresh_failing")?.to_string();
        ensure!(finding.contains(reason), "{finding}");
        node.finds("certificate_pending")?;
        rejects(&node.cli, &format!("secret refresh {SECRET}"), reason)?;
        let listed = ok(&node.cli, "secret ls")?;
        ensure!(listed.contains("not issued yet (placeholder)"), "{listed}");
        ensure!(self.pebble.orders()? == 2, "a failed order was repeated");
        Ok(())
    }

    fn deploys_order_nothing(&self) -> Result<()> {
        let (node, orders) = (self.node, self.pebble.orders()?);
        let thumbprint = source(node)?.thumbprint;
        for cycle in 1..=DEPLOYS {
            ok(&node.docker, "stack rm demo")?;
            // As in Docker Swarm, a deploy fails while the stack's network is being removed.
            eventually("the stack is gone", SOON, || {
                let left = ok(&node.docker, "ps --all --format {{.Names}}")?
                    + &ok(&node.docker, "network ls --format {{.Name}}")?;
                ensure!(!left.contains("demo_"), "{left}");
                Ok(())
            })?;
            ensure!(node.secret_names()?.is_empty(), "the secret remains");
            self.deploy(&thumbprint)?;
            let served = self.browser.visit(self.proxy)?;
            ensure!(self.seen.last() == Some(&served), "cycle {cycle}");
            // This would wait for an order if one were due.
            let outcome = ok(&node.cli, &format!("secret refresh --detach {SECRET}"))?;
            ensure!(outcome.contains("unchanged"), "{outcome}");
        }
        ensure!(self.pebble.orders()? == orders, "a deploy caused an order");
        Ok(())
    }

    fn a_failed_reload_is_rolled_back(&self) -> Result<()> {
        let bad = write(self.scene, "bad", "not a certificate")?;
        let update = format!("secret update {SECRET} {bad}");
        rejects(&self.node.cli, &update, "rolled back to version 2")
    }

    fn an_unread_certificate_causes_a_replacement(&mut self) -> Result<()> {
        let (node, reason) = (self.node, "hasn't read the new certificate");
        // The health check reads the file too. The policy prevents a replacement for now.
        ok(
            &node.docker,
            "service update --quiet --no-healthcheck --label-rm waxseal.secrets.signal \
             --label-add waxseal.secrets=inplace demo_proxy",
        )?;
        let refresh = node.cli.run(&["secret", "refresh", "--force", SECRET])?;
        let said = refresh.err();
        ensure!(refresh.code == 0 && said.contains(reason), "{said}");
        // The task still counts as using the certificate that it last read, so that stays too.
        let manual = write(self.scene, "manual", "manual")?;
        ok(
            &node.cli,
            &format!("secret update --detach {SECRET} {manual}"),
        )?;
        eventually("the task has the manual value", SOON, || {
            let tasks = ok(&node.cli, &format!("secret ps {SECRET}"))?;
            ensure!(tasks.contains(" 5 ") && tasks.contains(reason), "{tasks}");
            Ok(())
        })?;
        let forecast = node.cli.run(&words("doctor --at 3650d"))?.out();
        ensure!(
            forecast.contains("the certificate in version 2"),
            "{forecast}"
        );
        ok(&node.cli, &format!("secret rollback --detach {SECRET}"))?;
        ensure!(self.seen.last() == Some(&self.browser.visit(self.proxy)?));
        let allow = "service update --detach --label-rm waxseal.secrets demo_proxy";
        ok(&node.docker, allow)?;
        self.gets_certificate("")
    }

    fn a_new_account_uses_the_staged_key(&mut self) -> Result<()> {
        let (node, old) = (self.node, source(self.node)?);
        let log = self.scene.dir().join("rotate.log");
        let mut rotation = node.cli.start(&words("swarm rotate-keys"), b"", &log)?;
        ensure!(rotation.wait(2 * SOON)?.success(), "{}", rotation.tail());
        let advice = fs::read_to_string(log)?;
        ensure!(advice.contains("--new-account"), "{advice}");
        let staged = source(node)?;
        ensure!(staged.account == old.account && staged.thumbprint == old.thumbprint);
        let next = staged.next_thumbprint;
        ensure!(!next.is_empty() && next != old.thumbprint, "{next}");
        let backup = format!(
            "--passphrase-file {} {}",
            write(self.scene, "passphrase", "correct horse battery staple")?,
            self.scene.dir().join("backup").display()
        );
        ok(&node.cli, &format!("backup create {backup}"))?;
        let update = node.cli.run(&words("source update public --new-account"))?;
        let said = update.err();
        ensure!(update.code == 0 && !said.contains("warning"), "{said}");
        ensure!(said.contains(&format!("\"$1.{next}\"")), "{said}");
        let new = source(node)?;
        ensure!(new.account != old.account && new.thumbprint == next);
        // The proxy still has the old rule, but the backup's account can no longer use it.
        let restored = self.scene.waxseal("restored")?;
        let address = restored.remote();
        let addresses = format!("--advertise-addr {address} --listen-addr {address}");
        ok(
            &restored.cli,
            &format!("backup restore {addresses} {backup}"),
        )?;
        let force = format!("secret refresh --force {SECRET}");
        rejects(&restored.cli, &force, "has been deactivated")?;
        leave(&restored)?;
        self.deploy(&next)?;
        self.gets_certificate("--force")
    }
}

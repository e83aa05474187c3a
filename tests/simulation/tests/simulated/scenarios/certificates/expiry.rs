//! Tests that an expiring CA certificate is announced, and that the advertised command replaces it.

use std::{net::Ipv4Addr, sync::mpsc, thread::sleep};

use anyhow::{Context, Result, ensure};
use time::{Duration, OffsetDateTime};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Builder,
};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Node, ROOT, simulate, skip};
use waxseal_tests::eventually;

use crate::scenarios::{
    health::{Code, Critical, Doctor, Warning},
    own_ca::Ca,
    support::certificate,
};

/// Long enough for a manager to trust its clock again after a jump.
const SOON: std::time::Duration = std::time::Duration::from_mins(5);
const METRICS_PORT: u16 = 9323;

fn start(name: &str) -> Result<Node> {
    let mut node = Node::prepare(name);
    node.settings["metrics-addr"] = format!("{}:{METRICS_PORT}", node.host.address()).into();
    node.up()?;
    Ok(node)
}

/// Starts a manager and a worker, whose leaves outlive every CA in these tests.
fn cluster(ca: &Ca) -> Result<[Node; 2]> {
    let (manager, worker) = (start("manager")?, start("worker")?);
    manager.init(&[&ca.flags("--ca-"), "--cert-expiry 500000h"])?;
    worker.join(&manager.worker_token()?, &manager.remote())?;
    Ok([manager, worker])
}

fn skip_to(time: OffsetDateTime) -> Result<()> {
    skip((time - SystemClock.now()).try_into()?);
    sleep(std::time::Duration::from_secs(30));
    Ok(())
}

fn metrics_page(address: Ipv4Addr) -> Result<String> {
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let mut stream = TcpStream::connect((address, METRICS_PORT)).await?;
            stream
                .write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
                .await?;
            let mut page = String::new();
            stream.read_to_string(&mut page).await?;
            Ok(page)
        })
}

fn metric(node: &Node, label: &str) -> Result<OffsetDateTime> {
    let (address, (sender, page)) = (node.host.address(), mpsc::channel());
    node.host
        .spawn(move || drop(sender.send(metrics_page(address))));
    let page = page.recv_timeout(SOON)??;
    let name = format!("waxseal_certificate_expiry_timestamp_seconds{{certificate={label:?}}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&name));
    let seconds = value
        .with_context(|| format!("{name}is missing"))?
        .parse()?;
    Ok(OffsetDateTime::from_unix_timestamp(seconds)?)
}

#[test]
fn an_unusable_metrics_address_is_reported_after_a_reload() -> Result<()> {
    simulate(|| {
        let mut node = start("manager")?;
        node.init(&["--autolock"])?;
        let usable = node.settings["metrics-addr"].take();
        // This host doesn't have that address.
        node.settings["metrics-addr"] = "192.0.2.254:9323".into();
        node.reload()?;
        let doctor = Doctor::on(&node);
        let found = doctor.finds(Code::MetricsOff, Warning, "node manager", "metrics-addr")?;
        let found = found.says("cannot serve metrics on 192.0.2.254:9323 yet")?;
        let checklist = node.cli.run(&["doctor", "--production"])?.out();
        ensure!(!checklist.contains("serves no metrics"), "{checklist}");
        node.settings["metrics-addr"] = usable;
        node.reload()?;
        found.clears()?;
        eventually("the address works", SOON, || metric(&node, "node")).map(drop)
    })
}

/// Checks that a command prints a line with all of these parts.
fn prints(node: &Node, command: &str, parts: &[&str]) -> Result<()> {
    let output = node.cli.ok_line(command)?;
    let matches = |line: &str| parts.iter().all(|part| line.contains(part));
    ensure!(output.lines().any(matches), "{parts:?}: {output}");
    Ok(())
}

fn is_quiet(node: &Node) -> Result<()> {
    eventually("no CA is reported", SOON, || {
        let status = node.cli.ok_line("status")?;
        ensure!(!status.contains("CA certificate"), "{status}");
        Ok(())
    })
}

/// Moves to 89 days before `end`, and checks all reports about a CA for nodes.
fn is_announced(nodes: &[Node; 2], kind: &str, name: &str, end: OffsetDateTime) -> Result<()> {
    skip_to(end - Duration::days(91))?;
    nodes.iter().try_for_each(is_quiet)?;
    skip_to(end - Duration::days(89))?;
    let day = end.date().to_string();
    let text =
        format!("Warning: the {kind} CA certificate \"CN={name}\" for nodes expires at {day}");
    for node in nodes {
        prints(node, "status", &[&text])?;
        prints(
            node,
            "status",
            &["  replace the certificate with waxseal ca rotate"],
        )?;
        prints(node, "status", &["Certificate:", &day])?;
        ensure!(metric(node, "node")? == end && metric(node, kind)? == end);
    }
    prints(&nodes[0], "ca status", &[&text])?;
    prints(&nodes[0], "ca status", &["Expires:", &day])
}

#[test]
fn an_intermediate_is_announced_until_it_is_replaced() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let issuer = Ca::new("issuer", 400, Some(&root))?;
        let nodes = cluster(&issuer)?;
        is_announced(&nodes, "intermediate", "issuer", issuer.end)?;
        let doctor = Doctor::on(&nodes[0]);
        let found = doctor.finds(
            Code::NodeCaExpiring,
            Warning,
            "cluster",
            "waxseal ca rotate --cert FILE",
        )?;
        let next = Ca::new("next", 400, Some(&root))?;
        nodes[0]
            .cli
            .ok_line(&format!("ca rotate {}", next.flags("--")))?;
        found.clears()?;
        nodes.iter().try_for_each(is_quiet)
    })
}

#[test]
fn a_ca_above_the_signer_is_announced() -> Result<()> {
    simulate(|| {
        let upper = Ca::new("upper", 400, Some(&Ca::new("root", 3650, None)?))?;
        let nodes = cluster(&Ca::new("issuer", 800, Some(&upper))?)?;
        is_announced(&nodes, "intermediate", "upper", upper.end)
    })
}

#[test]
fn a_root_is_announced_until_its_rotation_finishes() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 400, None)?;
        let mut nodes = cluster(&root)?;
        is_announced(&nodes, "root", "root", root.end)?;
        nodes[1].stop()?;
        nodes[0].cli.ok_line("ca rotate --detach")?;
        prints(&nodes[0], "status", &["Warning:", "CN=root"])?;
        prints(
            &nodes[0],
            "status",
            &["wait for the rotation that is replacing it"],
        )?;
        nodes[1].up()?;
        for node in &nodes {
            is_quiet(node)?;
            ensure!(metric(node, "node")? > root.end);
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn renewals_stay_rare_and_errors_name_the_expired_certificate() -> Result<()> {
    simulate(|| {
        let issuer = Ca::new("issuer", 400, Some(&Ca::new("root", 3650, None)?))?;
        let [manager, worker] = cluster(&issuer)?;
        let (token, first) = (manager.worker_token()?, certificate(&worker)?);
        skip_to(issuer.end - Duration::minutes(4))?;
        let renewed = certificate(&worker)?;
        ensure!(
            renewed != first,
            "the worker ignored its chain's expiration"
        );
        sleep(SOON);
        ensure!(certificate(&worker)? == renewed, "the worker renewed again");
        for node in [&manager, &worker] {
            prints(node, "status", &["\"CN=issuer\" for nodes expired at"])?;
        }
        let error = Node::start("late")?.join_fails(&token, &manager.remote())?;
        ensure!(
            error.contains("\"CN=issuer\" expired at") && !error.contains("clock"),
            "{error}"
        );
        Ok(())
    })
}

#[test]
fn the_ca_for_users_is_announced_and_can_be_replaced_after_it_expires() -> Result<()> {
    simulate(|| {
        let [manager, _worker] = cluster(&Ca::new("root", 20_000, None)?)?;
        let cli = &manager.cli;
        let context = |file| cli.ok_line(&format!("user context ann -o {ROOT}/{file}"));
        cli.ok_line("user add ann --role viewer")?;
        context("first")?;
        let end = metric(&manager, "user_ca")?;
        let day = end.date().to_string();
        skip_to(end - Duration::days(2))?;
        for command in ["status", "ca status"] {
            prints(&manager, command, &["Warning:", &day])?;
            prints(&manager, command, &["waxseal user rotate-ca"])?;
        }
        context("shortened")?;
        prints(&manager, "user inspect ann", &[&day])?;
        skip_to(end + Duration::DAY)?;
        let error = context("expired").err().context("an expired CA signed")?;
        ensure!(
            error.to_string().contains("for users expired at"),
            "{error}"
        );
        Doctor::on(&manager)
            .finds(Code::UserCaExpiring, Critical, "cluster", "user rotate-ca")?
            .clears()?;
        context("new")?;
        is_quiet(&manager)
    })
}

#[test]
fn the_root_for_services_is_announced_and_can_be_extended_or_replaced() -> Result<()> {
    simulate(|| {
        let [manager, _worker] = cluster(&Ca::new("root", 3650, None)?)?;
        let rotate = |flags: &str| manager.cli.ok_line(&format!("identity rotate {flags}"));
        let root = Ca::new("services", 60, None)?;
        rotate(&root.flags("--"))?;
        ensure!(metric(&manager, "service_ca")? == root.end);
        skip_to(root.end - Duration::days(21))?;
        is_quiet(&manager)?;
        skip_to(root.end - Duration::days(19))?;
        for command in ["status", "ca status"] {
            prints(
                &manager,
                command,
                &["Warning:", "CN=services", "waxseal identity rotate"],
            )?;
        }

        let key = || root.key();
        let renamed = Ca::with_key("renamed", 90, None, key()?)?;
        let extended = Ca::with_key("services", 90, None, key()?)?;
        for flags in [renamed.flags("--"), extended.flags("--") + " --compromised"] {
            let error = rotate(&flags).err().context(flags)?;
            ensure!(error.to_string().contains("use a new key"), "{error}");
        }
        rotate(&extended.flags("--"))?;
        ensure!(metric(&manager, "service_ca")? == extended.end);
        is_quiet(&manager)?;

        skip_to(extended.end + Duration::DAY)?;
        prints(&manager, "status", &["for services expired at"])?;
        Doctor::on(&manager)
            .finds(
                Code::IdentityRootValidity,
                Critical,
                "cluster",
                "identity rotate",
            )?
            .clears()?;
        is_quiet(&manager)
    })
}

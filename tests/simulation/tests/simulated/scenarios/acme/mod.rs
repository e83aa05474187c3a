//! Tests certificates from an ACME CA through failures that last for days.

mod ca;

use std::{thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate, skip};
use waxseal_tests::eventually;

use self::ca::{Behavior, Ca};
use super::{
    health::{Code, Critical, Doctor, Notice, Warning},
    support::{Managers, SOON, back_up},
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);
const SECRET: &str = "secret site";
const CREATE: &str = "secret create site --driver public --opt ref=shop.test,www.shop.test";
const PROXY: &str = "service create --name proxy --replicas 3 --secret site -- proxy";

/// Lets time pass, and gives the leader a chance to act.
fn pass(time: Duration) {
    skip(time);
    sleep(Duration::from_millis(2100));
}

fn fails(node: &Node, line: &str, reason: &str) -> Result<()> {
    let output = node.cli.run(&Vec::from_iter(line.split(' ')))?;
    ensure!(
        output.code == 1 && output.err().contains(reason),
        "{reason}: exit code {}: {}",
        output.code,
        output.err()
    );
    Ok(())
}

/// Waits until the CA has issued this many certificates, and all tasks have the last one.
fn serves(nodes: &[Node], ca: &Ca, count: usize) -> Result<()> {
    eventually(format!("the tasks have certificate {count}"), SOON, || {
        let issued = ca.records().issued.clone();
        ensure!(issued.len() == count, "the CA has issued {}", issued.len());
        let tasks = nodes
            .iter()
            .flat_map(|node| node.tasks.running().into_values());
        let files = Vec::from_iter(tasks.flat_map(|files| files.into_values()));
        let last = issued.last().context("no certificate")?;
        ensure!(files.len() == 3 && files.iter().all(|file| file.ends_with(last.as_bytes())));
        Ok(())
    })
}

/// Returns one manager whose proxy has its first certificate.
fn with_certificate() -> Result<(Vec<Node>, Ca)> {
    let (nodes, ca) = (Managers::start(1, &[])?.nodes, Ca::start(Behavior::Issues)?);
    for line in [&ca.add_source(), CREATE, PROXY] {
        nodes[0].cli.ok_line(line)?;
    }
    serves(&nodes, &ca, 1)?;
    Ok((nodes, ca))
}

fn restart_leader(managers: &mut Managers) -> Result<()> {
    let leader = managers.leader(0)?;
    managers.nodes[leader].kill();
    sleep(Duration::from_secs(3));
    managers.nodes[leader].up()?;
    managers.settled()
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_ca_that_fails_for_a_week_sees_at_most_four_failed_validations_an_hour() -> Result<()> {
    simulate(|| {
        let (mut managers, ca) = (
            Managers::start(3, &[])?,
            Ca::start(Behavior::FailsValidations)?,
        );
        let (cli, doctor) = (
            managers.nodes[0].cli.clone(),
            Doctor::on(&managers.nodes[0]),
        );
        cli.ok_line(&ca.add_source())?;
        cli.ok_line(CREATE)?;
        fails(
            &managers.nodes[0],
            "secret refresh --wait site",
            r"the proxy\u{1b} said 404",
        )?;
        let pending = doctor.finds(Code::CertificatePending, Notice, SECRET, "refresh --wait")?;
        pending.says("placeholder").map(drop)?;
        // For three hours, a job replaces the source and the secret, and leaders keep crashing.
        for step in 0..36 {
            match step % 3 {
                0 => restart_leader(&mut managers)?,
                1 => {
                    for line in [
                        "secret rm site",
                        "source rm public",
                        &ca.add_source(),
                        CREATE,
                    ] {
                        cli.ok_line(line)?;
                    }
                }
                _ => (0..3).try_for_each(|_| {
                    fails(
                        &managers.nodes[0],
                        "secret refresh --force site",
                        "said 404",
                    )
                })?,
            }
            pass(5 * MINUTE);
        }
        let hectic = ca.records().failed_validations.len();
        ensure!((10..=16).contains(&hectic), "{hectic}");
        cli.ok_line(PROXY)?;
        for step in 0..7 * 48 {
            pass(30 * MINUTE);
            if step % 48 == 0 {
                restart_leader(&mut managers)?;
            }
        }
        let failures = ca.records().failed_validations.clone();
        ensure!(
            failures.windows(5).all(|five| five[4] - five[0] >= HOUR),
            "{failures:?}"
        );
        // Without help, the leader tries every six hours.
        ensure!(
            (24..=28).contains(&(failures.len() - hectic)),
            "{failures:?}"
        );
        let pending = doctor.finds(Code::CertificatePending, Critical, SECRET, "refresh --wait")?;
        let failing = doctor.finds(
            Code::SecretRefreshFailing,
            Warning,
            "source public",
            "refresh",
        )?;
        let failing = failing.says("said 404")?;
        ca.records().behavior = Behavior::Issues;
        pass(6 * HOUR);
        serves(&managers.nodes, &ca, 1)?;
        pending.clears()?;
        failing.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leaders_that_keep_losing_certificates_stay_below_the_weekly_limit() -> Result<()> {
    simulate(|| {
        let (mut managers, ca) = (
            Managers::start(3, &[])?,
            Ca::start(Behavior::WithholdsCertificates)?,
        );
        for line in [&ca.add_source(), CREATE, PROXY] {
            managers.nodes[0].cli.ok_line(line)?;
        }
        for _ in 0..7 {
            pass(2 * HOUR);
            restart_leader(&mut managers)?;
        }
        ensure!(ca.records().issued.len() == 4);
        fails(
            &managers.nodes[0],
            "secret refresh --force site",
            "limit on certificates",
        )?;
        // A leader that survives the outage still gets its certificate.
        pass(7 * DAY);
        sleep(MINUTE);
        ca.records().behavior = Behavior::Issues;
        serves(&managers.nodes, &ca, 5)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn renewals_follow_the_cas_window_without_looping() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        Doctor::with(&nodes[0], "--at 100d").lacks(Code::StoredCertificateExpiring)?;
        // 1. Without a usable window, the leader renews after 60 of the 90 days.
        ca.records().window = Some(-1..100);
        pass(59 * DAY);
        serves(&nodes, &ca, 1)?;
        pass(DAY);
        serves(&nodes, &ca, 2)?;
        // 2. A window that is always in the past causes one renewal.
        ca.records().window = Some(-2..-1);
        serves(&nodes, &ca, 3)?;
        (0..6).for_each(|_| pass(DAY));
        serves(&nodes, &ca, 3)?;
        let orders = ca.records().orders.clone();
        ensure!(
            orders[0].is_null() && orders[1..].iter().all(|id| id.is_string()),
            "{orders:?}"
        );
        // 3. A certificate that was rolled back isn't ordered again.
        ca.records().window = None;
        nodes[0].cli.ok_line("secret rollback site")?;
        pass(MINUTE);
        pass(8 * DAY);
        ensure!(
            nodes[0]
                .cli
                .ok_line("secret refresh site")?
                .contains("overridden")
        );
        ensure!(ca.records().issued.len() == 3);
        nodes[0].cli.ok_line("secret refresh --force --wait site")?;
        serves(&nodes, &ca, 4)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_failed_renewal_keeps_the_certificate_and_a_slow_one_is_awaited() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        let (node, force) = (&nodes[0], "secret refresh --force --wait site");
        ca.records().behavior = Behavior::LimitsRate;
        fails(node, force, "too many orders")?;
        pass(23 * HOUR);
        fails(node, force, "the CA allows the next attempt at")?;
        ensure!(ca.records().orders.len() == 2);
        // The forced order stays due, so it doesn't look resolved, and the leader repeats it.
        fails(node, "secret refresh site", "too many orders")?;
        ca.records().behavior = Behavior::ValidatesSlowly;
        pass(HOUR + MINUTE);
        sleep(11 * MINUTE);
        let details = node.cli.ok_line("secret inspect site")?;
        ensure!(
            details.contains("'shop.test': it didn't finish in time"),
            "{details}"
        );
        ensure!(ca.records().orders.len() == 3);
        serves(&nodes, &ca, 1)?;
        // The next command waits for the running order, instead of starting another one.
        fails(
            node,
            "secret refresh --force --timeout 10s site",
            "the order continues",
        )?;
        ca.records().behavior = Behavior::Issues;
        node.cli.ok_line("secret refresh --wait site")?;
        serves(&nodes, &ca, 2)?;
        ca.records().behavior = Behavior::IssuesForOtherNames;
        fails(node, force, "exactly the requested names")?;
        ca.records().issued.pop();
        serves(&nodes, &ca, 2)?;
        ca.records().behavior = Behavior::FailsValidations;
        pass(40 * DAY);
        pass(37 * DAY);
        let found = Doctor::on(node).finds(
            Code::StoredCertificateExpiring,
            Warning,
            SECRET,
            "refresh --force",
        )?;
        ca.records().behavior = Behavior::Issues;
        node.cli.ok_line(force)?;
        found.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restored_certificate_that_is_due_is_renewed_immediately() -> Result<()> {
    simulate(|| {
        let (mut nodes, ca) = with_certificate()?;
        let backup = back_up(&nodes[0])?;
        nodes[0].kill();
        skip(100 * DAY);
        let restored = [Node::start("restored")?];
        restored[0]
            .cli
            .ok_line(&format!("backup restore {backup}"))?;
        serves(&restored, &ca, 2)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_rolled_back_renewal_is_repeated_once_before_the_old_certificate_expires() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        let rollback = "secret rollback site";
        pass(60 * DAY);
        serves(&nodes, &ca, 2)?;
        nodes[0].cli.ok_line(rollback)?;
        let forecast = Doctor::with(&nodes[0], "--at 31d");
        let found = forecast.finds(
            Code::StoredCertificateExpiring,
            Critical,
            SECRET,
            "refresh --force",
        )?;
        pass(14 * DAY);
        ensure!(ca.records().issued.len() == 2);
        pass(DAY);
        serves(&nodes, &ca, 3)?;
        found.clears()?;
        nodes[0].cli.ok_line(rollback)?;
        pass(8 * DAY);
        ensure!(ca.records().issued.len() == 3);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_order_survives_lost_responses_and_a_declined_one_is_not_a_certificate() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        let force = "secret refresh --force --wait site";
        ca.records().behavior = Behavior::Declines;
        (0..6).try_for_each(|_| fails(&nodes[0], force, "declined to issue"))?;
        ca.records().behavior = Behavior::LosesResponses;
        nodes[0].cli.ok_line(force)?;
        serves(&nodes, &ca, 2)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_forced_refresh_replaces_every_certificate_however_long_that_takes() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = (Managers::start(1, &[])?.nodes, Ca::start(Behavior::Issues)?);
        let cli = &nodes[0].cli;
        cli.ok_line(&ca.add_source())?;
        for index in 0..12 {
            cli.ok_line(&format!(
                "secret create s{index} --driver public --opt ref=s{index}.test"
            ))?;
        }
        cli.ok_line("secret refresh --source public")?;
        ca.records().behavior = Behavior::ValidatesSlowly;
        fails(
            &nodes[0],
            "secret refresh --force --source public --timeout 1s",
            "the order continues",
        )?;
        ca.records().behavior = Behavior::Issues;
        cli.ok_line("secret refresh --source public")?;
        ensure!(ca.records().issued.len() == 24);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_busy_ca_ends_no_order_and_loses_no_certificate() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        for (count, behavior) in
            (2..).zip([Behavior::Busy(503), Behavior::Busy(429), Behavior::Lags])
        {
            ca.records().start_over(behavior);
            nodes[0].cli.ok_line("secret refresh --force --wait site")?;
            serves(&nodes, &ca, count)?;
            ensure!(ca.records().orders.len() == count, "an order was repeated");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_weekly_limit_can_be_raised_for_a_private_ca() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        let (cli, renew) = (&nodes[0].cli, "secret refresh --force --wait site");
        (0..3).try_for_each(|_| cli.ok_line(renew).map(drop))?;
        fails(&nodes[0], renew, "--weekly-limit")?;
        fails(
            &nodes[0],
            "source update public --weekly-limit 0",
            "1 or more",
        )?;
        cli.ok_line("source update public --weekly-limit 5")?;
        cli.ok_line(renew)?;
        serves(&nodes, &ca, 5)?;
        fails(&nodes[0], renew, "--weekly-limit")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_failed_renewal_is_not_an_alarm_while_plenty_of_time_is_left() -> Result<()> {
    simulate(|| {
        let (nodes, ca) = with_certificate()?;
        let doctor = Doctor::on(&nodes[0]);
        ca.records().behavior = Behavior::FailsValidations;
        for (days, severity) in [(62, Notice), (22, Warning), (6, Critical)] {
            pass(days * DAY);
            let found = doctor.finds(
                Code::SecretRefreshFailing,
                severity,
                "source public",
                "retries",
            )?;
            drop(found.says("secret site")?);
        }
        Ok(())
    })
}

//! Tests the web console in a real browser, against a real cluster and a fake daemon.

mod browser;
mod fake;
mod states;

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{
    Cli, Console, DaemonOptions, Scene, UserContext, Waxseal, eventually, http_request, node_id,
    require, scenario,
};

use self::browser::{Browser, SOON};

/// Appears in a secret, a config, and an environment variable, and must never appear on a page.
const MARKER: &str = "never-shown";
const MARKUP: &str = "<img src=x onerror=alert(1)><b id=injected>";
const ENTER: char = '\u{e007}';

#[test]
#[ignore = "needs root and Chromium; run tests/run"]
fn the_console_shows_a_cluster_in_a_browser() -> Result<()> {
    scenario("console", |scene| {
        let options = DaemonOptions::default().with_user_api(scene);
        let mut manager = Waxseal::start(scene, "manager", &options)?;
        let mut worker = scene.waxseal("worker")?;
        let browser = Browser::start(scene)?;
        let console = sign_in(scene, &manager, &browser)?;
        browser.visit(&console, "")?;
        browser.shows(&["This node isn't in a cluster"])?;
        manager.init(&["--autolock"])?;
        browser.updates_to(&["Needs attention", "There is no recent backup"])?;
        // That update may be from the middle of `init`, and the next one would move the button.
        browser.visit(&console, "")?;
        run_suggested_command(scene, &manager, &browser, "")?;
        browser.updates_to(&["Within a day", "Nothing needs your attention"])?;
        ensure!(
            browser
                .run("return document.querySelector('.banner, .tally')")?
                .is_null(),
            "a healthy cluster looks broken"
        );
        guards(&console, &manager)?;
        let hidden = deploy(&console, &manager, &browser)?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        pages(&console, &manager, &browser, &hidden)?;
        search_and_paging(&console, &manager, &browser)?;
        secret_update(&console, &manager, &browser)?;
        trial_and_rollback(&console, &manager, &browser)?;
        root_rotation(&console, &manager, &mut worker, &browser)?;
        viewer(scene, &manager, &browser)?;
        discovery(scene, &manager, &browser)?;
        let remote = auditor(scene, &manager, &browser)?;
        states::check(scene, &manager.cli, &browser)?;
        outages(
            scene,
            [&console, &remote],
            &mut manager,
            &mut worker,
            &browser,
        )?;
        remote.stop()?;
        console.stop()?;
        browser.updates_to(&["This page is out of date"])?;
        manager.cli.ok(&["swarm", "leave", "--force"]).map(drop)
    })
}

#[test]
#[ignore = "needs root; run tests/run"]
fn the_demo_opens_a_console_and_cleans_up() -> Result<()> {
    scenario("console-demo", |scene| {
        let unused = Waxseal::prepare(scene, "unused", &DaemonOptions::default())?;
        let temporary = format!("TMPDIR={}", scene.dir().display());
        let program = scene.machine().waxseal.display().to_string();
        let words = ["BROWSER=", &temporary, &program, "demo", "--console"];
        let console = Console::start(&env(&unused)?, &words, &scene.dir().join("demo.log"))?;
        let page = console.get("services", &[&console.sign_in()?])?.body;
        ensure!(
            page.contains("Stack shop") && page.contains("3 of 3"),
            "{page}"
        );
        console.stop()
    })
}

#[test]
fn the_console_puts_the_users_certificates_and_records_first() -> Result<()> {
    waxseal_tests::local_scenario("console-own", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let root = node.engine.get("/swarm")?["TLSInfo"]["TrustRoot"].take();
        let root = root.as_str().context("no root")?;
        for (kind, name) in [("secret", "site_cert"), ("config", "partner_ca")] {
            (node.cli).ok_with_input(&[kind, "create", name], root.as_bytes())?;
        }
        let log = scene.dir().join("console.log");
        let console = Console::start(&node.cli, &["console", "--no-browser"], &log)?;
        let cookie = console.sign_in()?;
        let page = |path: &str| anyhow::Ok(console.get(path, &[&cookie])?.body);
        let overview = page("")?;
        let (_, expirations) = overview.split_once("Next expirations").context("no card")?;
        ensure!(
            expirations.contains("site_cert") && expirations.contains("partner_ca"),
            "{expirations}"
        );
        let listed = node.engine.get("/waxseal/v1/secrets/certificates")?;
        ensure!(listed[0]["unused"] == true, "{listed}");
        let users = page("audit")?;
        ensure!(
            users.contains("secret.create") && !users.contains("audit.start"),
            "{users}"
        );
        for path in ["audit?show=all", "audit?field=action&q=audit"] {
            ensure!(page(path)?.contains("audit.start"), "{path}");
        }
        let recent = page("audit?field=node&q=gone&hours=1")?;
        ensure!(
            recent.contains("No records match") && !recent.contains("go back"),
            "{recent}"
        );
        console.stop()
    })
}

/// Returns a client that runs `env`, so that a command can have extra variables.
fn env(daemon: &Waxseal) -> Result<Cli> {
    Ok(daemon.cli.by(&require("env", "coreutils")?))
}

/// Starts a console, and signs in through the file that it passes to the user's browser.
fn sign_in(scene: &Scene, manager: &Waxseal, browser: &Browser) -> Result<Console> {
    let opener = scene.dir().join("opener");
    fs::write(&opener, "#!/bin/sh\necho \"$@\" >\"$0.arguments\"\n")?;
    fs::set_permissions(&opener, fs::Permissions::from_mode(0o755))?;
    let variable = format!("BROWSER={}", opener.display());
    let program = scene.machine().waxseal.display().to_string();
    let log = scene.dir().join("console.log");
    let console = Console::start(&env(manager)?, &[&variable, &program, "console"], &log)?;
    let file = eventually("the console opens a browser", SOON, || {
        let arguments = fs::read_to_string(opener.with_extension("arguments"))?;
        Ok(PathBuf::from(
            arguments.strip_suffix('\n').context("no line")?,
        ))
    })?;
    ensure!(
        fs::metadata(&file)?.permissions().mode() & 0o077 == 0,
        "others can read the link"
    );
    let link = console.link()?;
    browser.open(&format!("file://{}", file.display()))?;
    browser.shows(&["Certificates"])?;
    eventually("a new link replaces the used one", SOON, || {
        ensure!(console.link()? != link && !file.exists());
        Ok(())
    })?;
    let used = &link[link.find('?').context("no token")?..];
    ensure!(console.get(used, &[])?.status == 403, "a link worked twice");
    Ok(console)
}

/// Copies the page's first command, and runs it in a shell that knows nothing about the daemon.
fn run_suggested_command(
    scene: &Scene,
    manager: &Waxseal,
    browser: &Browser,
    input: &str,
) -> Result<()> {
    let command = browser.copy_command()?;
    let programs = scene.machine().waxseal.parent().unwrap_or(Path::new("/"));
    ensure!(command.starts_with("waxseal -H "), "{command}");
    let (path, dir) = (
        format!("PATH={}", programs.display()),
        scene.dir().display().to_string(),
    );
    let words = ["-i", "-C", &dir, &path, "/bin/sh", "-c", &command];
    env(manager)?
        .ok_with_input(&words, input.as_bytes())
        .map(drop)
}

fn guards(console: &Console, manager: &Waxseal) -> Result<()> {
    let (cookie, prefix) = (console.sign_in()?, &console.prefix);
    for (line, headers, status) in [
        (format!("GET {prefix}nodes"), vec![], 403),
        (format!("GET {prefix}events"), vec![], 403),
        (format!("GET {prefix}console.js"), vec![], 403),
        ("GET /nodes".to_owned(), vec![&*cookie], 403),
        (
            format!("GET {prefix}nodes"),
            vec![&cookie, "Host: rebound.test"],
            421,
        ),
        (format!("POST {prefix}nodes"), vec![&cookie], 405),
        (format!("GET {prefix}../swarm"), vec![&cookie], 404),
        (
            format!("GET {prefix}secret?id=..%2Fswarm"),
            vec![&cookie],
            404,
        ),
        (format!("GET {prefix}node"), vec![&cookie], 404),
        (
            format!("GET {prefix}nodes?page=99999999999999999999&q=%ff"),
            vec![&cookie],
            200,
        ),
    ] {
        let reply = http_request(&console.address, &line, &headers, "")?;
        ensure!(reply.status == status, "{line}: {reply:?}");
        let policy = reply.header("content-security-policy").unwrap_or_default();
        ensure!(
            policy.starts_with("default-src 'none';") && !policy.contains("unsafe"),
            "{reply:?}"
        );
    }
    // Pages also poll, so only the stream itself shows that events arrive.
    let mut stream = TcpStream::connect(&console.address)?;
    stream.set_read_timeout(Some(SOON))?;
    write!(
        stream,
        "GET {prefix}events HTTP/1.1\r\nHost: {}\r\n{cookie}\r\n\r\n",
        console.address
    )?;
    // The limit ends a stream that has only keepalive comments.
    let mut lines = BufReader::new(stream)
        .lines()
        .map_while(Result::ok)
        .take(40);
    ensure!(
        lines.any(|line| line == "data: open"),
        "the stream didn't open"
    );
    manager.cli.ok(&[
        "node",
        "update",
        "--label-add",
        &format!("note={MARKUP}"),
        "self",
    ])?;
    ensure!(lines.any(|line| line == "data: change"), "no event arrived");
    Ok(())
}

/// Checks the empty pages, and then creates objects. Returns the values that must stay hidden.
fn deploy(console: &Console, manager: &Waxseal, browser: &Browser) -> Result<Vec<String>> {
    for (path, text) in [
        ("certificates", "No limited join tokens"),
        ("secrets", "No secrets yet"),
        ("services", "No services yet"),
    ] {
        browser.visit(console, path)?;
        browser.shows(&[text])?;
    }
    let label = format!("--label=note={MARKUP}");
    for (kind, name) in [
        ("secret", "shop_key"),
        ("secret", "bank_key"),
        ("config", "shop_page"),
    ] {
        manager
            .cli
            .ok_with_input(&[kind, "create", &label, name, "-"], MARKER.as_bytes())?;
    }
    let create = |line: &str, script: &str| {
        let words = [
            "service",
            "create",
            "--constraint=node.role==manager",
            &label,
        ];
        let words = words
            .into_iter()
            .chain(line.split(' '))
            .chain(["--", "sh", "-c", script]);
        manager.cli.ok(&words.collect::<Vec<_>>())
    };
    let line = format!(
        "--name shop_web --replicas 2 --secret shop_key --config shop_page --env KEY={MARKER} \
         --label waxseal.identity=true --label com.docker.stack.namespace=shop"
    );
    create(&line, &format!("echo '{MARKUP}'; exec sleep 1d # {MARKER}"))?;
    create(
        "--name bank_job --detach --restart-condition none",
        "exit 3",
    )?;
    browser.updates_to(&["Stack shop", "2 of 2", "Not running", "non-zero exit (3)"])?;
    browser.updates_to(&["1 critical problem", "Show the fixes"])?;
    let tally = "return document.querySelector('[href=\"./services\"] .tally.bad').textContent";
    ensure!(browser.run(tally)? == "1");
    let limited = manager.cli.ok(&["join-token", "create", "--quiet"])?;
    let tokens = [limited, manager.worker_token()?, manager.unlock_key()?];
    let mut hidden = vec![MARKER.to_owned()];
    hidden.extend(
        tokens
            .iter()
            .filter_map(|token| Some(token.rsplit('-').next()?.to_owned())),
    );
    Ok(hidden)
}

fn pages(console: &Console, manager: &Waxseal, browser: &Browser, hidden: &[String]) -> Result<()> {
    let node = format!("node?id={}", node_id(&manager.engine)?);
    eventually("the tasks have logged", SOON, || {
        ensure!(
            manager
                .cli
                .ok(&["service", "logs", "shop_web"])?
                .contains(MARKUP)
        );
        Ok(())
    })?;
    let pages: [(&str, &[&str]); 12] = [
        (
            "",
            &[
                "1 of 1 manager",
                "2 of 2 ready",
                "A manager would stay locked",
                "A service is missing tasks: bank_job",
                "Root for nodes",
            ],
        ),
        ("nodes", &["1 manager and 1 worker", "Leader", "in 90 days"]),
        (&node, &[MARKUP, "shop_web.2", "Expires in 90 days"]),
        (
            "certificates",
            &["Renews automatically", "2 nodes", "2 tasks", "0 of 1"],
        ),
        ("secrets", &["shop_key", "2 tasks up to date", "Unused 1"]),
        (
            "secret?id=bank_key",
            &[MARKUP, "No service uses this secret"],
        ),
        ("configs", &["shop_page", "2 tasks up to date"]),
        (
            "config?id=shop_page",
            &[MARKUP, "2 of 2 tasks on version 1"],
        ),
        ("services", &["shop_web", "bank_job"]),
        (
            "service?id=shop_web",
            &[MARKUP, "shop_key", "shop_page", "/service/shop_web"],
        ),
        ("logs?id=shop_web", &[MARKUP, "shop_web."]),
        ("audit", &["secret.create", "logs.read"]),
    ];
    for (path, texts) in pages {
        browser.visit(console, path)?;
        browser.shows(texts)?;
        let source = browser
            .run("return document.documentElement.outerHTML")?
            .to_string();
        ensure!(
            !hidden.iter().any(|secret| source.contains(secret)),
            "{path} reveals a value: {source}"
        );
        let injected = browser.run("return document.querySelector('#injected, [onerror]')")?;
        ensure!(
            injected.is_null(),
            "{path} contains markup from the cluster"
        );
        browser.check_page()?;
    }
    for path in ["services", "service?id=bank_job", "logs?id=bank_job"] {
        browser.visit(console, path)?;
        let script = "return document.querySelector('.flag, .notice').textContent";
        let shown = browser.run(script)?.to_string();
        ensure!(
            shown.contains("A service is missing tasks"),
            "{path}: {shown}"
        );
    }
    Ok(())
}

/// Uses only the keyboard.
fn search_and_paging(console: &Console, manager: &Waxseal, browser: &Browser) -> Result<()> {
    browser.visit(console, "audit")?;
    browser.press(&format!("/bank_key{ENTER}"))?;
    browser.shows_rows(1)?;
    for number in 0..60 {
        let secret = json!({"Name": format!("bulk{number:02}"), "Data": "eA=="});
        manager
            .engine
            .call("POST", "/secrets/create", Some(&secret))?
            .expect(201)?;
    }
    browser.press("g4")?;
    browser.shows(&["1–50 of 62", "bulk48", "Live"])?;
    browser.press(&format!("/BULK5{ENTER}"))?;
    browser.shows(&["bulk50", "bulk59"])?;
    ensure!(
        !browser.text()?.contains("bulk48"),
        "the search didn't filter"
    );
    browser.visit(console, "secrets?page=2")?;
    browser.shows(&["51–62 of 62", "bulk49", "shop_key"])
}

fn secret_update(console: &Console, manager: &Waxseal, browser: &Browser) -> Result<()> {
    browser.visit(console, "secret?id=shop_key")?;
    browser.shows(&["2 of 2 tasks on version 1"])?;
    manager
        .cli
        .ok_with_input(&["secret", "update", "shop_key", "-"], b"two")?;
    browser.updates_to(&["2 of 2 tasks on version 2", "Version 1", "uid 0"])?;
    // Tasks that keep their versions hold up the next rollout.
    let pin = [
        "service",
        "update",
        "--label-add=waxseal.secrets=pin",
        "shop_web",
    ];
    manager.cli.ok(&pin)?;
    browser.visit(console, "secrets?show=attention")?;
    manager
        .cli
        .ok_with_input(&["secret", "update", "shop_key", "-"], b"three")?;
    browser.updates_to(&["Needs attention 1", "0 of 2 updated"])?;
    let rollouts = manager.engine.get("/waxseal/v1/secrets/rollouts")?;
    ensure!(
        rollouts[0]["blocked_tasks"] == 2 && rollouts[1].is_null(),
        "{rollouts}"
    );
    Ok(())
}

/// Follows a good and a bad value for a service with one replica.
fn trial_and_rollback(console: &Console, manager: &Waxseal, browser: &Browser) -> Result<()> {
    const KINDS: [&str; 2] = ["secret", "config"];
    let cli = &manager.cli;
    for kind in KINDS {
        cli.ok_with_input(&[kind, "create", "tried", "-"], b"good")?;
    }
    let create = "service create --name single --constraint node.role==manager --secret tried \
                  --config tried --label waxseal.secrets.monitor=5m -- sh -c";
    let script = "while grep -q good /run/secrets/tried && grep -q good /tried; do sleep 1; done; \
                  exit 3";
    cli.ok(&Vec::from_iter(create.split(' ').chain([script])))?;
    for kind in KINDS {
        let update = [kind, "update", "--safe", "--detach", "tried", "-"];
        let list = format!("{kind}s?q=tried");
        browser.visit(console, &format!("{kind}?id=tried"))?;
        cli.ok_with_input(&update, b"good too")?;
        browser.updates_to(&["Version 2 is on trial", "Monitoring"])?;
        browser.is_green("main", false)?;
        ensure!(cli.ok(&[kind, "ps", "tried"])?.contains("monitoring"));
        browser.visit(console, &list)?;
        browser.shows(&["Monitoring"])?;
        cli.ok_with_input(&update, b"bad")?;
        browser.updates_to(&["was rolled back", "exit (3)"])?;
        browser.is_green("main", false)?;
        eventually("the task runs again", SOON, || {
            let versions = format!("/waxseal/v1/{kind}s/tried/versions");
            let task = manager.engine.get(&versions)?["tasks"][0].take();
            ensure!(task["pending"] == false, "{task}");
            Ok(())
        })?;
    }
    cli.ok(&["service", "rm", "single"]).map(drop)
}

fn root_rotation(
    console: &Console,
    manager: &Waxseal,
    worker: &mut Waxseal,
    browser: &Browser,
) -> Result<()> {
    browser.visit(console, "certificates")?;
    worker.stop()?;
    manager.cli.ok(&["ca", "rotate", "--detach"])?;
    browser.updates_to(&[
        "Root rotation in progress",
        "1 of 2 nodes renewed",
        "A root rotation is in progress",
    ])?;
    browser.check_page()?;
    worker.up()?;
    browser.updates_to(&["Replaced 1 earlier root"])?;
    ensure!(!browser.text()?.contains("Root rotation in progress"));
    Ok(())
}

/// Adds a user, and signs in to a console that connects with the user's context.
fn start_as(
    scene: &Scene,
    manager: &Waxseal,
    browser: &Browser,
    name: &str,
    flags: &[&str],
) -> Result<(UserContext, Console)> {
    let user = manager.add_user(name, flags)?;
    let log = scene.dir().join(format!("{name}.log"));
    let console = Console::start(&user.cli, &["console", "--no-browser"], &log)?;
    browser.open(&console.link()?)?;
    Ok((user, console))
}

fn viewer(scene: &Scene, manager: &Waxseal, browser: &Browser) -> Result<()> {
    let flags = ["--role", "viewer", "--stack", "shop"];
    let (user, console) = start_as(scene, manager, browser, "vera", &flags)?;
    browser.shows(&["vera · viewer role", "Only administrators can see these"])?;
    let hint = format!("waxseal --context {} service logs", user.name);
    for (path, text) in [
        ("nodes", "Admins only"),
        ("secrets", "shop_key"),
        ("secret?id=shop_key", "on version 3"),
        ("services", "shop_web"),
        ("service?id=shop_web", "/service/shop_web"),
        ("logs?id=shop_web", &hint),
        ("audit", "needs the auditor or admin role"),
        ("certificates", "Your role can't see this page"),
    ] {
        browser.visit(&console, path)?;
        browser.shows(&[text])?;
        ensure!(
            !browser.text()?.contains("bank_"),
            "{path} shows another stack"
        );
    }
    browser.check_page()?;
    browser.visit(&console, "service?id=shop_web")?;
    browser.check_links()?;
    let denied = manager.cli.ok(&["audit", "ls", "--denied"])?;
    ensure!(denied.lines().count() <= 1, "{denied}");
    browser.visit(&console, "secret?id=bank_key")?;
    browser.shows(&["Not found"])?;
    browser.visit(&console, "services")?;
    manager.cli.ok(&["user", "revoke", "vera"])?;
    browser.updates_to(&["Access denied"])?;
    console.stop()
}

fn discovery(scene: &Scene, manager: &Waxseal, browser: &Browser) -> Result<()> {
    let (_, console) = start_as(scene, manager, browser, "dirk", &["--role", "discovery"])?;
    browser.shows(&["dirk · discovery role"])?;
    browser.visit(&console, "service?id=shop_web")?;
    browser.shows(&["2 of 2"])?;
    browser.check_links()?;
    console.stop()
}

/// Returns the auditor's console.
fn auditor(scene: &Scene, manager: &Waxseal, browser: &Browser) -> Result<Console> {
    let (_, console) = start_as(scene, manager, browser, "audrey", &["--role", "auditor"])?;
    browser.shows(&["audrey · auditor role", "user.create"])?;
    browser.check_links()?;
    browser.visit(&console, "audit?field=action&q=secret.updated")?;
    browser.shows(&["This search isn't valid", "secret.updated"])?;
    browser.press(&format!("/secret.update{ENTER}"))?;
    browser.shows(&["shop_key", "tried"])?;
    Ok(console)
}

/// `remote` connects with a user's context.
fn outages(
    scene: &Scene,
    [console, remote]: [&Console; 2],
    manager: &mut Waxseal,
    worker: &mut Waxseal,
    browser: &Browser,
) -> Result<()> {
    let key = manager.unlock_key()?;
    browser.visit(console, "")?;
    manager.stop()?;
    browser.updates_to(&["The console can't reach the daemon"])?;
    manager.up()?;
    browser.updates_to(&["This manager is locked"])?;
    browser.check_page()?;
    browser.visit(remote, "")?;
    browser.shows(&["The manager may be locked"])?;
    browser.visit(console, "")?;
    run_suggested_command(scene, manager, browser, &key)?;
    browser.updates_to(&["2 of 2 ready"])?;
    manager
        .cli
        .ok(&["node", "promote", &node_id(&worker.engine)?])?;
    browser.updates_to(&["2 of 2 managers", "The cluster has two managers"])?;
    worker.kill()?;
    browser.updates_to(&["You can't manage the cluster from here"])?;
    eventually("the page shows the daemon's finding", SOON, || {
        let diagnosis = manager.engine.get("/waxseal/v1/findings")?;
        let mut findings = diagnosis["findings"].as_array().into_iter().flatten();
        let finding = findings.find(|finding| finding["code"] == "no_quorum");
        let (finding, shown) = (finding.context("no finding")?, browser.text()?);
        ensure!(
            browser.run("return document.querySelector('h1').textContent")? == finding["title"]
        );
        for part in ["explanation", "fix"] {
            let text = finding[part].as_str().context("no text")?.replace('`', "");
            ensure!(
                shown.to_lowercase().contains(&text.to_lowercase()),
                "{shown}"
            );
        }
        Ok(())
    })?;
    browser.check_page()
}

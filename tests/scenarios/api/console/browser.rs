//! Drives headless Chromium with the WebDriver protocol.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Console, Running, Scene, eventually, http_request, processes_below, require};

use crate::installed::installed;

/// Timeout for anything that happens automatically, even on a busy machine.
pub(super) const SOON: Duration = Duration::from_secs(60);
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync \
                     --disable-background-networking --disable-component-update \
                     --disable-dev-shm-usage --no-proxy-server";
/// Keeps the browser from looking up or contacting any other host.
const LOOPBACK_ONLY: &str = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
/// Returns the serious accessibility problems in both themes.
const CHECK: &str = "return (async () => {
    const problems = [];
    for (const [theme, options] of [['dark', {runOnly: ['color-contrast']}], ['light', {}]]) {
        document.documentElement.dataset.theme = theme;
        const {violations, passes} = await axe.run({...options, preload: false});
        if (!passes.length) problems.push('nothing was checked');
        for (const {id, impact, nodes} of violations) {
            if (['serious', 'critical'].includes(impact)) problems.push([theme, id, nodes[0].html]);
        }
    }
    return problems;
})()";
/// Returns whatever is wider than the window, and the table cells that are too narrow to read.
const CHECK_WIDTH: &str = "const cells = [...document.querySelectorAll('td > div')];
    const isCramped = (it) => it.clientWidth < 120 || it.scrollWidth > it.clientWidth;
    const isTooWide = document.documentElement.scrollWidth > innerWidth;
    return cells.filter(isCramped).map((it) => it.innerText).concat(isTooWide ? ['page'] : [])";
/// Opens one link to each kind of page, and returns the links that fail.
const CHECK_LINKS: &str = "return (async () => {
    const links = new Map([...document.links].map((it) => [it.pathname, it.href]));
    links.delete(location.pathname);
    const responses = await Promise.all([...links.values()].map((it) => fetch(it)));
    return responses.filter((it) => !it.ok).map((it) => it.url);
})()";

pub(super) struct Browser {
    address: String,
    session: String,
    home: PathBuf,
    axe: String,
    _driver: Running,
}

impl Browser {
    pub(super) fn start(scene: &Scene) -> Result<Browser> {
        let axe = fs::read_to_string(installed("axe/axe.min.js", "tests/install/console")?)?;
        let home = scene.dir().join("browser");
        fs::create_dir(&home)?;
        let (log, path) = (
            scene.dir().join("chromedriver.log"),
            home.display().to_string(),
        );
        let driver = require("chromedriver", "chromium-driver")?
            .display()
            .to_string();
        let environment = [("HOME", &*path), ("TMPDIR", &path)];
        let driver = Running::start(&[driver, "--port=0".to_owned()], &environment, &log)?;
        let address = eventually("ChromeDriver listens", SOON, || {
            let output = fs::read_to_string(&log)?;
            let (_, rest) = output
                .split_once("successfully on port ")
                .context(output.clone())?;
            Ok(format!(
                "127.0.0.1:{}",
                rest.split_once('.').context("no port")?.0
            ))
        })?;
        let profile = format!("--user-data-dir={path}/profile");
        let mut flags: Vec<&str> = FLAGS.split(' ').chain([LOOPBACK_ONLY, &profile]).collect();
        // Chromium doesn't start as root with its sandbox.
        flags.extend(
            rustix::process::geteuid()
                .is_root()
                .then_some("--no-sandbox"),
        );
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": {"binary": require("chromium", "chromium")?, "args": flags},
            "goog:loggingPrefs": {"browser": "SEVERE"},
        }}});
        let session = call(&address, "POST /session", &capabilities)?;
        let session = session["sessionId"]
            .as_str()
            .context("no session")?
            .to_owned();
        let browser = Browser {
            address,
            session,
            home,
            axe,
            _driver: driver,
        };
        browser.set_width(1280)?;
        Ok(browser)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        call(
            &self.address,
            &format!("POST /session/{}/{path}", self.session),
            body,
        )
    }

    pub(super) fn run(&self, script: &str) -> Result<Value> {
        self.post("execute/sync", &json!({"script": script, "args": []}))
    }

    fn devtools(&self, command: &str, params: &Value) -> Result<Value> {
        self.post(
            "goog/cdp/execute",
            &json!({"cmd": command, "params": params}),
        )
    }

    fn set_width(&self, width: u32) -> Result<()> {
        let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &size)
            .map(drop)
    }

    pub(super) fn open(&self, url: &str) -> Result<()> {
        self.post("url", &json!({"url": url})).map(drop)
    }

    /// Opens a page, and marks it so that [`Browser::updates_to`] can detect a reload.
    pub(super) fn visit(&self, console: &Console, path: &str) -> Result<()> {
        self.open(&format!(
            "http://{}{}{path}",
            console.address, console.prefix
        ))?;
        self.run("window.wasVisited = true").map(drop)
    }

    pub(super) fn text(&self) -> Result<String> {
        let text = self.run("return document.body.innerText")?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Waits until the page shows all of `texts`.
    pub(super) fn shows(&self, texts: &[&str]) -> Result<()> {
        eventually(format!("the page shows {texts:?}"), SOON, || {
            let shown = self.text()?;
            ensure!(texts.iter().all(|text| shown.contains(text)), "{shown}");
            Ok(())
        })
    }

    /// Like [`Browser::shows`], but fails if the page was reloaded.
    pub(super) fn updates_to(&self, texts: &[&str]) -> Result<()> {
        self.shows(texts)?;
        ensure!(
            self.run("return window.wasVisited")? == true,
            "the page was reloaded"
        );
        Ok(())
    }

    /// Like [`Browser::updates_to`], but doesn't wait for the page's next regular update.
    pub(super) fn updates_now_to(&self, texts: &[&str]) -> Result<()> {
        self.run("dispatchEvent(new Event('visibilitychange'))")?;
        self.updates_to(texts)
    }

    /// Waits until the page's tables have this many rows.
    pub(super) fn shows_rows(&self, count: usize) -> Result<()> {
        eventually(format!("the page has {count} rows"), SOON, || {
            let rows = self.run("return document.querySelectorAll('tbody tr').length")?;
            ensure!(rows == count, "{}", self.text()?);
            Ok(())
        })
    }

    pub(super) fn lacks(&self, texts: &[&str]) -> Result<()> {
        let shown = self.text()?;
        ensure!(!texts.iter().any(|text| shown.contains(text)), "{shown}");
        Ok(())
    }

    /// Checks whether anything in an element looks healthy.
    pub(super) fn is_green(&self, selector: &str, expected: bool) -> Result<()> {
        let script =
            format!("return !!document.querySelector('{selector}').querySelector('.good')");
        ensure!(self.run(&script)? == expected, "{}", self.text()?);
        Ok(())
    }

    /// Checks that the client's role can open the pages that this page links to.
    pub(super) fn check_links(&self) -> Result<()> {
        let failed = self.run(CHECK_LINKS)?;
        ensure!(failed == json!([]), "{failed}");
        Ok(())
    }

    /// Types into whatever has the focus.
    pub(super) fn press(&self, keys: &str) -> Result<()> {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let strokes: Vec<_> = keys.chars().flat_map(stroke).collect();
        let actions = json!({"actions": [{"type": "key", "id": "keyboard", "actions": strokes}]});
        self.post("actions", &actions).map(drop)
    }

    /// Clicks the first copy button, and returns the clipboard's contents.
    pub(super) fn copy_command(&self) -> Result<String> {
        let permission = json!({"descriptor": {"name": "clipboard-read"}, "state": "granted"});
        self.post("permissions", &permission)?;
        let button = self.post(
            "element",
            &json!({"using": "css selector", "value": "[data-copy]"}),
        )?;
        let id = button
            .as_object()
            .and_then(|object| object.values().next()?.as_str());
        self.post(
            &format!("element/{}/click", id.context("no button")?),
            &json!({}),
        )?;
        let shown = self.run("return document.querySelector('.command code').textContent")?;
        eventually("the command is on the clipboard", SOON, || {
            let copied = self.run("return navigator.clipboard.readText()")?;
            ensure!(copied == shown, "{copied}");
            Ok(copied.as_str().unwrap_or_default().to_owned())
        })
    }

    /// Checks the page's accessibility, that it fits small screens, and that the browser has reported
    /// no script errors or policy violations.
    pub(super) fn check_page(&self) -> Result<()> {
        let url = self.run("return location.href")?;
        self.run(&self.axe)?;
        let problems = self.run(CHECK)?;
        ensure!(problems == json!([]), "{url}: {problems}");
        for width in [320, 800] {
            self.set_width(width)?;
            let problems = self.run(CHECK_WIDTH)?;
            ensure!(problems == json!([]), "{url} at {width} pixels: {problems}");
        }
        self.set_width(1280)?;
        // Pages that explain an outage have an error status, which is logged too.
        let log = self.post("se/log", &json!({"type": "browser"}))?;
        let mut entries = log.as_array().context("no log")?.iter();
        ensure!(
            entries.all(|entry| entry["source"] == "network"),
            "{url}: {log}"
        );
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The scene reports any processes that remain.
        let _ = call(
            &self.address,
            &format!("DELETE /session/{}", self.session),
            &json!({}),
        );
        let _ = eventually("Chromium exits", SOON, || {
            ensure!(processes_below(&self.home)?.is_empty());
            Ok(())
        });
    }
}

fn call(address: &str, line: &str, body: &Value) -> Result<Value> {
    let reply = http_request(
        address,
        line,
        &["Content-Type: application/json"],
        &body.to_string(),
    )?;
    ensure!(reply.status == 200, "{line}: {}", reply.body);
    Ok(serde_json::from_str::<Value>(&reply.body)?["value"].take())
}

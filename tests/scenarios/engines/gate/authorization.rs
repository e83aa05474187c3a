//! Tests an engine that has an authorization plugin. The plugin never sees cluster requests.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    thread,
};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_tests::{EngineSwarm, scenario};

/// The plugin stops after this many requests, which is far more than the test causes.
const MAX_REQUESTS: usize = 10_000;

/// Responds to a plugin request. The same body activates the plugin and allows a request.
fn allow(mut stream: &UnixStream) -> io::Result<()> {
    let mut request = BufReader::new(stream);
    let mut length = 0;
    for line in request.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("Content-Length: ") {
            length = value.parse().map_err(io::Error::other)?;
        }
    }
    io::copy(&mut request.take(length), &mut io::sink())?;
    let body = r#"{"Implements": ["authz"], "Allow": true}"#;
    write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_authorization_plugin_is_reported_until_it_is_removed() -> Result<()> {
    scenario("gate-authz", |scene| {
        let plugin = UnixListener::bind(scene.dir().join("policy.sock"))?;
        thread::spawn(move || {
            for stream in plugin.incoming().take(MAX_REQUESTS).flatten() {
                let _ = allow(&stream);
            }
        });
        // The engine looks for the plugin's socket relative to `/run/docker/plugins`.
        let name = format!("../../..{}/policy", scene.dir().display());
        let config = scene.dir().join("engine.json");
        fs::write(
            &config,
            json!({"authorization-plugins": [name]}).to_string(),
        )?;
        let flag = format!("--config-file={}", config.display());
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[&flag])?;
        let node = &swarm.managers.nodes[0];
        let finding = node.finds("engine_authorization_bypassed")?.to_string();
        ensure!(finding.contains(&name), "{finding}");

        fs::write(&config, "{}")?;
        swarm.engines[0].stop()?;
        swarm.engines[0].up()?;
        node.clears("engine_authorization_bypassed")
    })
}

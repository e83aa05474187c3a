//! A client that keeps writing while the cluster API moves between sockets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde_json::json;

use crate::{Acknowledged, Engine, SecretLoad, eventually, stretched};

/// Interval between writes to one socket, which is also the resolution of the measured outage.
const INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for one write.
const ATTEMPT: Duration = Duration::from_secs(3);
/// Timeout for the first and the last acknowledged write.
const SOON: Duration = Duration::from_secs(60);

/// Creates secrets through every socket that accepts them, and ignores failures. It stops when
/// dropped.
#[derive(Debug)]
pub struct Writer {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// What a [`Writer`] achieved.
#[derive(Debug)]
pub struct Written {
    /// The secrets whose creation was acknowledged, oldest first.
    pub secrets: Vec<Acknowledged>,
    /// The longest time in which no socket acknowledged a write.
    pub outage: Duration,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    done: Mutex<Vec<(Instant, Acknowledged)>>,
}

impl Writer {
    /// The name of every secret that a writer creates starts with this.
    pub const PREFIX: &str = "written-";

    /// Starts writing, and waits for the first acknowledgment. `name` must be unique in the cluster.
    ///
    /// # Errors
    /// Fails if no socket accepts a write.
    pub fn start(sockets: Vec<Engine>, name: &str) -> Result<Writer> {
        let shared = Arc::new(Shared::default());
        let start = |(index, socket): (usize, Engine)| {
            let prefix = format!("{}{name}-{index}", Writer::PREFIX);
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.write(&socket.with_limit(ATTEMPT), &prefix))
        };
        let threads = sockets.into_iter().enumerate().map(start).collect();
        let writer = Writer { shared, threads };
        writer.next_write()?;
        Ok(writer)
    }

    /// Waits for one more acknowledgment, so that an ongoing outage is measured, and stops.
    ///
    /// # Errors
    /// Fails if no socket accepts a write.
    pub fn finish(mut self) -> Result<Written> {
        self.next_write()?;
        self.stop();
        let done = std::mem::take(&mut *self.shared.done.lock());
        let gaps = done.windows(2).map(|pair| pair[1].0 - pair[0].0);
        Ok(Written {
            outage: gaps.max().unwrap_or_default(),
            secrets: done.into_iter().map(|(_, secret)| secret).collect(),
        })
    }

    fn next_write(&self) -> Result<()> {
        let before = self.shared.done.lock().len();
        eventually("a manager accepts a write", SOON, || {
            ensure!(self.shared.done.lock().len() > before, "all writes fail");
            Ok(())
        })
    }

    fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn write(&self, socket: &Engine, prefix: &str) {
        for number in (0_u64..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            if let Ok(secret) = create(socket, format!("{prefix}-{number}")) {
                self.done.lock().push((Instant::now(), secret));
            }
            sleep(stretched(INTERVAL));
        }
    }
}

fn create(socket: &Engine, name: String) -> Result<Acknowledged> {
    let data = SecretLoad::content(&name);
    let body = json!({"Name": name, "Data": STANDARD.encode(&data)});
    let response = socket.call("POST", "/secrets/create", Some(&body))?;
    let created = response.expect(201)?.json()?;
    let id = created["ID"].as_str().context("no ID")?.to_owned();
    Ok(Acknowledged { id, name, data })
}

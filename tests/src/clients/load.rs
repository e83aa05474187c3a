//! Clients that create secrets as fast as the daemon allows.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde_json::json;

use crate::Engine;

/// A secret whose creation was acknowledged with status 201.
#[derive(Debug, Clone)]
pub struct Acknowledged {
    /// The secret's ID.
    pub id: String,
    /// The secret's name.
    pub name: String,
    /// The secret's data.
    pub data: Vec<u8>,
}

/// Threads that create secrets until they are stopped.
#[derive(Debug)]
pub struct SecretLoad {
    stop: Arc<AtomicBool>,
    done: Arc<Mutex<Vec<Acknowledged>>>,
    threads: Vec<JoinHandle<()>>,
}

impl SecretLoad {
    /// Starts `clients` threads that create secrets whose names start with `prefix`.
    #[must_use]
    pub fn start(engine: &Engine, prefix: &str, clients: usize) -> SecretLoad {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(Mutex::new(Vec::new()));
        let threads = (0..clients)
            .map(|client| {
                let (engine, stop, done) = (engine.clone(), Arc::clone(&stop), Arc::clone(&done));
                let prefix = format!("{prefix}-{client}");
                thread::spawn(move || {
                    // A connection error is expected, because the tests kill the daemon under this
                    // load.
                    let _ = create(&engine, &prefix, &stop, &done);
                })
            })
            .collect();
        SecretLoad {
            stop,
            done,
            threads,
        }
    }

    /// Returns the data for the secret with this name.
    #[must_use]
    pub fn content(name: &str) -> Vec<u8> {
        format!("content of {name} ").repeat(20).into_bytes()
    }

    /// Returns the number of secrets acknowledged so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.done.lock().len()
    }

    /// Stops the load, and returns the acknowledged secrets.
    #[must_use]
    pub fn finish(self) -> Vec<Acknowledged> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            let _ = thread.join();
        }
        std::mem::take(&mut self.done.lock())
    }
}

fn create(
    engine: &Engine,
    prefix: &str,
    stop: &AtomicBool,
    done: &Mutex<Vec<Acknowledged>>,
) -> Result<()> {
    let mut connection = engine.connect()?;
    for number in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("{prefix}-{number}");
        let data = SecretLoad::content(&name);
        let body = json!({"Name": name, "Labels": {"of": name}, "Data": STANDARD.encode(&data)});
        let response = connection
            .call("POST", "/secrets/create", Some(&body))?
            .expect(201)?;
        let id = response.json()?["ID"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let made = Acknowledged { id, name, data };
        done.lock().push(made);
    }
    Ok(())
}

//! Measures creating, listing, and inspecting secrets.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use waxseal_tests::Scene;

use crate::{
    clients::http::{self, Requests},
    measure::{Measured, measure},
    report::Comparison,
    servers::server::{Program, Server},
};

/// Number of digits in a name's numeric suffix.
const DIGITS: usize = 10;
/// The workloads that create secrets.
pub(crate) const SINGLE: Load = Load::new(1, 1, 3_000, Some(3.0));
const SEVERAL: Load = Load::new(1, 16, 8_000, None);
pub(crate) const CONCURRENT: Load = Load::new(1, 64, 12_000, Some(12.0));
pub(crate) const LARGE: Load = Load::new(100, 64, 2_000, Some(4.0));
/// Number of untimed writes that a new server receives first.
pub(crate) const WARM_UP: usize = 100;
/// Number of secrets in the list benchmark.
pub(crate) const LISTED: usize = 5_000;
/// Number of list requests and inspect requests per run.
const LISTINGS: usize = 20;
const INSPECTIONS: usize = 20_000;

/// A workload that creates secrets.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    secret_kib: usize,
    pub(crate) connections: usize,
    /// Number of secrets per run.
    pub(crate) count: usize,
    /// The minimum rate, as a multiple of a stock manager's rate.
    target: Option<f64>,
}

impl Load {
    const fn new(secret_kib: usize, connections: usize, count: usize, target: Option<f64>) -> Load {
        Load {
            secret_kib,
            connections,
            count,
            target,
        }
    }

    /// Runs this workload on each program, and prints the results.
    pub(crate) fn compare(self, scene: &Scene, programs: &[Program], rounds: usize) -> Result<()> {
        let runs = Comparison::run(programs, rounds, |program| self.run(scene, program))?;
        runs.rates(&self.title(), self.target.map(|ratio| ("stock", ratio)));
        Ok(())
    }

    /// Runs this workload on a new cluster, because writes get slower as the state grows.
    pub(crate) fn run(self, scene: &Scene, program: Program) -> Result<Measured> {
        Server::with_fresh(scene, program, |server| {
            fill(server, WARM_UP)?;
            if program == Program::Current {
                let records = server.audit_records()?;
                ensure!(
                    records >= WARM_UP as u64,
                    "the audit log has only {records} records after {WARM_UP} writes"
                );
            }
            let creations = Creations::secrets(self.secret_kib, WARM_UP)?;
            measure(&[server], || {
                http::run(
                    server.engine.socket(),
                    self.connections,
                    self.count,
                    creations,
                )
            })
        })
    }

    pub(crate) fn title(self) -> String {
        let (size, connections) = (self.secret_kib, self.connections);
        format!("secrets created, {size} KiB, {connections} connections")
    }
}

/// Requests that create objects with unique names.
pub(crate) struct Creations {
    template: Vec<u8>,
    digits: Range<usize>,
    first: usize,
    status: &'static [u8; 3],
}

impl Creations {
    /// Returns requests that create 1 KiB secrets, with names numbered from `first`.
    pub(crate) fn from(first: usize) -> Result<Creations> {
        Creations::secrets(1, first)
    }

    fn secrets(secret_kib: usize, first: usize) -> Result<Creations> {
        let mut data = vec![0; secret_kib << 10];
        getrandom::fill(&mut data).ok().context("no random bytes")?;
        let data = STANDARD.encode(data);
        Creations::of("/secrets/create", first, |name| {
            format!(r#"{{"Name":"{name}","Labels":{{}},"Data":"{data}"}}"#)
        })
    }

    /// Returns requests that post `body(name)` to `path`. All names have the same length.
    pub(crate) fn of(
        path: &str,
        first: usize,
        body: impl FnOnce(&str) -> String,
    ) -> Result<Creations> {
        Creations::raw(first, b"201", |name| {
            let body = body(name);
            format!(
                "POST /v1.41{path} HTTP/1.1\r\nHost: docker\r\nContent-Type: \
                 application/json\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
        })
    }

    /// Like [`Creations::of`], for any API. `request` returns the complete HTTP request.
    pub(crate) fn raw(
        first: usize,
        status: &'static [u8; 3],
        request: impl FnOnce(&str) -> String,
    ) -> Result<Creations> {
        let zeros = "0".repeat(DIGITS);
        let template = request(&format!("bench-{zeros}"));
        let start = template.find(&zeros).context("no name")?;
        Ok(Creations {
            template: template.into_bytes(),
            digits: start..start + DIGITS,
            first,
            status,
        })
    }
}

impl Requests for Creations {
    fn write(&self, number: usize, buffer: &mut Vec<u8>) {
        // Only the digits differ from the connection's previous request.
        if buffer.is_empty() {
            buffer.extend_from_slice(&self.template);
        }
        let mut rest = self.first + number;
        for digit in buffer[self.digits.clone()].iter_mut().rev() {
            *digit = b'0' + u8::try_from(rest % 10).unwrap_or(0);
            rest /= 10;
        }
    }

    fn status(&self) -> &'static [u8; 3] {
        self.status
    }
}

/// A set of GET requests that are sent in rotation.
pub(crate) struct Gets(Vec<Vec<u8>>);

impl Gets {
    pub(crate) fn of(paths: impl Iterator<Item = String>) -> Gets {
        let request =
            |path| format!("GET /v1.41{path} HTTP/1.1\r\nHost: docker\r\n\r\n").into_bytes();
        Gets(paths.map(request).collect())
    }
}

impl Requests for Gets {
    fn write(&self, number: usize, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.extend_from_slice(&self.0[number % self.0.len()]);
    }

    fn status(&self) -> &'static [u8; 3] {
        b"200"
    }
}

/// Compares secret creation with a stock manager, for each workload.
pub(crate) fn create(scene: &Scene, rounds: usize) -> Result<()> {
    let programs = [Program::Current, Program::Stock];
    [SINGLE, SEVERAL, CONCURRENT, LARGE]
        .into_iter()
        .try_for_each(|load| load.compare(scene, &programs, rounds))
}

/// Creates `count` secrets without measuring.
pub(crate) fn fill(server: &Server, count: usize) -> Result<()> {
    let creations = Creations::from(0)?;
    http::run(server.engine.socket(), 16, count, creations).map(drop)
}

/// Measures repeated requests for a list.
pub(crate) fn list(server: &Server, path: &str) -> Result<Measured> {
    let gets = Gets::of(std::iter::once(path.to_owned()));
    measure(&[server], || {
        http::run(server.engine.socket(), 1, LISTINGS, gets)
    })
}

/// Measures inspecting each of the listed secrets.
pub(crate) fn inspect(server: &Server) -> Result<Measured> {
    let list = server.engine.get("/secrets")?;
    let ids = list.as_array().context("not a list")?;
    ensure!(ids.len() == LISTED, "{} secrets are there", ids.len());
    let paths = ids
        .iter()
        .map(|secret| format!("/secrets/{}", secret["ID"].as_str().unwrap_or_default()));
    let gets = Gets::of(paths);
    measure(&[server], || {
        http::run(server.engine.socket(), 64, INSPECTIONS, gets)
    })
}

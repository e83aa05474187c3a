//! An ACME CA that fails on demand and records what it sees. It doesn't check signatures, because
//! `tests/scenarios` tests the protocol with Pebble.

use std::{collections::BTreeMap, fs, ops::Range, sync::Arc, thread::sleep, time::Duration};

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use parking_lot::{Mutex, MutexGuard};
use rcgen::{CertificateParams, CertificateSigningRequestParams, DnType, Issuer, KeyPair};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::PrivateKeyDer},
};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Host, ROOT};

const URL: &str = "https://ca:443";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Behavior {
    #[default]
    Issues,
    FailsValidations,
    /// Rejects orders, and asks for a pause of a day.
    LimitsRate,
    /// Keeps validations pending.
    ValidatesSlowly,
    /// Issues, but responds to downloads with status 503.
    WithholdsCertificates,
    IssuesForOtherNames,
    /// Makes an order invalid when it is finalized, without giving a reason.
    Declines,
    /// Handles every request for an order, but replaces every other response with an error.
    LosesResponses,
    /// Rejects the first requests for every path with this status, and asks for a short pause.
    Busy(u16),
    /// Issues but responds with status 504, and then shows the order as ready for a few requests.
    Lags,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) behavior: Behavior,
    /// The renewal window, in days from the time of each request.
    pub(super) window: Option<Range<i64>>,
    /// The `replaces` field of each order.
    pub(super) orders: Vec<Value>,
    pub(super) failed_validations: Vec<OffsetDateTime>,
    /// In PEM.
    pub(super) issued: Vec<String>,
    progress: Vec<Progress>,
    /// How often each path has been requested.
    requests: BTreeMap<String, usize>,
}

struct Progress {
    /// Each name, and whether its challenge has been started.
    names: Vec<(Value, bool)>,
    is_finalized: bool,
    certificate: Option<String>,
}

pub(super) struct Ca(Arc<Mutex<Records>>);

impl Ca {
    pub(super) fn start(behavior: Behavior) -> Result<Ca> {
        let own = rcgen::generate_simple_self_signed(["ca".to_owned()])?;
        fs::write(format!("{ROOT}/ca.pem"), own.cert.pem())?;
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(Arc::new(
            waxseal_key_exchange::classical_provider(),
        ))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key)?;
        let tls = TlsAcceptor::from(Arc::new(tls));
        let records = Arc::new(Mutex::new(Records {
            behavior,
            ..Records::default()
        }));
        let shared = Arc::clone(&records);
        Host::new("ca").spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async move {
                let listener = TcpListener::bind("0.0.0.0:443").await.expect("a port");
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve(tls.clone(), stream, Arc::clone(&shared)));
                }
            });
        });
        sleep(Duration::from_secs(1));
        Ok(Ca(records))
    }

    /// Returns the command that adds the source `public`. The leader checks its secrets every
    /// second, because skipped time doesn't advance its timers.
    pub(super) fn add_source(&self) -> String {
        format!(
            "source add public --acme {URL}/directory --agree-tos --ca-cert {ROOT}/ca.pem \
             --refresh 1s"
        )
    }

    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        self.0.lock()
    }
}

async fn serve(tls: TlsAcceptor, stream: TcpStream, records: Arc<Mutex<Records>>) -> Result<()> {
    let mut stream = BufReader::new(tls.accept(stream).await?);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            anyhow::ensure!(stream.read_line(&mut head).await? > 0, "closed");
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(Ok(0), str::parse)?];
        stream.read_exact(&mut body).await?;
        let signed: Value = serde_json::from_slice(&body).unwrap_or_default();
        let payload = URL_SAFE_NO_PAD.decode(signed["payload"].as_str().unwrap_or_default())?;
        let path = head.split(' ').nth(1).context("no path")?;
        let (status, body) = records
            .lock()
            .respond(path, &serde_json::from_slice(&payload).unwrap_or_default())?;
        let body = body
            .as_str()
            .map_or_else(|| body.to_string(), str::to_owned);
        let order = records.lock().progress.len().saturating_sub(1);
        let pause = match (records.lock().behavior, status) {
            (Behavior::Busy(_), 400..) => "Retry-After: 2\r\n",
            (_, 429) => "Retry-After: 86400\r\n",
            _ => "",
        };
        let response = format!(
            "HTTP/1.1 {status} X\r\nReplay-Nonce: n\r\nLocation: {URL}/order/{order}\r\n{pause}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
    }
}

impl Records {
    /// Changes the behavior, and forgets the earlier requests.
    pub(super) fn start_over(&mut self, behavior: Behavior) {
        self.behavior = behavior;
        self.requests.clear();
    }

    fn respond(&mut self, path: &str, payload: &Value) -> Result<(u16, Value)> {
        let parts: Vec<_> = path[1..].split('/').collect();
        let number = |position: usize| parts.get(position)?.parse::<usize>().ok();
        let (order, index) = (number(1).unwrap_or(0), number(2).unwrap_or(0));
        if let Behavior::Busy(status) = self.behavior {
            let count = self.requests.entry(path.to_owned()).or_default();
            *count += 1;
            // After other errors, the leader tries to finalize only three times.
            if *count <= if parts[0] == "finalize" { 5 } else { 1 } {
                return Ok((status, problem("rateLimited", "busy")));
            }
        }
        if self.behavior == Behavior::Lags
            && number(1).is_some()
            && self.progress[order].is_finalized
        {
            let count = self.requests.entry(format!("lag {order}")).or_default();
            *count += 1;
            match parts[0] {
                "finalize" => return Ok((403, problem("orderNotReady", "it is valid"))),
                "order" if *count < 12 => {
                    let mut outdated = self.order(order);
                    outdated["status"] = json!("ready");
                    return Ok((200, outdated));
                }
                _ => {}
            }
        }
        let body = match parts[0] {
            "directory" => json!({
                "newNonce": format!("{URL}/empty"),
                "newAccount": format!("{URL}/empty"),
                "newOrder": format!("{URL}/new"),
                "renewalInfo": self.window.as_ref().map(|_| format!("{URL}/renewal")),
            }),
            "empty" => json!(""),
            "renewal" => {
                let window = self.window.clone().context("no window")?;
                let time = |days| (SystemClock.now() + time::Duration::days(days)).format(&Rfc3339);
                json!({"suggestedWindow": {"start": time(window.start)?, "end": time(window.end)?}})
            }
            "new" => {
                self.orders.push(payload["replaces"].clone());
                if self.behavior == Behavior::LimitsRate {
                    return Ok((429, problem("rateLimited", "too many orders")));
                }
                let names = payload["identifiers"].as_array().context("no names")?;
                let names = names.iter().map(|name| (name.clone(), false)).collect();
                self.progress.push(Progress {
                    names,
                    is_finalized: false,
                    certificate: None,
                });
                let mut created = self.order(self.progress.len() - 1);
                created["replaces"] = payload["replaces"].clone();
                created
            }
            "order" => self.order(order),
            "authorization" => self.authorization(order, index),
            "challenge" => {
                self.progress[order].names[index].1 = true;
                if self.behavior == Behavior::FailsValidations {
                    self.failed_validations.push(SystemClock.now());
                }
                json!({"type": "http-01", "url": "", "status": "processing"})
            }
            "finalize" => {
                if self.behavior != Behavior::Declines {
                    self.issue(
                        &URL_SAFE_NO_PAD.decode(payload["csr"].as_str().context("no request")?)?,
                    )?;
                    self.progress[order].certificate = self.issued.last().cloned();
                }
                self.progress[order].is_finalized = true;
                if self.behavior == Behavior::Lags {
                    return Ok((504, json!("timeout")));
                }
                self.order(order)
            }
            _ if self.behavior == Behavior::WithholdsCertificates => {
                return Ok((503, json!("down")));
            }
            _ => json!(self.progress[order].certificate),
        };
        let count = self.requests.entry(path.to_owned()).or_default();
        *count += 1;
        if self.behavior == Behavior::LosesResponses && number(1).is_some() && *count % 2 == 1 {
            return Ok((503, problem("serverInternal", "busy")));
        }
        Ok((200, body))
    }

    fn authorization(&self, order: usize, index: usize) -> Value {
        let (name, is_started) = &self.progress[order].names[index];
        let (status, error) = match self.behavior {
            Behavior::FailsValidations if *is_started => (
                "invalid",
                problem("unauthorized", "the proxy\u{1b} said 404"),
            ),
            _ if !is_started || self.behavior == Behavior::ValidatesSlowly => {
                ("pending", Value::Null)
            }
            _ => ("valid", Value::Null),
        };
        let url = format!("{URL}/challenge/{order}/{index}");
        let challenge =
            json!({"type": "http-01", "url": url, "token": "t", "status": status, "error": error});
        json!({"identifier": name, "status": status, "challenges": [challenge]})
    }

    fn order(&self, order: usize) -> Value {
        let progress = &self.progress[order];
        let indexes = 0..progress.names.len();
        let is_ready = indexes
            .clone()
            .all(|index| self.authorization(order, index)["status"] == "valid");
        let status = match progress.certificate {
            Some(_) => "valid",
            None if progress.is_finalized => "invalid",
            None if is_ready => "ready",
            None => "pending",
        };
        json!({
            "status": status,
            "authorizations": Vec::from_iter(indexes.map(|index| format!("{URL}/authorization/{order}/{index}"))),
            "finalize": format!("{URL}/finalize/{order}"),
            "certificate": format!("{URL}/certificate/{order}"),
        })
    }

    /// Issues a certificate for 90 days.
    fn issue(&mut self, request: &[u8]) -> Result<()> {
        let mut request = CertificateSigningRequestParams::from_der(&request.into())?;
        let params = &mut request.params;
        params.not_before = SystemClock.now();
        params.not_after = params.not_before + time::Duration::days(90);
        params.use_authority_key_identifier_extension = true;
        if self.behavior == Behavior::IssuesForOtherNames {
            params.subject_alt_names.pop();
        }
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, "ca");
        let issuer = Issuer::new(ca, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?);
        self.issued.push(request.signed_by(&issuer)?.pem());
        Ok(())
    }
}

fn problem(kind: &str, detail: &str) -> Value {
    json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail})
}

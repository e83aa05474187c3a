//! The steps that show the task's certificate and renew it.

use std::path::PathBuf;

use waxseal_ca::service::CertificateInfo;
use waxseal_cluster::identity::DIRECTORY;

use super::{
    node::DemoNode,
    secret::{Reader, SERVICE_NAME},
    step_log::{Outcome, StepLog},
};
use crate::{failure::Failure, output};

pub(super) const LABEL: &str = "waxseal.identity";

/// Returns true if the demo's nodes can mount the file system that holds identities.
pub(super) fn is_available() -> bool {
    rustix::process::geteuid().is_root()
}

/// Shows the certificate in the task's files, and renews it while the task runs.
pub(super) async fn show(
    log: &mut StepLog,
    manager: &DemoNode,
    reader: &Reader,
) -> Result<(), Failure> {
    let title = "Check the task's identity for mutual TLS";
    let command = format!("openssl x509 -noout -text -in {DIRECTORY}/tls.crt    # in the task");
    if !is_available() {
        let line = "skipped, because a node needs root to deliver identities";
        let work = async { Ok(Outcome::line(line)) };
        return log.step(title, &command, work).await;
    }
    let work = async {
        let certificate = read_certificate(reader)?;
        let id = certificate.spiffe_id.as_ref();
        let id = id.ok_or_else(|| Failure::refused("the certificate has no SPIFFE ID"))?;
        let lines = [id.to_string(), describe(&certificate)];
        Ok(Outcome::new(certificate, lines))
    };
    let old = log.step(title, &command, work).await?;

    let args = ["identity", "renew", SERVICE_NAME];
    let work = async {
        manager.run(&args, b"").await?;
        let new = read_certificate(reader)?;
        if new.serial == old.serial {
            return Err(Failure::refused("the task's certificate didn't change"));
        }
        let running = reader.ensure_running(&manager.client()).await?;
        Ok(Outcome::new((), [describe(&new), running]))
    };
    let command = format!("waxseal {}", args.join(" "));
    log.step("Renew its key and certificate early", &command, work)
        .await
}

/// Reads the certificate as the task sees it.
fn read_certificate(reader: &Reader) -> Result<CertificateInfo, Failure> {
    let path = PathBuf::from(format!("/proc/{}/root{DIRECTORY}/tls.crt", reader.pid()));
    let pem = std::fs::read(&path)
        .map_err(|error| Failure::refused(format!("cannot read {}: {error}", path.display())))?;
    CertificateInfo::from_pem(&pem)
        .ok_or_else(|| Failure::refused(format!("{} is not a certificate", path.display())))
}

fn describe(certificate: &CertificateInfo) -> String {
    let serial = hex::encode(&certificate.serial);
    let expiration = output::format_timestamp(certificate.not_after);
    format!("serial {serial}, valid until {expiration}")
}

//! `waxseal doctor`.

use std::time::Duration;

use tokio::time::timeout;
use waxseal_api_types::findings::{Coverage, Diagnosis, Finding, Severity};
use waxseal_client::Client;
use waxseal_cluster::counted;

use crate::{
    failure::{Exit, Failure},
    flags,
    output::{self, Format, decode_response, shown},
};

/// The daemon responds within 20 seconds, even without a quorum and with a slow unlock key command.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of findings with the same code and severity in the text output.
const MAX_ALIKE: usize = 10;

/// Check the whole cluster, and show each problem with its fix
///
/// Run this on a manager. It works without a quorum too. On any other node, it checks only that
/// node. Exits with code 1 if a finding is critical.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal doctor --production --at 90d")]
pub(crate) struct Args {
    /// Also check the production checklist
    #[arg(long)]
    production: bool,
    /// Also show what will expire within this period (such as 90d) unless you take action
    #[arg(long, value_name = "DURATION", value_parser = flags::duration)]
    at: Option<Duration>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let (production, ahead) = (args.production, args.at.unwrap_or_default().as_secs());
    let query = format!("production={production}&ahead_secs={ahead}&test_unlock=true");
    let asked = timeout(RESPONSE_TIMEOUT, client.findings().query(&query).raw()).await;
    let raw = asked.map_err(|_| {
        let text = format!(
            "the daemon didn't respond within {} seconds",
            RESPONSE_TIMEOUT.as_secs()
        );
        Failure::new(Exit::Unreachable, text).hint("check it with `systemctl status waxseal`")
    })??;
    let diagnosis: Diagnosis = decode_response(raw.clone())?;
    match args.format {
        Format::Json => output::json(&raw)?,
        Format::Table => print(&diagnosis, &args)?,
    }
    if count(&diagnosis, Severity::Critical) > 0 {
        return Err(Failure::already_reported(Exit::Refused));
    }
    Ok(())
}

fn count(diagnosis: &Diagnosis, severity: Severity) -> usize {
    let findings = diagnosis.findings.iter();
    findings
        .filter(|finding| finding.severity == severity)
        .count()
}

fn print(diagnosis: &Diagnosis, args: &Args) -> Result<(), Failure> {
    let is_alike =
        |one: &Finding, other: &Finding| (one.code, one.severity) == (other.code, other.severity);
    for alike in diagnosis.findings.chunk_by(is_alike) {
        let (severity, code) = (alike[0].severity.name(), alike[0].code.name());
        let title = shown(&alike[0].title);
        output::line(format!("{}: {title} ({code})", severity.to_uppercase()))?;
        for finding in alike.iter().take(MAX_ALIKE) {
            output::line(format!("  - {}", shown(&finding.explanation)))?;
            output::line(format!("    Fix: {}", shown(&finding.fix)))?;
        }
        if alike.len() > MAX_ALIKE {
            let more = alike.len() - MAX_ALIKE;
            output::line(format!("  - {more} more; use --format json to see all"))?;
        }
        output::line("")?;
    }
    let name = shown(&diagnosis.checked_by);
    let checked = match diagnosis.coverage {
        Coverage::Cluster => "Checked the cluster".to_owned(),
        Coverage::LocalState => format!("Checked what {name} last knew about the cluster"),
        Coverage::Node => format!("Checked only {name}, which isn't a running manager"),
    };
    let until = args.at.map_or_else(String::new, |_| {
        format!(", with expirations until {}", diagnosis.at.0)
    });
    let totals = [
        (Severity::Critical, "critical finding"),
        (Severity::Warning, "warning"),
        (Severity::Notice, "notice"),
    ];
    let [critical, warnings, notices] =
        totals.map(|(it, noun)| counted(count(diagnosis, it), noun));
    output::line(format!(
        "{checked}{until}: {critical}, {warnings}, and {notices}."
    ))?;
    if args.production {
        output::line(
            "Check the rest of the production checklist by hand, such as your firewall, and where \
             you store keys and backups.",
        )?;
    }
    Ok(())
}

//! Prints what a move would do.

use waxseal_api_types::takeover::{Finding, MoveState, TakeoverNode, TakeoverPlan};
use waxseal_cluster::counted;

use crate::{
    failure::Failure,
    output::{self, Pairs, Table, shown},
};

/// Prints the plan, and fails if anything blocks it. Blockers come last, next to the error.
pub(super) fn review(plan: &TakeoverPlan) -> Result<(), Failure> {
    let counts = [
        (plan.counts.nodes, "node"),
        (plan.counts.services, "service"),
        (plan.counts.tasks, "task"),
        (plan.counts.networks, "network"),
        (plan.counts.secrets, "secret"),
        (plan.counts.configs, "config"),
    ];
    let counts = counts.map(|(count, kind)| counted(count, kind));
    // A node count of zero means that the swarm couldn't be read.
    let counts = (plan.counts.nodes > 0).then(|| counts.join(", "));
    Pairs::default()
        .add("Swarm", &plan.cluster_id)
        .add_all("Moves", counts)
        .print()?;
    print_nodes(&plan.nodes, false)?;
    print_findings("Notices:", &plan.notices)?;
    print_findings("Tasks that would be stopped or replaced:", &plan.replaced)?;
    print_findings("Blockers:", &plan.blockers)?;
    ensure_unblocked(plan)
}

pub(super) fn ensure_unblocked(plan: &TakeoverPlan) -> Result<(), Failure> {
    if plan.blockers.is_empty() {
        return Ok(());
    }
    let blockers = counted(plan.blockers.len(), "problem");
    Err(
        Failure::refused(format!("the move is blocked by {blockers}"))
            .hint("nothing was changed; apply the listed fixes and run the command again"),
    )
}

pub(super) fn print_changes(changes: &[String]) -> Result<(), Failure> {
    if changes.is_empty() {
        return Ok(());
    }
    output::line("Changes since the takeover (Docker keeps them, except as noted below):")?;
    for change in changes {
        output::line(format!("  - {}", shown(change)))?;
    }
    output::line("")
}

pub(super) fn print_nodes(nodes: &[TakeoverNode], has_progress: bool) -> Result<(), Failure> {
    if nodes.is_empty() {
        return Ok(());
    }
    let last = if has_progress { "PROGRESS" } else { "STATUS" };
    let mut table = Table::new(&["ID", "HOSTNAME", "ROLE", last]);
    for node in nodes {
        let mark = if node.local { " *" } else { "" };
        let progress = match &node.progress {
            progress if has_progress || *progress == MoveState::Down => progress.as_str(),
            _ => "ready",
        };
        table.row([
            format!("{}{mark}", node.id),
            node.hostname.clone(),
            node.role.to_string(),
            progress.to_owned(),
        ]);
    }
    output::line("")?;
    table.print()
}

fn print_findings(heading: &str, findings: &[Finding]) -> Result<(), Failure> {
    if !findings.is_empty() {
        output::line(format!("\n{heading}"))?;
    }
    for finding in findings {
        let colon = if finding.object.is_empty() { "" } else { ": " };
        let [object, problem, code] =
            [&finding.object, &finding.problem, &finding.code].map(|text| shown(text));
        output::line(format!("  - {object}{colon}{problem} [{code}]"))?;
        if !finding.fix.is_empty() {
            output::line(format!("    Fix: {}", shown(&finding.fix)))?;
        }
    }
    Ok(())
}

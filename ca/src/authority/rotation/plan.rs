//! Plans the next steps of a root rotation from the state of all nodes.

use time::OffsetDateTime;

use super::{
    Action, CertificateState, Contact, Laggards, Member, Options, Plan, Progress, RENEWAL_TIMEOUT,
    STALL_TIMEOUT, View, Wait,
};
use crate::node::role::Role;

/// Plans the next actions.
///
/// During a rotation, members that do not report a certificate of the new root are asked to renew,
/// managers first. The rotation is finished once all have renewed, or those that have not are
/// quarantined or removed, as the options say. Without a rotation, members whose recorded
/// certificate is of another root, as after an abort, are asked to renew.
pub fn plan(view: &View<'_>) -> Plan {
    let progress: Vec<Progress> = view
        .members
        .iter()
        .map(|member| progress_of(view, member))
        .collect();
    let (done, needed) = quorum(view, &progress);
    let mut plan = Plan {
        actions: Vec::new(),
        has_quorum: done >= needed,
        wait: None,
        wake_at: wake_at(view, &progress),
        progress,
    };
    let members = members_to_ask(view, &plan.progress);
    if !members.is_empty() {
        plan.actions.push(Action::RequestRenewal(members));
    }
    if let Some(options) = &view.rotation {
        let (action, wait) = completion(view, options, &plan.progress);
        plan.actions.extend(action);
        plan.wait = wait;
    }
    plan
}

fn progress_of(view: &View<'_>, member: &Member<'_>) -> Progress {
    if is_done(view, member) {
        return Progress::Done;
    }
    if is_quarantined(view, member) {
        return Progress::Quarantined;
    }
    match member.contact {
        Contact::Never => return Progress::NeverSeen,
        Contact::Away(_) => return Progress::Away,
        Contact::Here => {}
    }
    let waited = member.asked_at.map(|at| view.now - at);
    match member.on_record {
        CertificateState::Requested => Progress::Renewing,
        CertificateState::RenewalRequested
            if waited.is_some_and(|waited| waited >= STALL_TIMEOUT) =>
        {
            Progress::Silent
        }
        CertificateState::RenewalRequested => Progress::Asked,
        CertificateState::Failed => Progress::Failed,
        // Signed by the new root, but not reported yet: the member opens a new session first.
        CertificateState::Issued if member.issued_by_target == Some(true) => Progress::Renewing,
        CertificateState::Issued | CertificateState::Nothing => Progress::Queued,
    }
}

fn is_done(view: &View<'_>, member: &Member<'_>) -> bool {
    // The member is about to install its last signed certificate, whatever it reports now.
    if member.issued_by_target == Some(false) {
        return false;
    }
    let target = view.target;
    match member.holds {
        Some((subject, key)) => subject == target.subject_der && key == target.public_key_der,
        // A member that has just joined got its first certificate from the new root.
        None => member.contact == Contact::Never && member.issued_by_target == Some(true),
    }
}

/// Whether this rotation ends without the member.
fn is_quarantined(view: &View<'_>, member: &Member<'_>) -> bool {
    let Some(options) = &view.rotation else {
        return member.quarantined_at.is_some();
    };
    let in_this_rotation = member
        .quarantined_at
        .is_some_and(|at| at >= options.started_at);
    // The rotation waits again for a member that has returned in the meantime.
    in_this_rotation && options.laggards != Laggards::Wait && had_time_to_renew(view, member)
}

fn is_past_deadline(view: &View<'_>, options: &Options) -> bool {
    options
        .deadline
        .is_some_and(|deadline| view.now >= deadline)
}

/// Members to ask to renew now, as many as the window allows.
fn members_to_ask(view: &View<'_>, progress: &[Progress]) -> Vec<String> {
    let busy = |progress: &&Progress| matches!(progress, Progress::Asked | Progress::Renewing);
    let room = view
        .window
        .saturating_sub(progress.iter().filter(busy).count());
    let members = || view.members.iter().zip(progress);
    let due = |role: Role| {
        members()
            .filter(move |(member, _)| member.role == role)
            .filter(|(member, progress)| is_due(view, member, **progress))
            .map(|(member, _)| member.node_id.to_owned())
    };
    due(Role::Manager)
        .chain(due(Role::Worker))
        .take(room)
        .collect()
}

fn is_due(view: &View<'_>, member: &Member<'_>, progress: Progress) -> bool {
    // A member that was asked stays so until it renews, and one without a certificate has nothing
    // to renew.
    let can_be_asked = member.contact == Contact::Here
        && matches!(
            member.on_record,
            CertificateState::Issued | CertificateState::Failed
        );
    if !can_be_asked {
        return false;
    }
    match progress {
        Progress::Queued if view.rotation.is_none() => member.issued_by_target == Some(false),
        Progress::Queued => true,
        Progress::Failed => renewal_timed_out(view, member),
        // The new certificate did not reach the member.
        Progress::Renewing => view.rotation.is_some() && renewal_timed_out(view, member),
        _ => false,
    }
}

fn renewal_timed_out(view: &View<'_>, member: &Member<'_>) -> bool {
    member
        .asked_at
        .is_some_and(|at| view.now - at >= RENEWAL_TIMEOUT)
}

/// The number of managers that have renewed, and the number that is a majority.
fn quorum(view: &View<'_>, progress: &[Progress]) -> (usize, usize) {
    let voters = view.members.iter().filter(|member| member.votes).count();
    let has_renewed = |(member, progress): &(&Member<'_>, &Progress)| {
        member.votes && **progress == Progress::Done
    };
    let members = view.members.iter().zip(progress);
    let done = members.filter(has_renewed).count();
    let needed = if voters == 0 { 0 } else { voters / 2 + 1 };
    (done, needed)
}

/// The action that completes the rotation, or the reason to wait.
fn completion(
    view: &View<'_>,
    options: &Options,
    progress: &[Progress],
) -> (Option<Action>, Option<Wait>) {
    let open: Vec<_> = view
        .members
        .iter()
        .zip(progress)
        .filter(|(_, progress)| !matches!(progress, Progress::Done | Progress::Quarantined))
        .map(|(member, _)| member)
        .collect();
    // 1. Without a majority of managers that have renewed, the cluster could not work.
    let (done, needed) = quorum(view, progress);
    let no_quorum = (done < needed).then_some(Wait::Quorum { done, needed });
    // 2. No member is left to renew.
    if open.is_empty() {
        return match no_quorum {
            Some(wait) => (None, Some(wait)),
            None => (Some(Action::Finish), None),
        };
    }
    // 3. The deadline has passed, and the members that are left had time to renew.
    let waiting = || {
        let away = |member: &&&Member<'_>| member.contact != Contact::Here;
        let count = open.len();
        match open.iter().filter(away).count() == count {
            true => Wait::Absent { count },
            false => Wait::Members { count },
        }
    };
    if options.laggards == Laggards::Wait || !is_past_deadline(view, options) {
        return (None, Some(waiting()));
    }
    if no_quorum.is_some() {
        return (None, no_quorum);
    }
    let late = |member: &&&Member<'_>| had_time_to_renew(view, member);
    let late: Vec<&Member<'_>> = open.iter().filter(late).copied().collect();
    (drop_laggards(options.laggards, &late), Some(waiting()))
}

/// Whether a member that has not renewed at the deadline was asked and had time to do so. A
/// connected member is never dropped because others were slow.
fn had_time_to_renew(view: &View<'_>, member: &Member<'_>) -> bool {
    match member.contact {
        Contact::Away(_) | Contact::Never => true,
        Contact::Here => match member.on_record {
            CertificateState::Nothing => true,
            // The member did its part: its request waits for a signature.
            CertificateState::Requested => false,
            // It was not asked yet; `asked_at` is that of its old certificate.
            CertificateState::Issued if member.issued_by_target != Some(true) => false,
            _ => renewal_timed_out(view, member),
        },
    }
}

/// Workers are removed first, if the operator wants that; the next plan quarantines the rest.
fn drop_laggards(laggards: Laggards, late: &[&Member<'_>]) -> Option<Action> {
    let ids = |members: &mut dyn Iterator<Item = &&Member<'_>>| -> Vec<String> {
        members.map(|member| member.node_id.to_owned()).collect()
    };
    let is_removable = |member: &&&Member<'_>| {
        laggards == Laggards::Evict && member.role == Role::Worker && !member.votes
    };
    let evicted = ids(&mut late.iter().filter(is_removable));
    if !evicted.is_empty() {
        return Some(Action::Evict(evicted));
    }
    let quarantined = ids(&mut late.iter());
    (!quarantined.is_empty()).then_some(Action::Quarantine(quarantined))
}

/// The next time at which the plan changes without an event: a timeout or the deadline.
fn wake_at(view: &View<'_>, progress: &[Progress]) -> Option<OffsetDateTime> {
    let deadline = view.rotation.as_ref().and_then(|options| {
        let applies = options.laggards != Laggards::Wait;
        options.deadline.filter(|_| applies)
    });
    let open = |(_, progress): &(&Member<'_>, &Progress)| {
        !matches!(progress, Progress::Done | Progress::Quarantined)
    };
    let asked = view
        .members
        .iter()
        .zip(progress)
        .filter(open)
        .filter_map(|(member, _)| member.asked_at)
        .flat_map(|at| [at + STALL_TIMEOUT, at + RENEWAL_TIMEOUT]);
    asked.chain(deadline).filter(|at| *at > view.now).min()
}

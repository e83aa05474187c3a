//! Plans the next steps of a root rotation from the state of all nodes.

use time::OffsetDateTime;

use super::{
    Action, CertificateState, Contact, Laggards, Member, Options, Plan, Progress, RENEWAL_TIMEOUT,
    STALL_TIMEOUT, View, Wait,
};
use crate::node::role::Role;

/// Plans the next actions.
///
/// During a rotation, members that don't report a certificate from the new root are asked to renew,
/// managers first. The rotation finishes once every member has renewed or, depending on the
/// options, has been quarantined or removed. Outside of a rotation, members whose recorded
/// certificate has a different chain, such as after an intermediate was renewed, are asked to
/// renew.
pub fn plan(view: &View<'_>) -> Plan {
    let progress: Vec<Progress> = view
        .members
        .iter()
        .map(|member| member_progress(view, member))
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

fn member_progress(view: &View<'_>, member: &Member<'_>) -> Progress {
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
        // The new root signed the certificate, but the member can't report it until its next
        // session.
        CertificateState::Issued if member.issued_by_target == Some(true) => Progress::Renewing,
        CertificateState::Issued | CertificateState::Nothing => Progress::Queued,
    }
}

fn is_done(view: &View<'_>, member: &Member<'_>) -> bool {
    // The latest certificate is from another root, and the member is about to install it.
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

/// Returns whether this rotation will finish without the member.
fn is_quarantined(view: &View<'_>, member: &Member<'_>) -> bool {
    let Some(options) = &view.rotation else {
        return member.quarantined_at.is_some();
    };
    let in_this_rotation = member
        .quarantined_at
        .is_some_and(|at| at >= options.started_at);
    // If the member has reconnected in the meantime, the rotation waits for it again.
    in_this_rotation && options.laggards != Laggards::Wait && had_time_to_renew(view, member)
}

fn is_past_deadline(view: &View<'_>, options: &Options) -> bool {
    options
        .deadline
        .is_some_and(|deadline| view.now >= deadline)
}

/// Returns the members to ask to renew now, up to the window size.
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
    // A renewal request stays in effect until the member renews, and a member without a certificate
    // has nothing to renew.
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

/// Returns the number of managers that have renewed and the number needed for a quorum.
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

/// Returns the action that completes the rotation, or the reason to wait.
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
    // 1. The cluster can't function unless a quorum of managers has renewed.
    let (done, needed) = quorum(view, progress);
    let no_quorum = (done < needed).then_some(Wait::Quorum { done, needed });
    // 2. Finish if no members are left to renew.
    if open.is_empty() {
        return match no_quorum {
            Some(wait) => (None, Some(wait)),
            None => (Some(Action::Finish), None),
        };
    }
    // 3. After the deadline, quarantine or evict the remaining members that had time to renew.
    let waiting = || {
        let away = |member: &&&Member<'_>| member.contact != Contact::Here;
        let count = open.len();
        if open.iter().filter(away).count() == count {
            Wait::Absent { count }
        } else {
            Wait::Members { count }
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

/// Returns whether a member that missed the deadline was asked to renew and had time to do so. A
/// connected member is never dropped just because other members were slow.
fn had_time_to_renew(view: &View<'_>, member: &Member<'_>) -> bool {
    match member.contact {
        Contact::Away(_) | Contact::Never => true,
        Contact::Here => match member.on_record {
            CertificateState::Nothing => true,
            // The member has done its part, and its request is waiting to be signed.
            CertificateState::Requested => false,
            // The member hasn't been asked yet, so `asked_at` refers to its old certificate.
            CertificateState::Issued if member.issued_by_target != Some(true) => false,
            _ => renewal_timed_out(view, member),
        },
    }
}

/// Evicts late workers first if the operator chose eviction. A later call quarantines the rest.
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

/// Returns the next timeout or deadline at which the plan changes without any other event.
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

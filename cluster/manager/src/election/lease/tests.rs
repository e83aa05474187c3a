use std::collections::BTreeSet;

use openraft::{CommittedLeaderId, Membership};
use waxseal_raft_store::Member;

use super::*;

fn membership(voters: &[u64]) -> Membership<RaftId, Member> {
    let members = voters.iter().map(|id| (*id, Member::default()));
    Membership::new(
        vec![voters.iter().copied().collect::<BTreeSet<_>>()],
        members.collect::<BTreeMap<_, _>>(),
    )
}

fn led(term: u64, leader: u64) -> Vote<RaftId> {
    Vote::new_committed(term, leader)
}

fn log(term: u64, index: u64) -> Option<LogId<RaftId>> {
    Some(LogId::new(CommittedLeaderId::new(term, 1), index))
}

const NONE: Vote<RaftId> = Vote {
    leader_id: openraft::LeaderId {
        term: 0,
        node_id: 0,
    },
    committed: false,
};

fn lease() -> (LeaderLease, Instant) {
    let lease = LeaderLease::new();
    lease.set_former_log(PreviousLog::default());
    (lease, Instant::now() + PROMISE_DURATION)
}

#[test]
fn a_manager_that_hears_a_leader_helps_to_elect_no_other() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 2,
    };
    assert!(lease.record_heartbeat(&led(4, 1), &NONE, now));
    let asks = |at| lease.would_vote(3, None, &quorum, at);
    assert_eq!(
        asks(now + PROMISE_DURATION / 2),
        Err(VoteRejection::HasLeader)
    );
    assert_eq!(asks(now + PROMISE_DURATION), Ok(()));
    assert_eq!(
        lease.campaign(Vote::new(5, 2), None, false, now),
        Err(VoteRejection::HasLeader)
    );
    assert_eq!(lease.campaign(Vote::new(5, 2), None, true, now), Ok(()));
}

#[test]
fn a_promise_made_before_a_restart_is_kept() {
    let lease = LeaderLease::new();
    lease.set_former_log(PreviousLog::default());
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 2,
    };
    let asked = lease.would_vote(3, None, &quorum, Instant::now());
    assert_eq!(asked, Err(VoteRejection::HasLeader));
}

#[test]
fn a_leader_is_ignored_while_another_is_elected() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 2,
    };
    let vote = Vote::new(5, 3);
    let Ok(considering) = lease.consider(&vote, None, &quorum, now) else {
        panic!("refused");
    };
    assert!(!lease.record_heartbeat(&led(4, 1), &NONE, now));
    assert!(lease.record_heartbeat(&led(5, 3), &NONE, now));
    drop(considering);
    // A leader from an earlier term is ignored too.
    assert!(!lease.record_heartbeat(&led(4, 1), &NONE, now));
    assert!(!lease.record_heartbeat(&led(6, 1), &led(7, 3), now));
}

#[test]
fn a_granted_vote_is_remembered() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 2,
    };
    let considered = lease.consider(&Vote::new(5, 3), None, &quorum, now);
    drop(considered);
    assert!(
        lease.record_heartbeat(&led(4, 1), &NONE, now),
        "it was not given"
    );
    let considered = lease.consider(&Vote::new(5, 3), None, &quorum, now + PROMISE_DURATION);
    considered.unwrap_or_else(|why| panic!("{why:?}")).granted();
    assert!(!lease.record_heartbeat(&led(4, 1), &NONE, now + PROMISE_DURATION));
    assert!(lease.record_heartbeat(&led(5, 3), &NONE, now + PROMISE_DURATION));
}

#[test]
fn a_candidate_ignores_former_leaders() {
    let (lease, now) = lease();
    assert!(lease.record_heartbeat(&led(4, 1), &NONE, now - PROMISE_DURATION));
    lease.campaign(Vote::new(5, 2), None, false, now).unwrap();
    assert!(!lease.record_heartbeat(&led(4, 1), &NONE, now));
    assert!(lease.record_heartbeat(&led(5, 3), &NONE, now));
    lease.forget_leader(&led(5, 3));
    let again = lease.campaign(Vote::new(5, 2), None, false, now);
    assert_eq!(again, Err(VoteRejection::IsCandidate));
    // The campaign doesn't time out, because Raft's disk may be slow.
    assert!(!lease.record_heartbeat(&led(4, 1), &NONE, now + PROMISE_DURATION * 5));
    lease.end_campaign(&Vote::new(4, 2));
    assert!(
        !lease.record_heartbeat(&led(4, 1), &NONE, now),
        "of another campaign"
    );
    lease.end_campaign(&Vote::new(5, 2));
    assert!(lease.record_heartbeat(&led(4, 1), &NONE, now));
}

#[test]
fn a_candidate_whose_vote_is_saved_follows_the_winner() {
    let (lease, now) = lease();
    let own = Vote::new(5, 2);
    lease.campaign(own, None, false, now).unwrap();
    assert!(!lease.record_heartbeat(&led(4, 1), &own, now));
    assert!(lease.record_heartbeat(&led(5, 3), &own, now));
    // The campaign has ended.
    lease.forget_leader(&led(5, 3));
    assert!(lease.record_heartbeat(&led(4, 1), &NONE, now));
}

#[test]
fn a_lease_needs_recent_answers_of_a_quorum() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 1,
    };
    lease.record_ack(2, &led(4, 1), now);
    assert!(!lease.has_lease(&quorum, now), "it does not lead");
    lease.lead(Some(led(4, 1)));
    assert!(
        !lease.has_lease(&quorum, now),
        "answers from before its term do not count"
    );
    lease.record_ack(2, &led(3, 1), now);
    assert!(!lease.has_lease(&quorum, now), "of another term");
    lease.record_ack(2, &led(4, 1), now);
    assert!(lease.has_lease(&quorum, now));
    assert!(!lease.has_lease(&quorum, now + LEASE_DURATION));
    let asks = lease.would_vote(3, None, &quorum, now);
    assert_eq!(asks, Err(VoteRejection::HasLeader));
    lease.set_transferring(true);
    assert!(!lease.has_lease(&quorum, now));
    assert!(lease.consider(&Vote::new(5, 3), None, &quorum, now).is_ok());
}

#[test]
fn a_vote_request_ends_the_lease() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 1,
    };
    lease.lead(Some(led(4, 1)));
    lease.record_ack(2, &led(4, 1), now - LEASE_DURATION);
    let Ok(considering) = lease.consider(&Vote::new(5, 3), None, &quorum, now) else {
        panic!("refused");
    };
    lease.record_ack(2, &led(4, 1), now - LEASE_DURATION / 2);
    assert!(!lease.has_lease(&quorum, now), "sent for before the vote");
    drop(considering);
    lease.record_ack(2, &led(4, 1), now + LEASE_DURATION / 4);
    assert!(lease.has_lease(&quorum, now + LEASE_DURATION / 2));
}

#[test]
fn a_clock_is_wrong_if_most_others_disagree() {
    let (lease, _) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 1,
    };
    let (right, wrong) = (time::Duration::minutes(4), time::Duration::hours(-2));
    let own = OffsetDateTime::UNIX_EPOCH;
    let tell = |member, ahead| lease.clock(member, own + ahead, own, Instant::now());
    lease.lead(Some(led(4, 1)));
    assert_eq!(lease.has_right_time(&quorum), None, "nobody told");
    tell(2, wrong);
    assert_eq!(lease.has_right_time(&quorum), Some(true), "of two");
    tell(3, right);
    assert_eq!(lease.has_right_time(&quorum), Some(true));
    tell(3, wrong);
    assert_eq!(lease.has_right_time(&quorum), Some(false));
    lease.lead(Some(led(5, 1)));
    assert_eq!(lease.has_right_time(&quorum), None, "of another term");
}

#[test]
fn a_clock_that_jumps_is_wrong_before_most_others_disagree() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 1,
    };
    let right = OffsetDateTime::UNIX_EPOCH;
    lease.lead(Some(led(4, 1)));
    lease.clock(2, right, right, now);
    lease.clock(3, right, right, now);
    // The third manager's earlier report applies only to the clock before the jump.
    lease.clock(2, right, right + time::Duration::HOUR, now);
    assert_eq!(lease.has_right_time(&quorum), Some(false));
    assert!(lease.clock_jumped(right + time::Duration::HOUR, now));
    lease.clock(2, right, right, now);
    assert!(lease.clock_jumped(right, now), "another is to lead");
    lease.lead(Some(led(5, 1)));
    assert!(!lease.clock_jumped(right, now));
}

#[test]
fn a_manager_on_an_older_disk_votes_as_if_it_had_all_entries() {
    let lease = LeaderLease::new();
    let now = Instant::now() + PROMISE_DURATION;
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 2,
    };
    let asks = |term, last| {
        let asked = lease.consider(&Vote::new(term, 3), last, &quorum, now);
        asked.map(drop)
    };
    assert_eq!(asks(9, log(4, 150)), Err(VoteRejection::Unverified));
    lease.set_former_log(PreviousLog {
        log: log(4, 200),
        term: 6,
    });
    assert_eq!(asks(9, log(4, 150)), Err(VoteRejection::Behind));
    assert_eq!(asks(6, log(4, 200)), Err(VoteRejection::Behind));
    assert_eq!(asks(7, log(4, 200)), Ok(()));
    assert_eq!(asks(7, log(5, 160)), Ok(()));
    let stands = |last| lease.campaign(Vote::new(7, 2), last, false, now);
    assert_eq!(stands(log(4, 199)), Err(VoteRejection::Behind));
    assert_eq!(stands(log(4, 200)), Ok(()));
}

#[test]
fn the_clocks_of_removed_managers_do_not_count() {
    let (lease, now) = lease();
    let membership = membership(&[1, 2, 3]);
    let quorum = Quorum {
        membership: &membership,
        me: 1,
    };
    lease.lead(Some(led(4, 1)));
    let own = OffsetDateTime::UNIX_EPOCH;
    for (member, hours) in [(2, 0), (3, 0), (4, 1), (5, 1), (6, 1)] {
        lease.clock(member, own + time::Duration::hours(hours), own, now);
    }
    assert_eq!(lease.has_right_time(&quorum), Some(false));
    lease.retain(&[1, 2, 3]);
    assert_eq!(lease.has_right_time(&quorum), Some(true));

    for late in [4, 5, 6] {
        lease.clock(late, own + time::Duration::HOUR, own, now);
    }
    assert_eq!(lease.has_right_time(&quorum), Some(true));
}

#[test]
fn the_only_voter_ignores_clock_jumps_even_if_it_has_a_learner() {
    let (lease, now) = lease();
    let before = OffsetDateTime::UNIX_EPOCH;
    let after = before + time::Duration::DAY;
    lease.lead(Some(led(4, 1)));
    for is_only_voter in [false, true] {
        lease.set_only_voter(is_only_voter);
        lease.clock(2, before, before, now);
        lease.clock(2, before, after, now);
        assert_eq!(lease.clock_jumped(after, now), !is_only_voter);
    }
}

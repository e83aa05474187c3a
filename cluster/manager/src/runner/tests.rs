use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const PLAIN: usize = 0;
const PAUSED: usize = 1;
const PAUSED_WITHIN_WAIT: usize = 2;
const PERIODIC: usize = 3;

const PAUSING: Pacing = Pacing {
    pause_factor: 10,
    min_pause: ms(20),
    max_pause: ms(200),
    ..Pacing::retrying(ms(500), ms(2_000))
};

/// The duration and result of the step with the given number.
type Script = fn(usize) -> (Duration, Result<Duration, StepError>);

struct Scripted<const KIND: usize> {
    script: Script,
    begin: Instant,
    starts: Arc<Mutex<Vec<u128>>>,
}

impl<const KIND: usize> LeaderLoop for Scripted<KIND> {
    const NAME: &'static str = "testing";
    const PACING: Pacing = match KIND {
        PLAIN => Pacing::retrying(ms(500), ms(2_000)),
        PAUSED => PAUSING,
        PAUSED_WITHIN_WAIT => Pacing {
            wait_includes_pause: true,
            ..PAUSING
        },
        _ => Pacing::periodic(ms(1_000)),
    };

    fn is_affected_by(change: &Change) -> bool {
        matches!(change, Change::Erasure)
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        let (duration, result) = (self.script)(self.starts.lock().len());
        self.starts.lock().push(self.begin.elapsed().as_millis());
        sleep(duration).await;
        result
    }
}

/// Returns a runner with one loop, and the times at which its steps start, in milliseconds.
fn start<const KIND: usize>(script: Script) -> (Runner, Arc<Mutex<Vec<u128>>>) {
    let mut runner = Runner::new(TaskTracker::new(), CancellationToken::new());
    let starts = Arc::default();
    runner.start(Scripted::<KIND> {
        script,
        begin: Instant::now(),
        starts: Arc::clone(&starts),
    });
    (runner, starts)
}

fn no_space(step: usize) -> StepError {
    let reason = format!("the disk is full in step {step}");
    ProposeError::NoSpace { reason }.into()
}

#[tokio::test(start_paused = true)]
async fn a_loop_wakes_for_its_timer_its_changes_and_missed_changes() {
    let (runner, starts) = start::<PLAIN>(|_| (ms(0), Ok(ms(60_000))));
    sleep(ms(100)).await;
    runner.wake_for(&Change::Task {
        old: None,
        new: None,
    });
    sleep(ms(100)).await;
    runner.wake_for(&Change::Erasure);
    sleep(ms(100)).await;
    runner.wake_all();
    sleep(ms(61_000)).await;
    assert_eq!(*starts.lock(), [0, 200, 300, 60_300]);
}

#[tokio::test(start_paused = true)]
async fn changes_during_a_step_or_its_pause_cause_one_step_after_the_pause() {
    let (runner, starts) = start::<PAUSED>(|_| (ms(10), Ok(ms(60_000))));
    for _ in 0..10 {
        sleep(ms(7)).await;
        runner.wake_for(&Change::Erasure);
    }
    sleep(ms(5_000)).await;
    assert_eq!(*starts.lock(), [0, 110]);
}

#[tokio::test(start_paused = true)]
async fn the_pause_is_bounded_and_can_be_part_of_the_wait() {
    let script: Script = |step| (ms([1, 5, 100, 0][step.min(3)]), Ok(ms(1_000)));
    let (_first, before_wait) = start::<PAUSED>(script);
    let (_second, within_wait) = start::<PAUSED_WITHIN_WAIT>(script);
    sleep(ms(3_500)).await;
    assert_eq!(*before_wait.lock(), [0, 1_021, 2_076, 3_376]);
    assert_eq!(*within_wait.lock(), [0, 1_001, 2_006, 3_106]);
}

#[tokio::test(start_paused = true)]
async fn retries_back_off_until_a_step_succeeds() {
    let script: Script = |step| match step {
        4 => (ms(0), Ok(ms(100))),
        _ => (ms(0), Err(no_space(step))),
    };
    let (_first, starts) = start::<PLAIN>(script);
    let (_second, periodic) = start::<PERIODIC>(script);
    sleep(ms(6_200)).await;
    assert_eq!(*starts.lock(), [0, 500, 1_500, 3_500, 5_500, 5_600, 6_100]);
    assert_eq!(
        *periodic.lock(),
        [1_000, 2_000, 3_000, 4_000, 5_000, 5_100, 6_100]
    );
}

#[tokio::test(start_paused = true)]
async fn a_loop_is_reported_only_while_it_has_failed_for_thirty_seconds() {
    // Step 17 starts at 31.5 s, and step 18 at 33.5 s.
    let (runner, _) = start::<PLAIN>(|step| match step {
        18 => (ms(0), Ok(ms(100))),
        _ => (ms(0), Err(no_space(step))),
    });
    sleep(ms(29_900)).await;
    assert_eq!(runner.failing_loops(), []);
    sleep(ms(2_100)).await;
    let expected = FailingLoop {
        name: "testing",
        error: "the disk is full in step 17".to_owned(),
        failing_for: ms(32_000),
    };
    assert_eq!(runner.failing_loops(), [expected]);
    // One success restarts the count, although the loop fails again from 33.6 s.
    sleep(ms(31_000)).await;
    assert_eq!(runner.failing_loops(), []);
    sleep(ms(1_000)).await;
    assert_eq!(runner.failing_loops().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn losing_leadership_cancels_a_step_and_prevents_the_next() {
    let scripts: [Script; 2] = [|_| (ms(60_000), Ok(ms(0))), |_| (ms(0), Ok(ms(60_000)))];
    for script in scripts {
        let (runner, starts) = start::<PLAIN>(script);
        sleep(ms(100)).await;
        runner.wake_all();
        runner.stopped.cancel();
        sleep(ms(1)).await;
        assert!(runner.tasks.is_empty());
        assert_eq!(*starts.lock(), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_ends_without_a_report_when_the_manager_stops() {
    let (runner, _) = start::<PLAIN>(|_| (ms(0), Err(ProposeError::Stopped.into())));
    sleep(ms(60_000)).await;
    assert!(runner.tasks.is_empty());
    assert_eq!(runner.failing_loops(), []);
}

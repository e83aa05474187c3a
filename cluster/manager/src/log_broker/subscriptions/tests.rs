use futures::{FutureExt, StreamExt};
use time::OffsetDateTime;
use waxseal_cluster::objects::{ChangeTasks, Command, TaskChange, command::Op, task_change};
use waxseal_wire::swarmkit::LogAttr;

use super::*;
use crate::{
    context::component,
    log_lines::IncompleteLogs,
    testing::{NOW, World},
};

struct Broker {
    subscriptions: Arc<Subscriptions>,
    tasks: TaskTracker,
    stopped: CancellationToken,
}

/// Creates a broker with one task of `svc1` running on each of `w1` and `w2`.
fn broker() -> Broker {
    let mut world = World::new();
    world.create_task("svc1", "t1", "w1", TaskState::Running);
    world.create_task("svc1", "t2", "w2", TaskState::Running);
    let (tasks, stopped) = (TaskTracker::new(), CancellationToken::new());
    let subscriptions = Subscriptions::new(world.core(), tasks.clone(), stopped.clone());
    Broker {
        subscriptions,
        tasks,
        stopped,
    }
}

impl Broker {
    fn subscribe(&self, follow: bool) -> LogLines {
        let selector = LogSelector {
            service_ids: vec!["svc1".into()],
            ..LogSelector::default()
        };
        let options = LogSubscriptionOptions {
            follow,
            ..LogSubscriptionOptions::default()
        };
        self.subscriptions.subscribe(selector, options).unwrap()
    }

    fn listen(&self, node_id: &str) -> (FromBroker, Listener) {
        Subscriptions::listen(&self.subscriptions, node_id)
    }

    fn publish(&self, id: &str, node_id: &str) -> Option<Part> {
        Subscriptions::publish(&self.subscriptions, id, node_id)
    }
}

fn asked(messages: &mut FromBroker) -> Option<SubscriptionMessage> {
    messages.try_recv().ok().map(|message| *message.unwrap())
}

fn line(task_id: &str, node_id: &str, seconds: i64, text: &str) -> LogMessage {
    let time = OffsetDateTime::from_unix_timestamp(NOW + seconds).unwrap();
    LogMessage {
        context: Some(LogContext {
            service_id: "svc1".into(),
            node_id: node_id.into(),
            task_id: task_id.into(),
        }),
        timestamp: Some(timestamp(time)),
        data: text.into(),
        ..LogMessage::default()
    }
}

async fn rest(lines: &mut LogLines) -> (Vec<String>, Vec<String>) {
    let (mut texts, mut missing) = (Vec::new(), Vec::new());
    while let Some(line) = lines.next().await {
        match line {
            Ok(lines) => texts.extend(
                lines
                    .into_iter()
                    .map(|line| String::from_utf8(line.data).unwrap()),
            ),
            Err(IncompleteLogs::Nodes(nodes)) => missing.extend(nodes),
            Err(error) => panic!("{error}"),
        }
    }
    (texts, missing)
}

#[tokio::test(start_paused = true)]
async fn lines_of_other_tasks_and_unasked_nodes_are_dropped() {
    let broker = broker();
    let (mut first, _listener) = broker.listen("w1");
    let mut lines = broker.subscribe(false);
    let id = asked(&mut first).unwrap().id;
    assert!(broker.publish("other", "w1").is_none());
    assert!(broker.publish(&id, "w2").is_none(), "it was not asked");
    let mut part = broker.publish(&id, "w1").unwrap();
    let own = line("t1", "w1", -1, "own\n");
    let foreign = line("t2", "w1", -1, "foreign\n");
    let mut forged = own.clone();
    let context = forged.context.as_mut().unwrap();
    context.node_id = "w2".into();
    context.service_id = "other".into();
    assert!(part.send(vec![foreign, own, forged]).await);
    let own = lines.next().await.unwrap().unwrap();
    assert_eq!(own.len(), 2);
    for line in own {
        let context = line.context.unwrap();
        assert_eq!((&*context.node_id, &*context.service_id), ("w1", "svc1"));
    }
    part.complete();
    drop(part);
    let expected = (Vec::new(), vec!["w2".to_owned()]);
    assert_eq!(rest(&mut lines).await, expected);
}

#[tokio::test(start_paused = true)]
async fn readers_do_not_wait_for_a_node_that_disconnected() {
    let broker = broker();
    let (mut first, _first) = broker.listen("w1");
    let (mut second, listener) = broker.listen("w2");
    let mut lines = broker.subscribe(false);
    let id = asked(&mut first).unwrap().id;
    assert!(asked(&mut second).is_some());
    // One node's call is cut off, and the other node disconnects before it calls.
    drop(broker.publish(&id, "w1").unwrap());
    drop(listener);
    let (texts, missing) = rest(&mut lines).await;
    assert!(texts.is_empty());
    assert_eq!(missing, ["w1", "w2"]);
}

#[tokio::test(start_paused = true)]
async fn output_requested_on_a_replaced_stream_is_missing() {
    let broker = broker();
    let (mut old, old_listener) = broker.listen("w1");
    let mut lines = broker.subscribe(false);
    let mut following = broker.subscribe(true);
    assert!(asked(&mut old).is_some() && asked(&mut old).is_some());
    let (mut new, _new) = broker.listen("w1");
    assert!(old_listener.over.is_cancelled());
    assert_eq!(rest(&mut lines).await.1, ["w1", "w2"]);
    assert!(asked(&mut new).unwrap().close);
    let again = asked(&mut new).unwrap();
    assert!(again.options.unwrap().follow, "a follower asks again");
    drop(old_listener);
    let mut part = broker.publish(&again.id, "w1").unwrap();
    assert!(part.send(vec![line("t1", "w1", 1, "x\n")]).await);
    assert!(following.next().await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_disconnects_stops_the_nodes() {
    let broker = broker();
    let (mut first, _listener) = broker.listen("w1");
    let lines = broker.subscribe(true);
    let id = asked(&mut first).unwrap().id;
    let mut part = broker.publish(&id, "w1").unwrap();
    drop(lines);
    let close = first.recv().await.unwrap().unwrap();
    assert!(close.close && close.id == id);
    assert!(!part.send(vec![line("t1", "w1", 1, "x\n")]).await);
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_current_and_later_readers_and_listeners() {
    let broker = broker();
    let (_first, listener) = broker.listen("w1");
    let mut lines = broker.subscribe(true);
    broker.stopped.cancel();
    let interrupted = Some(Err(IncompleteLogs::Interrupted));
    assert_eq!(lines.next().await, interrupted);
    assert!(lines.next().await.is_none());
    assert!(listener.over.is_cancelled());
    assert!(broker.listen("w2").1.over.is_cancelled());
    assert_eq!(broker.subscribe(true).next().await, interrupted);
    broker.tasks.close();
    broker.tasks.wait().await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_is_an_error_for_a_reader_that_is_behind() {
    let broker = broker();
    let (mut first, _listener) = broker.listen("w1");
    let mut lines = broker.subscribe(false);
    let id = asked(&mut first).unwrap().id;
    let mut part = broker.publish(&id, "w1").unwrap();
    assert!(part.send(vec![line("t1", "w1", -1, "x\n")]).await);
    broker.stopped.cancel();
    broker.tasks.close();
    broker.tasks.wait().await;
    assert!(lines.next().await.unwrap().is_ok());
    assert_eq!(lines.next().await, Some(Err(IncompleteLogs::Interrupted)));
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_slows_the_node_and_loses_nothing() {
    let broker = broker();
    let (mut first, _listener) = broker.listen("w1");
    let mut lines = broker.subscribe(true);
    let id = asked(&mut first).unwrap().id;
    let mut part = broker.publish(&id, "w1").unwrap();
    let text = "x".repeat(16 * 1024);
    let batch = || vec![line("t1", "w1", 1, &text)];
    let mut buffered = 0;
    while part.send(batch()).now_or_never().is_some() {
        buffered += 1;
        assert!(buffered < 10, "the buffer is bounded");
    }
    let sending = async {
        for _ in buffered..1_000 {
            assert!(part.send(batch()).await);
        }
    };
    let reading = async {
        for _ in 0..1_000 {
            assert_eq!(lines.next().await.unwrap().unwrap(), batch());
        }
    };
    tokio::join!(sending, reading);
}

#[tokio::test(start_paused = true)]
async fn followed_output_resumes_after_a_broken_call() {
    let broker = broker();
    let (mut node, _listener) = broker.listen("w1");
    let mut lines = broker.subscribe(true);
    let id = asked(&mut node).unwrap().id;
    let log = [line("t1", "w1", 1, "a\n"), line("t1", "w1", 2, "b\n")];
    let mut stale = broker.publish(&id, "w1").unwrap();
    let mut part = broker.publish(&id, "w1").unwrap();
    assert!(part.send(log[..1].to_vec()).await);
    drop(part);
    for close in [true, false] {
        assert_eq!(node.recv().await.unwrap().unwrap().close, close);
    }
    let mut part = broker.publish(&id, "w1").unwrap();
    assert!(!stale.send(log.to_vec()).await);
    drop(stale);
    assert!(part.send(log.to_vec()).await);
    for line in log {
        assert_eq!(lines.next().await.unwrap().unwrap(), [line]);
    }
}

#[tokio::test(start_paused = true)]
async fn readers_cannot_use_up_the_streams_of_a_node() {
    let broker = broker();
    let _listener = broker.listen("w1");
    let _readers: Vec<_> = (0..LOG_SUBSCRIPTIONS_PER_NODE)
        .map(|_| broker.subscribe(true))
        .collect();
    let subscribe = |task_id: &str| {
        let selector = LogSelector {
            task_ids: vec![task_id.to_owned()],
            ..LogSelector::default()
        };
        broker.subscriptions.subscribe(selector, Default::default())
    };
    assert!(subscribe("t1").is_err());
    assert!(subscribe("t2").is_ok());
}

#[test]
fn lines_keep_their_attributes_up_to_a_limit() {
    let attr = |bytes| LogAttr {
        key: "k".into(),
        value: "v".repeat(bytes),
    };
    let mut long = line("t1", "w1", 0, &"x".repeat(1 << 20));
    long.attrs = vec![attr(10), attr(200_000)];
    truncate_line(&mut long);
    assert_eq!(
        (long.data.len(), long.attrs),
        (MAX_LINE_BYTES, vec![attr(10)])
    );
}

#[tokio::test(start_paused = true)]
async fn a_follower_does_not_remember_every_deleted_task() {
    let (broker, world) = (broker(), World::new());
    let (mut messages, _listener) = broker.listen("w1");
    let mut lines = broker.subscribe(true);
    let id = asked(&mut messages).unwrap().id;
    let mut part = broker.publish(&id, "w1").unwrap();
    let apply = |change| {
        let changes = vec![TaskChange {
            change: Some(change),
        }];
        let now = timestamp(OffsetDateTime::from_unix_timestamp(NOW).unwrap());
        let op = Op::ChangeTasks(ChangeTasks { changes });
        let mut state = broker.subscriptions.core.state.write();
        state
            .apply(Command::new(component("test"), now, op))
            .unwrap();
    };
    for number in 0..2 * MAX_REMEMBERED_TASKS {
        let id = format!("job{number}");
        let task = world.task("svc1", &id, "w1", TaskState::Complete);
        apply(task_change::Change::Create(task));
        assert!(part.send(vec![line(&id, "w1", 1, "done\n")]).await);
        assert_eq!(lines.next().await.unwrap().unwrap().len(), 1);
        apply(task_change::Change::Remove(id));
        assert!(part.contexts.len() <= MAX_REMEMBERED_TASKS);
    }
}

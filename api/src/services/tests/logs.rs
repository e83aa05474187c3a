//! Tests the log routes.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::{
    sync::{broadcast, oneshot},
    time::Instant,
};
use waxseal_cluster::{
    Applied, ChangeRecord,
    objects::{self, Actor, RefreshReport, VaultSource, command::Op},
    sources::{Fetch, RefreshOptions},
};

use super::client::Client;
use crate::{
    cluster::{Cluster, ClusterError, LogLine, LogRequest, NodeControl, StateReader, Store},
    testing::FakeCluster,
};

/// A fake cluster that emits two log lines, and then `More` if the client follows the log.
struct LoggingCluster {
    inner: Arc<FakeCluster>,
    asked: Mutex<Vec<LogRequest>>,
    more: More,
    dropped: Mutex<Option<oneshot::Sender<()>>>,
}

/// The output that follows the first two lines.
#[derive(Clone, Copy)]
enum More {
    Nothing,
    /// Two failures.
    Failures,
    /// A number of long lines, with timestamps this far in the future.
    Lines(usize, time::Duration),
}

/// Length of a long line, in bytes.
const LONG: usize = 16 * 1024;

impl LoggingCluster {
    async fn new(more: More) -> (Arc<LoggingCluster>, oneshot::Receiver<()>) {
        let (dropped, is_dropped) = oneshot::channel();
        let cluster = LoggingCluster {
            inner: FakeCluster::manager().await,
            asked: Mutex::new(Vec::new()),
            more,
            dropped: Mutex::new(Some(dropped)),
        };
        (Arc::new(cluster), is_dropped)
    }

    fn client(self: &Arc<Self>) -> Client {
        Client::over(Cluster {
            store: self.clone(),
            ..Arc::clone(&self.inner).into()
        })
    }
}

fn line(data: &'static str, stderr: bool) -> LogLine {
    LogLine {
        node_id: "n".to_owned(),
        service_id: "s".to_owned(),
        task_id: "t".to_owned(),
        time: OffsetDateTime::UNIX_EPOCH,
        stderr,
        data: Bytes::from_static(data.as_bytes()),
        attributes: Vec::new(),
    }
}

#[async_trait]
impl Store for LoggingCluster {
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ClusterError> {
        self.inner.with_state(read).await
    }

    fn with_applied_state(&self, version: u64, read: StateReader<'_>) -> bool {
        self.inner.with_applied_state(version, read)
    }

    fn local_cluster_object(&self) -> Option<Arc<objects::Cluster>> {
        self.inner.local_cluster_object()
    }

    async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        self.inner.propose(actor, op).await
    }

    fn rehearse(
        &self,
        copy: &mut waxseal_cluster::State,
        actor: Actor,
        op: Op,
    ) -> Result<Applied, ClusterError> {
        self.inner.rehearse(copy, actor, op)
    }

    async fn update_cluster(
        &self,
        actor: Actor,
        cluster: objects::Cluster,
        expected_version: u64,
    ) -> Result<Applied, ClusterError> {
        self.inner
            .update_cluster(actor, cluster, expected_version)
            .await
    }

    fn check_vault(&self, _: &VaultSource) -> Result<(), String> {
        Ok(())
    }

    async fn fetch_secret(&self, _: &Fetch) -> Result<crate::Fetched, ClusterError> {
        Err(ClusterError::NoLeader)
    }

    async fn refresh_secrets(
        &self,
        _: Actor,
        _: Vec<String>,
        _: RefreshOptions,
    ) -> Result<Vec<RefreshReport>, ClusterError> {
        Err(ClusterError::NoLeader)
    }

    fn changes(&self) -> broadcast::Receiver<ChangeRecord> {
        self.inner.changes()
    }

    async fn logs(
        &self,
        request: LogRequest,
    ) -> Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError> {
        let dropped = self.dropped.lock().take();
        let lines = stream::iter([Ok(line("out\n", false)), Ok(line("err\n", true))]);
        let more: Vec<_> = match self.more {
            More::Nothing => Vec::new(),
            More::Failures => (0..2)
                .map(|_| Err(ClusterError::Internal("node is gone".to_owned())))
                .collect(),
            More::Lines(count, after) => {
                let long = LogLine {
                    time: self.inner.now() + after,
                    data: Bytes::from_static(&[b'x'; LONG]),
                    ..line("", false)
                };
                (0..count).map(|_| Ok(long.clone())).collect()
            }
        };
        let end = if request.follow {
            stream::pending().boxed()
        } else {
            stream::empty().boxed()
        };
        self.asked.lock().push(request);
        // The sender is dropped along with the stream.
        Ok(lines
            .chain(stream::iter(more))
            .chain(end)
            .map(move |item| {
                let _held = &dropped;
                item
            })
            .boxed())
    }
}

fn service(tty: bool) -> Value {
    json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "bb:1", "TTY": tty}}})
}

async fn body(client: &Client, path: &str) -> (u16, Option<String>, Bytes) {
    let response = client.open("GET", path, &[], &Value::Null).await;
    let content_type = response.headers().get("content-type");
    let content_type = content_type.map(|value| value.to_str().unwrap().to_owned());
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, content_type, body)
}

#[tokio::test]
async fn an_error_ends_the_stream_with_its_own_frame() {
    let (cluster, _) = LoggingCluster::new(More::Failures).await;
    let client = cluster.client();
    client.create(&service(false)).await;
    let (status, _, body) = body(&client, "/services/web/logs?stdout=1").await;
    assert_eq!(status, 200);
    let expected = [
        &b"\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x04err\n"[..],
        b"\x03\0\0\0\0\0\0\x22Error grabbing logs: node is gone\n",
    ];
    assert_eq!(&body[..], expected.concat());
}

#[tokio::test]
async fn frames_have_the_content_type_of_the_version() {
    let (cluster, _) = LoggingCluster::new(More::Nothing).await;
    let client = cluster.client();
    let id = client.create(&service(false)).await;
    let frames: &[u8] = b"\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x04err\n";
    let newer = body(&client, "/services/web/logs?stdout=1&stderr=1&tail=3").await;
    assert_eq!(
        newer.1.as_deref(),
        Some("application/vnd.docker.multiplexed-stream")
    );
    assert_eq!(&newer.2[..], frames);
    let older = body(&client, "/v1.41/services/web/logs?stdout=1&stderr=1").await;
    assert_eq!(older.1, None);
    assert_eq!(&older.2[..], frames);
    let asked = cluster.asked.lock();
    assert_eq!(asked[0].service_ids, [id]);
    assert_eq!(asked[0].tail, Some(3));
    assert!(asked[0].task_ids.is_empty() && !asked[0].follow);
}

#[tokio::test]
async fn with_a_terminal_lines_have_no_frames() {
    let (cluster, _) = LoggingCluster::new(More::Nothing).await;
    let client = cluster.client();
    client.create(&service(true)).await;
    let (_, content_type, body) = body(&client, "/services/web/logs?stdout=1&stderr=1").await;
    assert_eq!(
        content_type.as_deref(),
        Some("application/vnd.docker.raw-stream")
    );
    assert_eq!(&body[..], b"out\nerr\n");
}

#[tokio::test]
async fn reading_ends_when_the_client_disconnects() {
    let (cluster, is_dropped) = LoggingCluster::new(More::Nothing).await;
    let client = cluster.client();
    client.create(&service(false)).await;
    let path = "/services/web/logs?stdout=1&stderr=1&follow=1";
    let response = client.open("GET", path, &[], &Value::Null).await;
    let mut lines = response.into_body();
    let first = lines.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(first.starts_with(&frame(1, b"out\n")), "{first:?}");
    drop(lines);
    // The sender was dropped along with the stream, without sending anything.
    let gone = tokio::time::timeout(Duration::from_secs(5), is_dropped)
        .await
        .unwrap();
    assert!(gone.is_err());
}

/// Encodes `text` as a frame of a multiplexed log stream.
fn frame(stream: u8, text: &[u8]) -> Vec<u8> {
    let length = u32::try_from(text.len()).unwrap();
    let mut frame = vec![stream, 0, 0, 0];
    frame.extend(length.to_be_bytes());
    frame.extend(text);
    frame
}

async fn opened(client: &Client, query: &str) -> Body {
    let path = format!("/services/web/logs?stdout=1&stderr=1{query}");
    let response = client.open("GET", &path, &[], &Value::Null).await;
    assert_eq!(response.status(), 200);
    response.into_body()
}

async fn rest(body: Body) -> Bytes {
    body.collect().await.unwrap().to_bytes()
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_does_not_read_live_lines_is_disconnected() {
    let now = More::Lines(1000, time::Duration::SECOND);
    let (cluster, is_dropped) = LoggingCluster::new(now).await;
    let client = cluster.client();
    client.create(&service(false)).await;
    let begin = Instant::now();
    let body = opened(&client, "&follow=1").await;
    // The server stops reading lines even though the client is still connected.
    assert!(is_dropped.await.is_err());
    assert_eq!(begin.elapsed(), Duration::from_secs(10));
    let all = rest(body).await;
    let last = frame(
        3,
        b"Error grabbing logs: log lines arrived faster than they were read, and the client read \
         nothing for 10 s; reconnect with the since parameter\n",
    );
    assert!(all.ends_with(&last));
    let waited = all.len() - last.len();
    assert!(
        waited <= 1 << 20 && waited > (1 << 20) - 2 * LONG,
        "{waited}"
    );
}

#[tokio::test(start_paused = true)]
async fn past_lines_wait_for_their_reader() {
    for (query, age) in [("&follow=1", -1), ("", 1)] {
        let lines = More::Lines(200, time::Duration::seconds(age));
        let (cluster, is_dropped) = LoggingCluster::new(lines).await;
        let client = cluster.client();
        client.create(&service(false)).await;
        let mut body = opened(&client, query).await;
        tokio::time::sleep(Duration::from_hours(1)).await;
        let mut bytes = 0;
        while bytes < 200 * LONG {
            bytes += body
                .frame()
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap()
                .len();
        }
        drop(body);
        assert!(is_dropped.await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn until_ends_the_stream_and_omits_later_lines() {
    let (cluster, _) = LoggingCluster::new(More::Lines(1, time::Duration::seconds(30))).await;
    let client = cluster.client();
    client.create(&service(false)).await;
    let two = [frame(1, b"out\n"), frame(2, b"err\n")].concat();
    let now = cluster.inner.now().unix_timestamp();
    for until in [now - 10, now + 10] {
        let left = OffsetDateTime::from_unix_timestamp(until).unwrap() - cluster.inner.now();
        let begin = Instant::now();
        let body = opened(&client, &format!("&follow=1&until={until}")).await;
        assert_eq!(&rest(body).await[..], two);
        // Timers have millisecond resolution.
        let (left, spent) = (left.max(time::Duration::ZERO), begin.elapsed());
        assert!(spent >= left && spent < left + Duration::from_millis(2));
    }
    let follow: Vec<bool> = cluster
        .asked
        .lock()
        .iter()
        .map(|asked| asked.follow)
        .collect();
    assert_eq!(follow, [false, true]);
    let body = opened(&client, &format!("&until={}", now + 31)).await;
    assert_eq!(rest(body).await.len(), two.len() + 8 + LONG);
}

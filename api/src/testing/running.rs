//! A server on a real socket, and a client that sends raw bytes.

use std::{path::PathBuf, sync::Arc};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::oneshot,
};

use super::FakeCluster;
use crate::{Listener, Server};

/// A server on a socket in its own directory, which is removed afterward.
pub(crate) struct Running {
    directory: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    task: tokio::task::JoinHandle<()>,
}

impl Running {
    pub(crate) fn start(name: &str, cluster: &Arc<FakeCluster>) -> Running {
        Running::serve(name, Server::new(Arc::clone(cluster).into()))
    }

    pub(crate) fn serve(name: &str, server: Server) -> Running {
        let directory =
            std::env::temp_dir().join(format!("waxseal-api-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let listener = UnixListener::bind(directory.join("sock")).unwrap();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let listeners = vec![Listener::Unix(listener)];
            // Dropping the sender also stops the server.
            let stopped = async { drop(stopped.await) };
            server.serve(listeners, stopped).await;
        });
        Running {
            directory,
            stop: Some(stop),
            task,
        }
    }

    pub(crate) async fn connect(&self) -> UnixStream {
        UnixStream::connect(self.directory.join("sock"))
            .await
            .unwrap()
    }

    pub(crate) async fn stop(mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        (&mut self.task).await.unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
        // The socket is left behind if the test failed.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Sends a request and reads a response that has a content length.
pub(crate) async fn exchange(stream: &mut UnixStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut seen = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let read = stream.read(&mut buffer).await.unwrap();
        assert_ne!(read, 0, "closed: {}", String::from_utf8_lossy(&seen));
        seen.extend_from_slice(&buffer[..read]);
        let text = String::from_utf8_lossy(&seen);
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "))
                .map_or(0, |length| length.parse().unwrap());
            if body.len() >= length {
                return text.into_owned();
            }
        }
    }
}

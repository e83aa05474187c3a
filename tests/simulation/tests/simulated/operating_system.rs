//! Tests that the simulated faults have the effects of real ones.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{ErrorKind, Write},
    os::unix::fs::FileExt,
    sync::mpsc::{self, Receiver},
    thread::sleep,
    time::Duration,
};

use anyhow::Result;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Host, Node, Space, elapsed, simulate, skip};

const SECOND: Duration = Duration::from_secs(1);

fn spawn<T: Send + 'static>(
    host: Host,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Receiver<Result<T>> {
    let (sender, result) = mpsc::channel();
    host.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let _ = sender.send(runtime.expect("a runtime").block_on(work));
    });
    result
}

fn run<T: Send + 'static>(
    host: Host,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    spawn(host, work).recv()?
}

/// Returns a client, a server that echoes bytes on port 7, and the bytes that reach the server.
fn echo() -> (Host, Host, Receiver<u8>) {
    let (client, server) = (Host::new("client"), Host::new("server"));
    let (sender, received) = mpsc::channel();
    spawn::<()>(server, async move {
        let listener = TcpListener::bind("0.0.0.0:7").await?;
        loop {
            let (mut stream, sender) = (listener.accept().await?.0, sender.clone());
            tokio::spawn(async move {
                while let Ok(byte) = stream.read_u8().await {
                    let _ = (sender.send(byte), stream.write_u8(byte).await);
                }
            });
        }
    });
    sleep(SECOND);
    (client, server, received)
}

#[test]
fn connecting_fails_like_real_tcp() -> Result<()> {
    simulate(|| {
        let (client, server, _) = echo();
        run(client, async move {
            let error = async |address| TcpStream::connect(address).await.unwrap_err();
            assert_eq!(error("server:8").await.kind(), ErrorKind::ConnectionRefused);
            assert!(error("unknown:7").await.to_string().contains("lookup"));
            server.power_off();
            let began = elapsed();
            assert_eq!(error("server:7").await.kind(), ErrorKind::TimedOut);
            assert_eq!((elapsed() - began).as_secs(), 127);
            Ok(())
        })
    })
}

#[test]
fn a_request_arrives_even_if_its_response_is_lost() -> Result<()> {
    simulate(|| {
        let (client, server, received) = echo();
        run(client, async move {
            let mut stream = TcpStream::connect("server:7").await?;
            server.cut_to(client);
            stream.write_u8(1).await?;
            assert!(timeout(SECOND, stream.read_u8()).await.is_err());
            server.mend_to(client);
            assert_eq!(stream.read_u8().await?, 1);
            server.lose_responses();
            stream.write_u8(2).await?;
            sleep(SECOND);
            server.reset_connections();
            assert_eq!(
                stream.read_u8().await.unwrap_err().kind(),
                ErrorKind::ConnectionReset
            );
            Ok(())
        })?;
        assert_eq!(received.try_iter().collect::<Vec<_>>(), [1, 2]);
        Ok(())
    })
}

#[test]
fn a_closed_connection_delivers_late_unless_its_linger_is_zero() -> Result<()> {
    simulate(|| {
        let (client, _, received) = echo();
        run(client, async move {
            let mut lingering = TcpStream::connect("server:7").await?;
            let mut abrupt = TcpStream::connect("server:7").await?;
            abrupt.set_zero_linger()?;
            client.isolate();
            lingering.write_u8(1).await?;
            Ok(abrupt.write_u8(2).await?)
        })?;
        sleep(10 * SECOND);
        assert!(received.try_recv().is_err());
        client.reconnect();
        sleep(60 * SECOND);
        assert_eq!(received.try_iter().collect::<Vec<_>>(), [1]);
        Ok(())
    })
}

#[test]
fn a_sender_waits_for_a_slow_reader() -> Result<()> {
    simulate(|| {
        let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        let reader = spawn(Host::new("server"), async {
            let (mut stream, _) = TcpListener::bind("0.0.0.0:7").await?.accept().await?;
            sleep(60 * SECOND);
            let mut all = Vec::new();
            stream.read_to_end(&mut all).await?;
            Ok(all)
        });
        sleep(SECOND);
        let sent = run(Host::new("client"), async {
            TcpStream::connect("server:7")
                .await?
                .write_all(&sent)
                .await?;
            Ok(sent)
        })?;
        assert!(elapsed() > 60 * SECOND && reader.recv()?? == sent);
        Ok(())
    })
}

#[test]
fn a_power_loss_affects_only_unsynced_changes() -> Result<()> {
    simulate(|| {
        let (mut contents, mut renames) = (BTreeSet::new(), BTreeSet::new());
        for number in 0..80 {
            let host = Host::new(&format!("h{number}"));
            let path = move |name| host.dir().join(name);
            run(host, async move {
                for name in ["log", "old", "new"] {
                    let mut file = File::create(path(name))?;
                    file.write_all(name.repeat(512).as_bytes())?;
                    file.sync_all()?;
                }
                File::open(host.dir())?.sync_all()?;
                File::options()
                    .write(true)
                    .open(path("log"))?
                    .write_all_at(&[b'x'; 1024], 0)?;
                Ok(fs::rename(path("new"), path("old"))?)
            })?;
            host.power_off();
            let log = fs::read(path("log"))?;
            contents.insert([log[0], log[512], log[1024]]);
            renames.insert((fs::read(path("old"))?[0], path("new").exists()));
        }
        assert_eq!(contents, [*b"lgo", *b"lxo", *b"xgo", *b"xxo"].into());
        assert_eq!(renames, [(b'n', false), (b'o', true)].into());
        Ok(())
    })
}

#[test]
fn disks_can_be_full_or_slow() -> Result<()> {
    simulate(|| {
        let host = Host::new("host");
        run(host, async move {
            let mut file = File::create(host.dir().join("file"))?;
            file.write_all(b"a")?;
            host.set_space(Space::Full);
            file.write_all_at(b"b", 0)?;
            assert_eq!(
                file.write_all(b"c").unwrap_err().kind(),
                ErrorKind::StorageFull
            );
            host.set_space(Space::Exhausted);
            assert!(file.write_all_at(b"d", 0).is_err());
            host.set_sync_delay(3_600 * SECOND);
            file.sync_data()?;
            assert_eq!(elapsed().as_secs(), 3_600);
            Ok(())
        })
    })
}

#[test]
fn each_host_has_its_own_clock() -> Result<()> {
    simulate(|| {
        let (host, began) = (Host::new("host"), SystemClock.now());
        host.set_clock(-time::Duration::DAY);
        skip(100 * 86_400 * SECOND);
        assert_eq!(
            (run(host, async { Ok(SystemClock.now()) })? - began).whole_days(),
            99
        );
        assert_eq!((SystemClock.now() - began).whole_days(), 100);
        assert!(elapsed() < SECOND);
        Ok(())
    })
}

#[test]
fn a_paused_daemon_hangs_and_a_killed_one_does_not_clean_up() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.pause();
        assert!(
            node.engine
                .get("/info")
                .unwrap_err()
                .to_string()
                .contains("timed out")
        );
        node.resume();
        assert_eq!(node.engine.get("/info")?["Name"], "node");
        node.kill();
        assert!(node.engine.socket().exists() && node.engine.connect().is_err());
        node.up()?;
        node.stop()?;
        assert!(!node.engine.socket().exists());
        Ok(())
    })
}

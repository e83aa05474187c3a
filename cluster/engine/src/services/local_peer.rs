//! Finds the user at the other end of a loopback TCP connection.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{SocketAddr, SocketAddrV4},
};

use tokio::net::TcpStream;

/// The kernel's table of IPv4 TCP sockets in this network namespace.
const SOCKET_TABLE: &str = "/proc/self/net/tcp";
/// The table's state code for a connected socket. Closed sockets are listed with UID 0.
const ESTABLISHED: &str = "01";
/// The table isn't a snapshot, so a single read can miss a socket while others open and close.
const MAX_READS: usize = 3;

/// Returns the UID that owns the client's socket, or `None` if it is closed or isn't local.
///
/// # Errors
/// Fails if the socket table can't be read.
pub(crate) async fn uid(connection: &TcpStream) -> io::Result<Option<u32>> {
    let ends = (connection.peer_addr(), connection.local_addr());
    let (Ok(SocketAddr::V4(client)), Ok(SocketAddr::V4(server))) = ends else {
        return Ok(None);
    };
    let search = move || {
        for _ in 0..MAX_READS {
            let table = BufReader::new(File::open(SOCKET_TABLE)?);
            if let Some(uid) = find_uid(table, client, server) {
                return Ok(Some(uid));
            }
        }
        Ok(None)
    };
    tokio::task::spawn_blocking(search).await?
}

pub(crate) fn find_uid(
    table: impl BufRead,
    client: SocketAddrV4,
    server: SocketAddrV4,
) -> Option<u32> {
    let wanted = format!(
        " {} {} {ESTABLISHED} ",
        format_table_address(client),
        format_table_address(server)
    );
    table.lines().map_while(Result::ok).find_map(|line| {
        // The queues, the timer, and the retransmission count come before the UID.
        let (_, rest) = line.split_once(&wanted)?;
        rest.split_whitespace().nth(3)?.parse().ok()
    })
}

/// Formats an address as it appears in the table.
fn format_table_address(address: SocketAddrV4) -> String {
    let ip = u32::from_ne_bytes(address.ip().octets());
    format!("{ip:08X}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_the_clients_connected_socket_counts() {
        let client: SocketAddrV4 = "127.0.0.1:40000".parse().unwrap();
        let server: SocketAddrV4 = "127.0.0.2:7946".parse().unwrap();
        let row = |local, remote, state: &str, uid: u32| {
            let (local, remote) = (format_table_address(local), format_table_address(remote));
            format!(
                "   0: {local} {remote} {state} 00000000:00000000 00:00000000 00000000 {uid:5} 0 1\n"
            )
        };
        let accepted = row(server, client, "01", 0);
        let connected = accepted.clone() + &row(client, server, "01", 65534);
        assert_eq!(find_uid(connected.as_bytes(), client, server), Some(65534));
        let closed = accepted + &row(client, server, "05", 0);
        assert_eq!(find_uid(closed.as_bytes(), client, server), None);
    }

    #[tokio::test]
    async fn the_kernel_reports_the_owner_of_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap());
        let client = client.await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let own = tempfile::tempfile().unwrap().metadata().unwrap().uid();
        assert_eq!(uid(&accepted).await.unwrap(), Some(own));
        drop(client);
        assert_eq!(uid(&accepted).await.unwrap(), None);
    }
}

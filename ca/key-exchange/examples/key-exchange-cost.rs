//! Prints the share sizes and the median time of a key exchange, for `docs/performance.md`.

use std::time::Instant;

const ROUNDS: usize = 2001;

fn main() -> Result<(), rustls::Error> {
    for group in waxseal_key_exchange::provider().kx_groups {
        let (mut clients, mut servers, mut bytes) = (Vec::new(), Vec::new(), [0; 2]);
        for _ in 0..ROUNDS {
            let started = Instant::now();
            let client = group.start()?;
            let offered = Instant::now();
            let server = group.start_and_complete(client.pub_key())?;
            let server_time = offered.elapsed();
            bytes = [client.pub_key().len(), server.pub_key.len()];
            client.complete(&server.pub_key)?;
            clients.push(started.elapsed() - server_time);
            servers.push(server_time);
        }
        for (side, mut times, bytes) in
            [("client", clients, bytes[0]), ("server", servers, bytes[1])]
        {
            times.sort_unstable();
            println!(
                "{:?} {side}: {bytes} bytes, {:.0?}",
                group.name(),
                times[ROUNDS / 2]
            );
        }
    }
    Ok(())
}

//! Tests that a container's secret files stay out of swap while the daemon runs.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, GatedLayout, Scene, Waxseal, eventually, scenario};

const SOON: Duration = Duration::from_secs(40);
const PAGE_BYTES: usize = 4096;
/// The content of a file that the engine writes.
const FIRST: &str = "marker-from-the-engine";
/// The content of a page that an update adds to a file.
const ADDED: &str = "marker-from-an-update";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn files_are_locked_for_as_long_as_their_container_runs() -> Result<()> {
    scenario("swap-locks", |scene| play(scene, None))
}

mod guest {
    use super::*;

    #[test]
    #[ignore = "turns on swap; run tests/run --guest"]
    fn files_reach_the_swap_device_only_without_the_daemon() -> Result<()> {
        scenario("swap", |scene| play(scene, Some(&Swap::turn_on()?)))
    }
}

fn play(scene: &Scene, swap: Option<&Swap>) -> Result<()> {
    let layout = GatedLayout {
        managers: 1,
        ..GatedLayout::default()
    };
    let mut swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
    let node = &mut swarm.managers.nodes[0];
    let writers = [node.pid()?, swarm.engines[0].pid()?];
    let is_protected = |node: &Waxseal, pages: usize| {
        has_locked(node, pages)?;
        let swapped = swap.map(Swap::reclaim).transpose()?.unwrap_or_default();
        ensure!(swapped.is_empty(), "in swap: {swapped:?}");
        Ok(())
    };
    // 1. The files that the engine wrote, and a file that grows in place.
    for (line, data) in [("first", FIRST), ("--template-driver golang grown", "x")] {
        let line = format!("secret create {line} -");
        let words: Vec<_> = line.split(' ').collect();
        node.cli.ok_with_input(&words, data.as_bytes())?;
    }
    swap.map(|swap| swap.charge(&writers)).transpose()?;
    node.docker.ok_line(
        "service create --detach --name db --secret first --secret grown --network host \
         --stop-signal KILL --label waxseal.secrets=inplace --no-resolve-image \
         bb:1 busybox sleep 9999",
    )?;
    is_protected(node, 2)?;
    // Only the template's output has the marker, so no process has a copy that could be swapped.
    let (start, end) = ADDED.split_at(6);
    let template = format!("{}{{{{\"{start}\"}}}}{end}", "x".repeat(PAGE_BYTES));
    let words = ["secret", "update", "--immediate", "--wait", "grown", "-"];
    node.cli.ok_with_input(&words, template.as_bytes())?;
    is_protected(node, 3)?;
    // 2. A container that was running before the daemon started, even if the node is locked.
    node.cli.ok_line("swarm update --autolock=true")?;
    let key = node.unlock_key()?;
    node.restart()?;
    is_protected(node, 3)?;
    // 3. The control: the same pages do reach the device once the daemon is gone.
    if let Some(swap) = swap {
        node.kill()?;
        let swapped = swap.reclaim()?;
        ensure!(swapped == [FIRST, ADDED], "in swap: {swapped:?}");
        node.up()?;
    }
    node.unlock(&key)?;
    has_locked(node, 3)?;
    // 4. The locks don't keep the engine from removing the container, and they end with it.
    node.cli.ok_line("service rm db")?;
    has_locked(node, 0)?;
    eventually("the container is removed", SOON, || {
        ensure!(
            swarm.engines[0]
                .docker
                .ok_line("ps --all --quiet")?
                .is_empty()
        );
        Ok(())
    })
}

/// Waits until the daemon maps exactly this many pages of containers' files, all of them locked.
fn has_locked(node: &Waxseal, pages: usize) -> Result<()> {
    eventually(format!("{pages} pages are locked"), SOON, || {
        let maps = fs::read_to_string(format!("/proc/{}/smaps", node.pid()?))?;
        let (mut is_secret, mut found) = (false, 0);
        for line in maps.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["Rss:", size, _] if is_secret => found += size.parse::<usize>()? * 1024,
                ["VmFlags:", ref flags @ ..] if is_secret => ensure!(flags.contains(&"lo")),
                // A file's path is relative to its tmpfs once the engine has unmounted that.
                [_, "r--s", .., path] => is_secret = path.starts_with('/'),
                [range, ..] if !range.ends_with(':') => is_secret = false,
                _ => {}
            }
        }
        ensure!(found == pages * PAGE_BYTES, "{found} bytes");
        Ok(())
    })
}

/// A swap device in memory, and a control group whose pages can be pushed out to it.
struct Swap;

impl Swap {
    const DEVICE: &str = "/dev/ram0";
    const GROUP: &str = "/sys/fs/cgroup/swap-test";

    fn turn_on() -> Result<Swap> {
        ensure!(
            Path::new("/guest/command").exists(),
            "run tests/run --guest"
        );
        run("modprobe brd rd_nr=1 rd_size=131072")?;
        run(&format!("mkswap {}", Self::DEVICE))?;
        run(&format!("swapon {}", Self::DEVICE))?;
        fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+memory")?;
        fs::create_dir(Self::GROUP)?;
        Ok(Swap)
    }

    /// Charges the pages that these processes allocate from now on to the group.
    fn charge(&self, pids: &[u32]) -> Result<()> {
        for pid in pids {
            fs::write(format!("{}/cgroup.procs", Self::GROUP), pid.to_string())?;
        }
        Ok(())
    }

    /// Swaps out as much of the group as possible, and returns the markers whose file page is on the
    /// device. The engine's heap has copies too, but they don't fill a page on their own.
    fn reclaim(&self) -> Result<Vec<&'static str>> {
        // Each write fails once nothing is left. A page that was just used needs several passes.
        for _ in 0..3 {
            let _ = fs::write(format!("{}/memory.reclaim", Self::GROUP), "1G");
        }
        let device = run(&format!("dd if={} iflag=direct bs=4M", Self::DEVICE))?;
        let is_swapped = |marker: &&str| {
            let mut page = marker.as_bytes().to_vec();
            page.resize(PAGE_BYTES, 0);
            device.chunks(PAGE_BYTES).any(|it| it == page)
        };
        Ok([FIRST, ADDED].into_iter().filter(is_swapped).collect())
    }
}

impl Drop for Swap {
    fn drop(&mut self) {
        let _ = run(&format!("swapoff {}", Self::DEVICE));
    }
}

fn run(line: &str) -> Result<Vec<u8>> {
    let output = Command::new("sh").args(["-c", line]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{line}: {error}");
    Ok(output.stdout)
}

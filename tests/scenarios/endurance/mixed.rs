//! Tests that a cluster stays linearizable while its managers run 0.3.0 and this version. The two
//! use different election code. This needs the binary that `tests/install/releases` builds.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{
    DaemonOptions, Managers, Scene, Switch, Workload, eventually, next_write, run, scenario,
};

use super::features::SOON;

const MANAGERS: usize = 3;
/// Duration of a fault. It is longer than a lease and an election together.
const FAULT_TIME: Duration = Duration::from_millis(2_500);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// A clean restart, which transfers leadership.
    Restart,
    StalledDisk,
    /// The victim receives nothing from the leader, or from anyone if it is the leader.
    Deaf,
    /// The victim can't send anything.
    Mute,
}

#[test]
#[ignore = "needs root and tests/install/releases; run tests/run --long"]
fn one_upgraded_manager_works_with_two_of_b1ebaf7() -> Result<()> {
    scenario("mixed-one", |scene| survive_faults(scene, 2))
}

#[test]
#[ignore = "needs root and tests/install/releases; run tests/run --long"]
fn two_upgraded_managers_work_with_one_of_b1ebaf7() -> Result<()> {
    scenario("mixed-two", |scene| survive_faults(scene, 1))
}

/// The first `old_count` managers run 0.3.0. Each version takes a turn as the leader, and
/// every fault hits the leader and a follower of the other version.
fn survive_faults(scene: &Scene, old_count: usize) -> Result<()> {
    let mut cluster = Cluster::start(scene, old_count)?;
    let engines = cluster.group.engines(0..MANAGERS);
    let (old, new) = (0, MANAGERS - 1);
    for (leader, follower) in [(old, new), (new, old)] {
        let load = Workload::start(&engines, 1, &[])?;
        for fault in [
            Fault::Kill,
            Fault::Restart,
            Fault::StalledDisk,
            Fault::Deaf,
            Fault::Mute,
        ] {
            for victim in [follower, leader] {
                cluster.elect(leader)?;
                let step = format!("{fault:?} on manager {victim} while {leader} leads");
                println!("{step}");
                cluster
                    .inject(fault, victim, leader)
                    .context(step.clone())?;
                let since = load.now();
                eventually(
                    format!("all managers accept writes after {step}"),
                    SOON,
                    || {
                        let accepted = load.managers_that_wrote_since(since);
                        ensure!(accepted.len() == MANAGERS, "only {accepted:?}");
                        Ok(())
                    },
                )?;
            }
        }
        load.finish(&engines, scene.dir())?;
    }
    Ok(())
}

struct Cluster {
    group: Managers,
    switch: Switch,
    /// Declared after `group`, so that the daemons are killed before their disks are unmounted.
    disks: Vec<Disk>,
    writes: usize,
}

impl Cluster {
    fn start(scene: &Scene, old_count: usize) -> Result<Cluster> {
        let release = scene.machine().release("b1ebaf7")?;
        let switch = Switch::new(scene, u8::try_from(MANAGERS)?)?;
        let (mut options, mut disks) = (Vec::new(), Vec::new());
        for index in 0..MANAGERS {
            let disk = Disk::mount(&scene.dir().join(format!("disk{index}")))?;
            options.push(DaemonOptions {
                quiet: true,
                data_root: Some(disk.0.join("data")),
                program: (index < old_count).then(|| release.clone()),
                ..switch.options(u8::try_from(index)?)
            });
            disks.push(disk);
        }
        let group = Managers::with(scene, options, &["--snapshot-interval", "100"])?;
        Ok(Cluster {
            group,
            switch,
            disks,
            writes: 0,
        })
    }

    fn write(&mut self, through: usize) -> Result<()> {
        self.writes += 1;
        let name = format!("step{}", self.writes);
        next_write(&self.group.nodes[through].engine, &name, SOON).map(drop)
    }

    /// Makes a manager the leader by leaving it as the only running manager with the full log.
    fn elect(&mut self, wanted: usize) -> Result<()> {
        let leader = self.group.leader(wanted)?;
        if leader != wanted {
            let third = (0..MANAGERS).find(|index| ![leader, wanted].contains(index));
            let third = third.context("no third manager")?;
            self.group.nodes[third].kill()?;
            self.write(wanted)?;
            self.group.nodes[leader].kill()?;
            self.group.nodes[third].up()?;
            self.write(wanted)?;
            self.group.nodes[leader].up()?;
        }
        self.group.settled()?;
        let leader = self.group.leader(wanted)?;
        ensure!(
            leader == wanted,
            "manager {leader} leads instead of {wanted}"
        );
        Ok(())
    }

    /// Injects a fault, checks that the other two managers still accept writes, and reverts it.
    fn inject(&mut self, fault: Fault, victim: usize, leader: usize) -> Result<()> {
        let others: Vec<_> = (0..MANAGERS).filter(|index| *index != victim).collect();
        let cut = |from, to| {
            self.switch
                .cut_one_way(u8::try_from(from)?, u8::try_from(to)?)
        };
        let mut frozen = None;
        match fault {
            Fault::Kill => self.group.nodes[victim].kill()?,
            Fault::Restart => self.group.nodes[victim].stop()?,
            Fault::StalledDisk => frozen = Some(Frozen::new(&self.disks[victim].0)?),
            Fault::Deaf if victim != leader => cut(leader, victim)?,
            Fault::Deaf => others.iter().try_for_each(|other| cut(*other, victim))?,
            Fault::Mute => others.iter().try_for_each(|other| cut(victim, *other))?,
        }
        sleep(FAULT_TIME);
        others.into_iter().try_for_each(|other| self.write(other))?;
        drop(frozen);
        self.switch.heal()?;
        if matches!(fault, Fault::Kill | Fault::Restart) {
            self.group.nodes[victim].up()?;
        }
        self.group.settled()
    }
}

/// The mount point of an ext4 file system, which is unmounted when this is dropped.
struct Disk(PathBuf);

impl Disk {
    fn mount(directory: &Path) -> Result<Disk> {
        let image = directory.with_extension("img");
        File::create(&image)?.set_len(2 << 30)?;
        fs::create_dir(directory)?;
        let (image, target) = (image.to_string_lossy(), directory.to_string_lossy());
        execute(&["mkfs.ext4", "-q", &image])?;
        execute(&["mount", "-o", "loop", &image, &target])?;
        Ok(Disk(directory.to_owned()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = execute(&["umount", &self.0.to_string_lossy()]) {
            eprintln!("{} is still mounted: {error:#}", self.0.display());
        }
    }
}

fn execute(words: &[&str]) -> Result<()> {
    let output = run(Command::new(words[0]).args(&words[1..]), SOON)?;
    ensure!(output.code == 0, "{words:?}: {}", output.err());
    Ok(())
}

/// Blocks all writes to a file system until it is dropped.
struct Frozen(String);

impl Frozen {
    fn new(disk: &Path) -> Result<Frozen> {
        let disk = disk.display().to_string();
        execute(&["fsfreeze", "--freeze", &disk])?;
        Ok(Frozen(disk))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Err(error) = execute(&["fsfreeze", "--unfreeze", &self.0]) {
            eprintln!("{} is still frozen: {error:#}", self.0);
        }
    }
}

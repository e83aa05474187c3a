//! Plans the steps for attaching and detaching the Docker Engine.
//!
//! After every step, the engine is reachable through the standard socket, even after a reboot. If
//! `attach` or `detach` is interrupted, either command can resume from that point.

use std::{fs, os::unix::fs::PermissionsExt};

use super::{
    host::{Host, SocketId},
    step::Step,
    units::{self, ENGINE_SERVICE, ENGINE_SOCKET, OWN_SERVICE, OWN_SOCKET},
};

/// Mode of the engine's socket while it is attached, which allows only root.
const BEHIND_MODE: u32 = 0o600;
/// Mode of the socket in Docker's packages.
const USUAL_MODE: u32 = 0o660;

const RELOAD: Step = Step::Systemctl(&["daemon-reload"]);
/// Also starts `waxseal.socket`, which takes over the standard path.
const RESTART_DAEMON: Step = Step::Systemctl(&["restart", "waxseal.service"]);
/// Also stops the daemon, but leaves the socket file in place.
const STOP_SOCKET: Step = Step::Systemctl(&["stop", "waxseal.socket"]);
pub(super) const START_DAEMON: Step = Step::Systemctl(&["start", "waxseal.service"]);

/// Returns the remaining steps of `attach`.
pub(super) fn attach(host: &Host) -> Vec<Step> {
    let mut steps: Vec<Step> = unit_write_steps(host, &units::ALL).collect();
    let is_served = host.is_listening && host.is_engine_attached();
    if !is_served || !steps.is_empty() {
        steps.push(RELOAD);
    }
    if !is_served {
        if !host.uses_alternate_socket() {
            steps.push(Step::Link {
                from: host.standard_socket(),
                to: host.behind(),
            });
        }
        steps.extend(host.is_listening.then_some(STOP_SOCKET));
        steps.push(RESTART_DAEMON);
    }
    let mode = fs::metadata(host.behind()).map(|socket| socket.permissions().mode() & 0o777);
    if !is_served || !mode.is_ok_and(|mode| mode == BEHIND_MODE) {
        steps.push(Step::Chmod {
            path: host.behind(),
            mode: BEHIND_MODE,
        });
    }
    steps
}

/// Returns the remaining steps of `detach`. With `keeps_engine`, the engine continues to run this
/// node's containers.
pub(super) fn detach(host: &Host, keeps_engine: bool) -> Vec<Step> {
    if !has_attach_units(host) {
        return Vec::new();
    }
    let remove = |name| {
        let path = host.unit(name);
        path.exists().then_some(Step::Remove { path })
    };
    let mut steps = Vec::new();
    let behind = SocketId::at(&host.behind());
    if host.uses_alternate_socket() && behind != SocketId::at(&host.standard_socket()) {
        steps.push(Step::Chmod {
            path: host.behind(),
            mode: USUAL_MODE,
        });
        steps.push(Step::Link {
            from: host.behind(),
            to: host.standard_socket(),
        });
    }
    steps.extend(remove(ENGINE_SOCKET));
    let of_engine = [ENGINE_SERVICE, OWN_SERVICE];
    if keeps_engine {
        steps.extend(unit_write_steps(host, &of_engine))
    } else {
        steps.extend(of_engine.into_iter().filter_map(remove))
    }
    steps.extend(host.is_listening.then_some(STOP_SOCKET));
    steps.extend(behind.map(|_| Step::Remove {
        path: host.behind(),
    }));
    steps.extend([RELOAD, START_DAEMON]);
    // Remove this file last, because its presence marks the detach as unfinished.
    steps.extend(remove(OWN_SOCKET));
    steps.push(RELOAD);
    steps
}

/// Returns true if an `attach` or `detach` was interrupted.
pub(super) fn is_partially_attached(host: &Host) -> bool {
    let is_update = |step: &Step| match step {
        Step::Write { path, .. } => path.exists(),
        step => *step == RELOAD,
    };
    needs_attach(host) && !attach(host).iter().all(is_update)
}

/// Returns true if the host was attached, but `attach` has steps left, such as after an upgrade.
pub(super) fn needs_attach(host: &Host) -> bool {
    has_attach_units(host) && host.foreign_unit().is_none() && !attach(host).is_empty()
}

/// Returns true if these steps stop the running daemon.
pub(super) fn restarts_daemon(steps: &[Step]) -> bool {
    steps.contains(&RESTART_DAEMON) || steps.contains(&STOP_SOCKET)
}

fn has_attach_units(host: &Host) -> bool {
    host.unit(OWN_SOCKET).exists() || host.unit(ENGINE_SOCKET).exists()
}

/// Returns a write step for each unit in `names` that is missing or has different content.
fn unit_write_steps(host: &Host, names: &[&str]) -> impl Iterator<Item = Step> {
    let all = units::ALL.into_iter().zip(units::contents(&host.group));
    all.filter(|(name, _)| names.contains(name))
        .map(|(name, content)| (host.unit(name), content))
        .filter(|(path, content)| !fs::read_to_string(path).is_ok_and(|text| text == *content))
        .map(|(path, content)| Step::Write { path, content })
}

#[cfg(test)]
mod tests {
    use std::{os::unix::net::UnixListener, path::Path};

    use tempfile::TempDir;

    use super::*;

    /// A simulated host with real files and sockets that mimics how systemd handles them.
    struct Machine {
        host: Host,
        engine: Option<SocketId>,
        own: Option<SocketId>,
        daemon_runs: bool,
        /// Kept open so that no inode number is reused.
        listeners: Vec<UnixListener>,
        _root: TempDir,
    }

    impl Machine {
        fn new() -> Machine {
            let root = tempfile::tempdir().unwrap();
            let mut machine = Machine {
                host: Host {
                    root: root.path().to_owned(),
                    is_listening: false,
                    group: "docker".to_owned(),
                },
                engine: None,
                own: None,
                daemon_runs: false,
                listeners: Vec::new(),
                _root: root,
            };
            machine.boot();
            machine
        }

        fn boot(&mut self) {
            let run = self.host.root.join("run");
            let _ = fs::remove_dir_all(&run);
            fs::create_dir(run).unwrap();
            self.host.is_listening = false;
            self.engine = self.listen();
            if self.host.unit(ENGINE_SOCKET).exists() {
                set_mode(&self.host.standard_socket(), BEHIND_MODE);
                fs::rename(self.host.standard_socket(), self.host.behind()).unwrap();
            }
            self.start_daemon();
        }

        fn listen(&mut self) -> Option<SocketId> {
            let path = self.host.standard_socket();
            let _ = fs::remove_file(&path);
            self.listeners.push(UnixListener::bind(&path).unwrap());
            set_mode(&path, USUAL_MODE);
            SocketId::at(&path)
        }

        fn start_daemon(&mut self) {
            let needed = [OWN_SOCKET, OWN_SERVICE, ENGINE_SOCKET];
            let is_wanted = needed.iter().all(|name| self.host.unit(name).exists());
            if is_wanted && self.host.behind().exists() && !self.host.is_listening {
                self.own = self.listen();
                self.host.is_listening = true;
            }
            self.daemon_runs = true;
        }

        fn take(&mut self, steps: &[Step]) {
            for step in steps {
                match step {
                    _ if *step == RESTART_DAEMON || *step == START_DAEMON => self.start_daemon(),
                    _ if *step == STOP_SOCKET => {
                        (self.host.is_listening, self.daemon_runs) = (false, false);
                    }
                    Step::Systemctl(_) => {}
                    step => step.take().unwrap(),
                }
                assert!(self.reaches_engine(), "after {step}");
            }
        }

        /// Returns true if a process in the socket's group can reach the engine through the usual
        /// socket.
        fn reaches_engine(&self) -> bool {
            let usual = SocketId::at(&self.host.standard_socket());
            let is_passed_on = self.host.is_listening
                && usual == self.own
                && SocketId::at(&self.host.behind()) == self.engine;
            (usual == self.engine || is_passed_on)
                && mode_of(&self.host.standard_socket()) == USUAL_MODE
        }

        fn assert_attached(&self) {
            assert_eq!(SocketId::at(&self.host.standard_socket()), self.own);
            assert_eq!(mode_of(&self.host.behind()), BEHIND_MODE);
            assert!(self.daemon_runs && !is_partially_attached(&self.host));
            assert_eq!(attach(&self.host), []);
        }

        fn assert_detached(&self) {
            assert_eq!(SocketId::at(&self.host.standard_socket()), self.engine);
            assert!(!self.host.behind().exists());
            assert!(!self.host.unit("docker.socket.d").exists());
            assert!(self.daemon_runs && !is_partially_attached(&self.host));
            assert_eq!(detach(&self.host, true), []);
        }
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn mode_of(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    /// Returns a machine interrupted after each step of each command, with and without a reboot.
    fn interrupted() -> impl Iterator<Item = Machine> {
        let cases = (0..12).flat_map(|done| {
            [(false, false), (false, true), (true, false), (true, true)]
                .map(|(detaches, boots)| (done, detaches, boots))
        });
        cases.map(|(done, detaches, boots)| {
            let mut machine = Machine::new();
            let mut steps = attach(&machine.host);
            if detaches {
                machine.take(&steps);
                steps = detach(&machine.host, true);
            }
            assert!(steps.len() < 12);
            steps.truncate(done);
            machine.take(&steps);
            if boots {
                machine.boot();
                assert!(machine.reaches_engine(), "a boot after {steps:?}");
            }
            machine
        })
    }

    #[test]
    fn attach_finishes_whatever_was_interrupted() {
        for mut machine in interrupted() {
            machine.take(&attach(&machine.host));
            machine.assert_attached();
            machine.boot();
            machine.assert_attached();
        }
    }

    #[test]
    fn detach_finishes_whatever_was_interrupted() {
        for keeps_engine in [false, true] {
            for mut machine in interrupted() {
                let steps = detach(&machine.host, keeps_engine);
                machine.take(&steps);
                machine.assert_detached();
                let has_engine = machine.host.unit(OWN_SERVICE).exists();
                assert!(steps.is_empty() || has_engine == keeps_engine);
                machine.boot();
                machine.assert_detached();
            }
        }
    }

    #[test]
    fn a_unit_from_an_earlier_release_is_updated_without_a_restart() {
        let mut machine = Machine::new();
        machine.take(&attach(&machine.host));
        fs::write(machine.host.unit(ENGINE_SERVICE), units::HEADER).unwrap();
        assert!(needs_attach(&machine.host) && !is_partially_attached(&machine.host));
        assert!(!restarts_daemon(&attach(&machine.host)));
    }

    #[test]
    fn going_back_before_the_daemon_was_restarted_leaves_it_running() {
        let mut machine = Machine::new();
        let steps = attach(&machine.host);
        assert!(restarts_daemon(&steps));
        let restart = steps.iter().position(|step| *step == RESTART_DAEMON);
        machine.take(&steps[..restart.unwrap()]);
        assert!(is_partially_attached(&machine.host));
        assert!(!restarts_daemon(&detach(&machine.host, false)));
    }

    #[test]
    fn a_name_of_a_closed_socket_is_not_taken_for_the_engine() {
        for attaches in [false, true] {
            let mut machine = Machine::new();
            machine.take(&attach(&machine.host));
            let steps = detach(&machine.host, true);
            let stop = steps.iter().position(|step| *step == STOP_SOCKET);
            machine.take(&steps[..=stop.unwrap()]);
            // Upgrading Docker restarts its socket.
            machine.listeners.clear();
            machine.engine = machine.listen();
            if attaches {
                machine.take(&attach(&machine.host));
                machine.assert_attached();
            } else {
                machine.take(&detach(&machine.host, true));
                machine.assert_detached();
            }
        }
    }

    #[test]
    fn an_operators_own_unit_is_recognised() {
        let mut machine = Machine::new();
        machine.take(&attach(&machine.host));
        assert_eq!(machine.host.foreign_unit(), None);
        let path = machine.host.unit(OWN_SOCKET);
        fs::write(&path, "[Socket]\n").unwrap();
        assert_eq!(machine.host.foreign_unit(), Some(path));
        assert!(!is_partially_attached(&machine.host));
    }
}

//! Runs random events against one task's real files. The files are checked after every operation,
//! and the daemon is killed between random operations.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use time::{OffsetDateTime, macros::datetime};
use waxseal_ca::{
    Csr, NodeKey,
    service::{BACKDATE, CertificateInfo, ServiceCa, ServiceProfile, SpiffeId, Svid, TrustDomain},
};
use waxseal_cluster::objects::{FileOwner, IdentitySettings, Task, TaskState};
use waxseal_wire::waxseal::IdentityView;

use super::{
    change::{Change, Delivery, Placement},
    layout::{Layout, Step, apply},
    plan::{self, Needs},
    record::{Moment, Record},
    summary::summarize,
    view::{View, parse_bundle},
};

const START: OffsetDateTime = datetime!(2026-01-01 0:00 UTC);
const LIFETIME: Duration = Duration::from_hours(1);

struct World {
    random: u64,
    dir: tempfile::TempDir,
    layout: Layout,
    task: Task,
    ca: ServiceCa,
    view: IdentityView,
    /// The true time since [`START`].
    elapsed: Duration,
    /// How wrong the node's wall clock is.
    skew: time::Duration,
    /// The true time at which the latest complete certificate arrived.
    renewed_at: Duration,
    /// The certificate and roots that the program read at its start or at its last signal.
    loaded: Option<(String, String)>,
}

fn domain() -> TrustDomain {
    TrustDomain::parse("test.internal").unwrap()
}

fn root_der(ca: &ServiceCa) -> Vec<u8> {
    let info = CertificateInfo::from_pem(ca.cert_pem().as_bytes());
    info.unwrap().der
}

impl World {
    fn new(seed: u64) -> World {
        let dir = tempfile::tempdir().unwrap();
        let ca = ServiceCa::generate(&domain(), START).unwrap();
        let settings = IdentitySettings {
            owner: Some(FileOwner::default()),
            tokens: [("vault".to_owned(), "vault".to_owned())].into(),
            ..IdentitySettings::default()
        };
        World {
            random: seed,
            layout: Layout::new(dir.path(), "task").unwrap(),
            dir,
            task: Task {
                id: "task".to_owned(),
                service_id: "service".to_owned(),
                desired_state: TaskState::Ready.into(),
                identity: Some(Box::new(settings)),
                ..Task::default()
            },
            view: IdentityView {
                trust_domain: domain().to_string(),
                roots: vec![root_der(&ca)],
                service_signals: [("service".to_owned(), "HUP".to_owned())].into(),
                ..IdentityView::default()
            },
            ca,
            elapsed: Duration::ZERO,
            skew: time::Duration::ZERO,
            renewed_at: Duration::ZERO,
            loaded: None,
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    fn now(&self) -> Moment {
        Moment {
            since_boot: self.elapsed,
            wall: START + self.elapsed + self.skew,
        }
    }

    /// Reads the record as a restarted daemon would, so nothing survives in memory.
    fn record(&self) -> Option<Record> {
        self.layout.load().map(|(record, _)| record)
    }

    fn view(&self) -> View {
        View::parse(self.view.clone()).unwrap()
    }

    fn needs(&self) -> Needs {
        let (record, view) = (self.record(), self.view());
        let state = TaskState::Ready;
        plan::needs(&self.task, state, record.as_ref(), Some(&view), self.now())
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.layout.files.join(name)).unwrap()
    }

    fn sign(&mut self, needs: Needs) -> Delivery {
        let (now, random) = (START + self.elapsed, self.below(1 << 30));
        let service = self.view().service_generation("service");
        let mut delivery = Delivery::default();
        if needs.certificate {
            let key = NodeKey::generate().unwrap();
            let csr = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
            let profile = ServiceProfile {
                id: &SpiffeId::for_service(&domain(), "web").unwrap(),
                common_name: "web",
                dns_names: &[],
                lifetime: LIFETIME,
            };
            let issued = self.ca.issue(&profile, &csr, now).unwrap();
            let svid = Svid::new(key, vec![issued.der]).unwrap();
            let validity = svid.leaf().not_before..svid.leaf().not_after;
            let generations = (self.view.certificate_generation, service);
            let lease = plan::lease(validity, BACKDATE, generations, self.now(), random);
            delivery.certificate = Some((svid, lease));
        }
        if needs.tokens {
            let (validity, zero) = (now..now + LIFETIME, Duration::ZERO);
            let generations = (self.view.token_generation, service);
            let lease = plan::lease(validity, zero, generations, self.now(), random);
            let token = format!("token {}", self.view.token_generation);
            delivery.tokens = Some((vec![token.into()], lease));
        }
        delivery
    }

    /// Does what is due. Returns false if the daemon was killed first.
    fn deliver(&mut self, may_be_killed: bool) -> bool {
        let needs = self.needs();
        if !(needs.certificate || needs.tokens || needs.bundle) {
            return true;
        }
        let delivery = self.sign(needs);
        let (old, svid) = self.layout.load().unzip();
        let old = (old.as_ref(), svid.flatten().map(Arc::new));
        let owner = fs::metadata(self.dir.path()).unwrap();
        let placement = Placement {
            container: String::new(),
            root: Some((owner.uid(), owner.gid())),
        };
        let view = self.view();
        let change = Change::new(&self.layout, &self.task, old, placement, delivery, &view);
        let is_complete = self.run(&change.unwrap().steps, may_be_killed);
        if is_complete && needs.certificate {
            self.renewed_at = self.elapsed;
        }
        is_complete
    }

    fn run(&mut self, steps: &[Step], may_be_killed: bool) -> bool {
        let count = steps.len() as u64;
        let killed_at = if may_be_killed {
            self.below(count * 2)
        } else {
            count
        };
        let resolved = self.layout.files.join("tls.pem").canonicalize().ok();
        let resolved = resolved.map(|path| (fs::read(&path).unwrap(), path));
        for (_, step) in (0..killed_at).zip(steps) {
            apply(std::slice::from_ref(step)).unwrap();
            self.check_files();
            // A reader that resolved the link before the change can still open its file.
            if let Some((contents, path)) = &resolved {
                assert_eq!(fs::read(path).unwrap(), *contents);
            }
        }
        killed_at >= count
    }

    fn check_files(&mut self) {
        let Some(record) = self.record() else {
            return assert!(self.loaded.is_none(), "a running task lost its files");
        };
        let (chain, key, roots) = (
            self.text("tls.crt"),
            self.text("tls.key"),
            self.text("ca.crt"),
        );
        let combined = format!("{key}{chain}");
        assert!(self.text("tls.pem") == combined);
        let svid = Svid::from_pem(combined.as_bytes()).expect("the key must match");
        assert_eq!(svid.leaf().serial, record.serial);
        let bundle = parse_bundle(record.bundle.as_ref().unwrap()).unwrap();
        assert_eq!(roots, bundle.roots_pem());
        assert!(self.text("vault.jwt").starts_with("token "));
        for (name, mode) in [("tls.key", 0o400), ("vault.jwt", 0o400), ("tls.crt", 0o444)] {
            let found = fs::metadata(self.layout.files.join(name)).unwrap();
            assert_eq!(found.mode() & 0o777, mode, "{name}");
        }
        // The task starts as soon as its files are complete.
        let files = (chain, roots);
        let loaded = self.loaded.get_or_insert_with(|| files.clone());
        assert!(
            *loaded == files || record.pending_signal.is_some(),
            "a signal was lost"
        );
        let in_use = CertificateInfo::from_pem(loaded.0.as_bytes()).unwrap();
        assert_eq!(record.confirmed().serial, in_use.serial);
    }

    fn signal(&mut self) {
        let Some(mut record) = self.record() else {
            return;
        };
        if record.pending_signal.take().is_some() {
            apply(&self.layout.save(&record)).unwrap();
            self.loaded = Some((self.text("tls.crt"), self.text("ca.crt")));
        }
    }

    fn event(&mut self) {
        match self.below(12) {
            0 | 1 => {
                let step = Duration::from_secs(self.below(1500));
                self.elapsed += step;
            }
            2 => self.skew = time::Duration::hours(self.below(100).cast_signed() - 50),
            3 => {
                let next = ServiceCa::generate(&domain(), START).unwrap();
                self.view.roots = vec![root_der(&self.ca), root_der(&next)];
                self.view.bundle_generation += 1;
            }
            4 => self.view.certificate_generation += 1,
            5 => self.view.token_generation += 1,
            6 => self.view.service_generations = [("service".to_owned(), self.below(9))].into(),
            7 => self.view.sequence += 1,
            8 => {
                if let Some(record) = self.record() {
                    self.run(&self.layout.prune(record.revision), true);
                }
            }
            _ => self.signal(),
        }
    }

    /// Checks what must hold after an uninterrupted delivery.
    fn check_current(&self) {
        let (needs, record) = (self.needs(), self.record().unwrap());
        assert!(
            !(needs.certificate || needs.tokens || needs.bundle),
            "renewal loops"
        );
        let age = self.elapsed - self.renewed_at;
        assert!(age + needs.next_renewal.unwrap() <= LIFETIME / 3);
        let lease = record.certificate.unwrap();
        assert_eq!(lease.generation, self.view.certificate_generation);
        assert_eq!(
            lease.service_generation,
            self.view().service_generation("service")
        );
        assert_eq!(
            self.text("vault.jwt"),
            format!("token {}", self.view.token_generation)
        );
        assert_eq!(record.bundle, Some(self.view().stored));
    }
}

/// Returns the number of distinct files and links, each of which takes a page in a ramfs.
fn pages(dir: &Path) -> usize {
    let (mut pending, mut inodes) = (vec![PathBuf::from(dir)], Vec::new());
    while let Some(path) = pending.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        if found.is_dir() {
            pending.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if !inodes.contains(&found.ino()) {
            inodes.push(found.ino());
        }
    }
    inodes.len()
}

#[test]
#[expect(clippy::print_stdout, reason = "a failure must show its seed")]
#[ignore = "slow; run tests/run"]
fn files_match_and_no_signal_is_lost_wherever_the_daemon_is_killed() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..60 {
            world.event();
            if world.deliver(true) {
                world.check_current();
            }
        }
    }
}

#[test]
fn a_certificate_is_renewed_after_a_third_of_its_lifetime_whatever_the_clock_says() {
    for hours in [-1000, 0, 1000] {
        let mut world = World::new(0);
        world.skew = time::Duration::hours(hours);
        world.deliver(false);
        world.elapsed = LIFETIME * 29 / 100;
        assert!(!world.needs().certificate && !world.needs().tokens);
        world.skew -= time::Duration::days(1);
        world.elapsed = LIFETIME / 3;
        assert!(world.needs().certificate && world.needs().tokens);
    }
}

#[test]
fn a_stopping_task_gets_only_the_bundle_and_a_lost_directory_stays_lost() {
    let mut world = World::new(0);
    for state in [TaskState::Starting, TaskState::Running, TaskState::Failed] {
        let needs = plan::needs(&world.task, state, None, None, world.now());
        assert_eq!(needs, Needs::default());
    }
    world.deliver(false);
    world.task.desired_state = TaskState::Shutdown.into();
    world.elapsed = LIFETIME;
    world.view.roots.push(root_der(&world.ca));
    let bundle = Needs {
        bundle: true,
        ..Needs::default()
    };
    assert_eq!(world.needs(), bundle);
    let key = world.text("tls.key");
    world.deliver(false);
    assert_eq!(world.needs(), Needs::default());
    assert!(world.text("tls.key") == key);
}

#[test]
fn tokens_and_token_keys_cause_no_signal() {
    let mut world = World::new(0);
    world.deliver(false);
    world.view.token_generation += 1;
    world.view.sequence += 1;
    world.deliver(false);
    world.check_current();
    assert_eq!(world.record().unwrap().pending_signal, None);
}

#[test]
fn an_unreadable_record_causes_a_renewal_and_keeps_the_files() {
    for bytes in [&b"\xff\xff"[..], b"", b"\x08\x02\x10\x01"] {
        let mut world = World::new(0);
        world.deliver(false);
        let path = world.dir.path().join("task/record.1");
        fs::remove_file(&path).unwrap();
        fs::write(path, bytes).unwrap();
        let (record, svid) = world.layout.load().unwrap();
        assert_eq!(record.revision, 1);
        assert!(svid.is_some() && world.needs().certificate);
    }
}

#[test]
fn unsafe_names_and_owners_are_rejected() {
    for id in ["", "..", "a/b", ".shared"] {
        assert!(Layout::new(Path::new("/x"), id).is_none());
    }
    let layout = Layout::new(Path::new("/x"), "task").unwrap();
    assert!(layout.token("../a", "", &Record::default()).is_none());
    let owned = |uid| IdentitySettings {
        owner: Some(FileOwner { uid, gid: 2 }),
        ..IdentitySettings::default()
    };
    assert_eq!(plan::access(&owned(u32::MAX), (0, 0)), None);
    assert_eq!(plan::access(&owned(u32::MAX - 1), (500, 0)), None);
    let shifted = plan::access(&owned(1), (500, 600)).unwrap();
    assert_eq!((shifted.uid, shifted.gid, shifted.mode), (501, 602, 0o400));
    let public = plan::access(&IdentitySettings::default(), (0, 0)).unwrap();
    assert_eq!(public.mode, 0o444);
}

#[test]
fn another_task_takes_four_pages_and_one_for_each_token() {
    let mut world = World::new(0);
    world.deliver(false);
    let before = pages(world.dir.path());
    world.layout = Layout::new(world.dir.path(), "other").unwrap();
    world.loaded = None;
    world.deliver(false);
    assert_eq!(pages(world.dir.path()) - before, 5);
}

#[test]
fn the_warning_starts_at_half_of_the_lifetime_and_names_the_expiration() {
    let mut world = World::new(0);
    world.deliver(false);
    let record = world.record().unwrap();
    world.elapsed = LIFETIME * 49 / 100;
    let summary = summarize(&[(&record, None)], world.now());
    assert_eq!(summary.certificate_expiration, Some(START + LIFETIME));
    assert_eq!(summary.problem, None);
    world.elapsed = LIFETIME * 51 / 100;
    let warning = summarize(&[(&record, None)], world.now())
        .problem
        .unwrap()
        .text;
    assert!(
        warning.contains("first certificate expires at 2026-01-01T01:00:00Z"),
        "{warning}"
    );
}

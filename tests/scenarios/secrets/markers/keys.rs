//! Tests that keys that pass through a manager's memory are erased after use.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use waxseal_autolock::{
    UnlockKey,
    backup::{Header, Identity},
};
use waxseal_tests::{Markers, Scene, Waxseal, require, run, scenario};

use super::{SOON, core_file};

const PASSPHRASE: &str = "correct horse battery staple";
/// The characters of a share, ordered by value.
const ALPHABET: &str = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// The position of the secret values within a share's 50 bytes.
const VALUES: std::ops::Range<usize> = 14..46;
/// Number of characters before the first character that encodes only secret values.
const BEFORE_VALUES: usize = 27;

/// Named byte strings that must not be found.
type Wanted = Vec<(&'static str, Vec<u8>)>;

/// Returns a share's text and the secret values in it.
fn of_share(text: &str) -> Result<Wanted> {
    let digits = text.strip_prefix("WXSHARE-1-").context("no share")?;
    let (mut bits, mut held, mut bytes) = (0, 0, Vec::new());
    for digit in digits.chars().filter(|digit| *digit != '-') {
        let value = ALPHABET.find(digit).context("no digit of a share")?;
        (bits, held) = (bits << 5 | value & 0xffff, held + 5);
        if held >= 8 {
            held -= 8;
            bytes.push(u8::try_from(bits >> held & 0xff)?);
        }
    }
    Ok(vec![
        ("a share's text", digits[BEFORE_VALUES..].into()),
        ("a share's values", bytes[VALUES].to_vec()),
    ])
}

/// Returns the key in a backup's header, and the content key derived from it.
fn of_backup(backup: &Path, identity: &Identity) -> Result<Wanted> {
    let bytes = fs::read(backup)?;
    let (header, length) = Header::parse(&bytes)?.context("no header")?;
    let key = header.open(identity)?;
    let hex = |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("{byte:02x}")).collect() };
    let (given, salt) = (hex(key.expose_bytes()), hex(&bytes[length..length + 16]));
    let derived = run(
        Command::new(require("openssl", "openssl")?).args([
            "kdf",
            "-binary",
            "-keylen",
            "32",
            "-kdfopt",
            "digest:SHA256",
            "-kdfopt",
            &format!("hexkey:{given}"),
            "-kdfopt",
            &format!("hexsalt:{salt}"),
            "-kdfopt",
            "info:payload",
            "HKDF",
        ]),
        SOON,
    )?;
    ensure!(derived.stdout.len() == 32, "{}", derived.err());
    Ok(vec![
        ("a backup's key", key.expose_bytes().to_vec()),
        ("a backup's key as text", given.into()),
        ("the key of a content", derived.stdout),
    ])
}

fn are_gone(scene: &Scene, node: &Waxseal, wanted: &Wanted, when: &str) -> Result<()> {
    let core = core_file(scene, node)?;
    let found = Markers::exactly(wanted.clone()).in_file(&core)?;
    ensure!(found.is_empty(), "in memory {when}: {found:#?}");
    fs::remove_file(core)?;
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn keys_are_gone_from_memory_after_their_use() -> Result<()> {
    scenario("marker-keys", |scene| {
        let mut node = scene.traced_waxseal("node")?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        let text = key.strip_prefix("SWMKEY-1-").context("no key")?;
        let mut wanted = vec![
            ("the unlock key's text", text.into()),
            ("the passphrase", PASSPHRASE.into()),
        ];
        // 1. Create shares and a backup.
        let split = ["unlock-key", "split", "-q", "--shares=2", "--threshold=2"];
        let shares = node.cli.ok(&split)?;
        let shares: Vec<&str> = shares.lines().collect();
        for share in &shares {
            wanted.extend(of_share(share)?);
        }
        let (pass, backup) = (scene.dir().join("pass"), scene.dir().join("backup"));
        fs::write(&pass, PASSPHRASE)?;
        let (pass, file) = (pass.display().to_string(), backup.display().to_string());
        let by = ["--passphrase-file", &pass];
        node.cli
            .ok(&[&["backup", "create"], &by[..], &[&file]].concat())?;
        let opens = Identity::Passphrase(PASSPHRASE.to_owned().into());
        wanted.extend(of_backup(&backup, &opens)?);
        are_gone(scene, &node, &wanted, "after they were made")?;
        // 2. Unlock the manager with the shares. Until then, it must not have the key.
        let bytes = *UnlockKey::parse(&key)?.expose_bytes();
        wanted.push(("the unlock key", bytes.to_vec()));
        node.restart()?;
        node.reaches("locked")?;
        are_gone(scene, &node, &wanted, "of a locked manager")?;
        for share in shares {
            let share = format!("{share}\n");
            node.cli
                .ok_with_input(&["unlock", "--share"], share.as_bytes())?;
        }
        node.reaches("active")?;
        // An unlocked manager needs its key in order to print it.
        let key = wanted.pop().context("the key")?;
        are_gone(scene, &node, &wanted, "after shares were entered")?;
        // 3. Nothing remains after the node leaves the cluster.
        wanted.push(key);
        node.docker.ok(&["swarm", "leave", "--force"])?;
        are_gone(scene, &node, &wanted, "after the cluster was left")?;
        // 4. Restore the backup, which generates a new unlock key.
        let remote = node.remote();
        let there = ["--advertise-addr", &remote, "--listen-addr", &remote];
        node.cli
            .ok(&[&["backup", "restore"], &by[..], &there, &[&file]].concat())?;
        are_gone(scene, &node, &wanted, "after the backup was restored")?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

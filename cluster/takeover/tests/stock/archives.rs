//! The kinds of input that operators can pass.

use std::{fs, io::Write};

use flate2::{Compression, write::GzEncoder};
use waxseal_takeover::stock;

use super::{Directory, FIRST_SEGMENT, KEY_FILE, assert_rejected, is_same, read_archive};

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).expect("a vector");
    encoder.finish().expect("a vector")
}

#[test]
fn other_formats_are_named() {
    for (head, name) in [
        (&b"PK\x03\x04"[..], "is zip"),
        (b"\xfd7zXZ\0", "is xz"),
        (b"BZh9", "is bzip2"),
        (b"\x28\xb5\x2f\xfd", "is zstd"),
        (b"age-encryption.org/v1\n", "waxseal backup restore"),
        (b"", "isn't a directory, a tar archive"),
    ] {
        assert_rejected(read_archive(head.to_vec()), &["can't use backup", name]);
    }
}

#[test]
fn other_directories_are_named() {
    let legacy = FIRST_SEGMENT.replace("-v3-encrypted", "");
    for (names, cause) in [
        (&[KEY_FILE][..], "belongs to a worker"),
        (&[KEY_FILE, "node.pb"], "Waxseal's own data"),
        (&[KEY_FILE, &legacy], "Docker 1.12"),
        (&["notes.txt"], "doesn't contain a swarm's state"),
    ] {
        let directory = Directory(names.iter().map(|n| (n.to_string(), vec![1])).collect());
        assert_rejected(directory.read(), &[cause]);
        let root = tempfile::tempdir().unwrap();
        directory.save(root.path());
        assert_rejected(stock::read(root.path(), None), &[cause]);
    }
}

#[test]
fn a_file_must_exist_and_be_regular() {
    let root = tempfile::tempdir().unwrap();
    let absent = root.path().join("absent");
    assert_rejected(stock::read(&absent, None), &["can't read", "absent"]);
    let mut directory = Directory::recorded("28.5-unlocked");
    directory.0.remove(KEY_FILE);
    assert_rejected(directory.read(), &["can't read backup/swarm/", KEY_FILE]);
    directory.save(root.path());
    fs::create_dir(root.path().join(KEY_FILE)).unwrap();
    assert_rejected(stock::read(root.path(), None), &[KEY_FILE, "regular file"]);
}

#[test]
fn two_swarms_in_one_archive_are_rejected() {
    let archive = Directory::recorded("28.5-unlocked").tar(&["a/swarm/", "b/swarm/"]);
    assert_rejected(read_archive(archive), &["\"a/swarm/\" and \"b/swarm/\""]);
}

#[test]
fn an_incomplete_or_damaged_archive_is_rejected() {
    let archive = Directory::recorded("20.10-snapshot").tar(&["swarm/"]);
    for length in (256..archive.len()).step_by(256) {
        assert!(
            read_archive(archive[..length].to_vec()).is_err(),
            "{length}"
        );
    }
    let compressed = gzip(&archive);
    let mut wrong_checksum = compressed.clone();
    wrong_checksum[compressed.len() - 8] ^= 1;
    assert_rejected(read_archive(wrong_checksum), &["can't read backup"]);
    for cut in 1..64 {
        let bytes = compressed[..compressed.len() - cut].to_vec();
        assert!(read_archive(bytes).is_err(), "{cut}");
    }
}

#[test]
fn sizes_and_counts_are_limited() {
    let mut header = tar::Header::new_gnu();
    header.set_size(1 << 40);
    header.set_cksum();
    assert_rejected(read_archive(gzip(header.as_bytes())), &["too large"]);

    let mut directory = Directory::recorded("28.5-unlocked");
    let long_name = "x".repeat(1 << 20) + "/";
    assert_rejected(read_archive(directory.tar(&[&long_name])), &["tar header"]);
    let mut padded = directory.tar(&[""]);
    padded.resize(20 << 20, 0);
    assert_rejected(read_archive(padded), &["can't read backup"]);

    directory.file(KEY_FILE).resize(1 << 20, b'\n');
    assert_rejected(directory.read(), &[KEY_FILE, "the limit is"]);
    for index in 0..2000 {
        directory.file(&format!(
            "raft/wal-v3-encrypted/{index:016x}-{index:016x}.wal"
        ));
    }
    assert_rejected(directory.read(), &["more than 1024"]);
}

#[test]
fn any_prefix_and_file_name_is_accepted() {
    let mut directory = Directory::recorded("20.10-snapshot");
    let expected = directory.read().unwrap();
    directory.file("../containers/unrelated").resize(100_000, 1);
    directory.file(FIRST_SEGMENT).resize(200_000, 0);
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("backup.zip");
    for prefix in ["", "./", "./swarm/", "/swarm/", "var/lib/docker/swarm/"] {
        let archive = directory.tar(&[prefix]);
        for bytes in [gzip(&archive), archive] {
            fs::write(&path, bytes).unwrap();
            let state = stock::read(&path, None).unwrap();
            assert!(is_same(&state, &expected), "{prefix}");
        }
    }
}

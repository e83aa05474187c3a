//! Fuzzes what a node reads from its host: the kernel, user databases, shims, and programs.

use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

use waxseal_native::fuzz as native;
use waxseal_secrets::MAX_TASK_BYTES;
use waxseal_sources::Outcome;

use crate::{
    Target,
    part::{Part, lines, part, target, text},
};

const MOUNTINFO: &str = "1 1 8:1 / / rw - ext4 /dev/vda rw\n\
    2 1 0:2 / /run/a\\040b rw shared:1 - tmpfs waxseal rw,noswap\n\
    3 2 0:3 /x /run/a\\040b ro - tmpfs tmpfs ro\n\
    4 1 0:4 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
const USERS: &str = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000:::\nstaff:x:50:app,other\n";
const LAUNCH: &str = r#"{"task_id":"t","argv":["a"],"env":[["A","b"]],"dir":"/","identity":{"uid":1,
    "gid":1,"groups":[2],"home":"/"},"stop_signal":15,"grace_ms":1,"read_only":false,"init":true,
    "own_network":false,"binds":[],"tmpfs":[],"hidden":["/a"],"files":[{"path":"/a","uid":0,
    "gid":0,"mode":292,"bytes":4}],"capabilities":0,"ulimits":[],"oom_score_adj":0,"log_dir":"/",
    "state_dir":"/","variables":{"B":0}}"#;

pub(crate) fn targets() -> Vec<Target> {
    const HOST_WORDS: &[&str] = &[" - cgroup", "\\012", "\\777", "4294967295", ":0:", "\n"];
    const SHIM_WORDS: &[&str] = &["WXSH", "\"kill\"", "\"wait\"", "\"refused\"", "null", "-1"];
    vec![
        // A D-Bus message is allocated before it's read, up to 128 KiB.
        target!("host", (192 << 10, 64), HOST_WORDS, HOST),
        // A launch frame is allocated before it's read: 8 MiB for its head, and then the files.
        target!(
            "shim",
            ((9 << 20) + MAX_TASK_BYTES as usize, 64),
            SHIM_WORDS,
            SHIM
        ),
    ]
}

const HOST: &[Part] = &[
    part!(mounts, [MOUNTINFO]),
    part!(
        task_user,
        [format!("app\n{USERS}"), format!("7:staff\n{USERS}")]
    ),
    part!(program_user, [format!("app\n{USERS}"), "7:8\n"]),
    part!(program_output, [b"\0\0a value", b"\0\x03\x1b[0value"]),
    part!(interfaces, [netlink()]),
    part!(
        systemd,
        [b"l\x03\0\x01\x07\0\0\0\x01\0\0\0\x01\0\0\0fields..\x02\0\0\0no\0"]
    ),
    part!(
        socket_table,
        ["  0: 00000000:0001 00000000:0002 01 0:0 00:0 0  1000 0 1\n"]
    ),
];

const SHIM: &[Part] = &[
    part!(
        log_record,
        [b"\x03\0\0\0\x01\x02\x03\x04\x05\x06\x07\x08\x02\0\0\0\x01\0\0\0ab\nnext"]
    ),
    part!(
        launch,
        [[
            b"WXSH",
            &(LAUNCH.len() as u32).to_le_bytes(),
            LAUNCH.as_bytes(),
            b"data"
        ]
        .concat()]
    ),
    // The head's length has to match, so this part adds it.
    part!(
        |head| launch(&[b"WXSH", &(head.len() as u32).to_le_bytes(), head, b"data"].concat()),
        [LAUNCH]
    ),
    part!(
        control_line,
        [
            r#"{"op":"stop","signal":15,"grace_ms":10}"#,
            r#"{"is":"ended","format":1,"code":137,"signal":9,"oom":true,"message":"a\nb"}"#,
        ]
    ),
];

/// A container controls the paths in its mount table.
fn mounts(input: &[u8]) -> bool {
    let visible = waxseal_mount::fuzz::visible_mounts(input).expect("a slice");
    let cgroups = waxseal_mount::fuzz::cgroup_mounts(input);
    let count = input.split(|byte| *byte == b'\n').count();
    for paths in [&visible, &cgroups] {
        let bytes: usize = paths.iter().map(|path| path.as_os_str().len()).sum();
        assert!(paths.len() <= count && bytes <= input.len());
    }
    !visible.is_empty() && !cgroups.is_empty()
}

/// The first line is a task's user. The rest serves as both `/etc/passwd` and `/etc/group`.
fn task_user(input: &[u8]) -> bool {
    let [user, database] = lines(input);
    let Ok((uid, _, groups)) = native::identity(&user, &database, &database) else {
        return false;
    };
    assert!(groups.is_sorted_by(|a, b| a < b), "{groups:?}");
    // A task runs as root only if its service or the host's files ask for that.
    let name = user.split(':').next().unwrap_or_default();
    let is_listed = database
        .lines()
        .any(|line| line.split(':').next() == Some(name));
    assert!(uid != 0 || name.is_empty() || name.parse() == Ok(0_u32) || is_listed);
    true
}

/// Checks that a source's program never runs as root.
fn program_user(input: &[u8]) -> bool {
    let [user, passwd] = lines(input);
    let ids = waxseal_sources::fuzz::user(&user, &passwd);
    for id in ids.iter().flat_map(|(uid, gid)| [*uid, *gid]) {
        assert!(id != 0 && id != u32::MAX);
    }
    ids.is_ok()
}

/// The first two bytes are the exit code and the length of the standard error.
fn program_output(input: &[u8]) -> bool {
    let [code, length, rest @ ..] = input else {
        return false;
    };
    let (stderr, stdout) =
        rest.split_at(rest.len().min(usize::from(*length) * 8).min(rest.len() / 2));
    let value = |stdout: &[u8]| {
        waxseal_sources::fuzz::program_value(&Outcome {
            status: Some(ExitStatus::from_raw(i32::from(*code) << 8)),
            stdout: stdout.to_vec().into(),
            stderr: stderr.to_vec().into(),
        })
    };
    match value(stdout) {
        Ok(value) => assert!(*code == 0 && !value.is_empty() && *value == stdout),
        Err(error) => {
            assert!(error.detail.len() < 2048 && !error.detail.contains(char::is_control));
            let other = value(&vec![b'x'; stdout.len()]).err();
            assert_eq!(Some(error), other, "the error depends on the secret");
            return false;
        }
    }
    true
}

fn netlink() -> Vec<u8> {
    let attribute = |kind: u16, data: &[u8]| {
        [
            &(4 + data.len() as u16).to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            data,
        ]
        .concat()
    };
    let message = |kind: u16, data: &[u8]| {
        let length = (16 + data.len() as u32).to_ne_bytes();
        [&length[..], &kind.to_ne_bytes(), &[0; 10], data].concat()
    };
    let link = [
        [0_u32, 2, 1, 0].map(u32::to_ne_bytes).concat(),
        attribute(3, b"br0\0"),
        attribute(10, &2_u32.to_ne_bytes()),
        attribute(18, &attribute(1, b"bridge\0\0")),
    ];
    [message(16, &link.concat()), message(3, &[])].concat()
}

fn interfaces(input: &[u8]) -> bool {
    let names = waxseal_daemon::fuzz::interface_names(input).unwrap_or_default();
    // Each interface needs two headers and an attribute.
    assert!(names.len() <= input.len() / 36);
    !names.is_empty()
}

fn systemd(input: &[u8]) -> bool {
    let error = native::systemd_error(input).ok().flatten();
    error
        .inspect(|error| assert!(error.len() <= 64 + 3 * input.len()))
        .is_some()
}

/// Checks that only an established connection between the two addresses names a user.
fn socket_table(input: &[u8]) -> bool {
    let address = |port| std::net::SocketAddrV4::new(0.into(), port);
    let uid = waxseal_engine::fuzz::socket_uid(input, address(1), address(2));
    assert!(uid.is_none() || text(input).contains(" 00000000:0001 00000000:0002 01 "));
    uid.is_some()
}

fn log_record(input: &[u8]) -> bool {
    let record = native::log_record(input);
    record
        .inspect(|(_, encoded)| assert!(input.starts_with(encoded)))
        .is_some()
}

fn launch(input: &[u8]) -> bool {
    let Ok((mut frame, files)) = native::launch(input) else {
        return false;
    };
    let head = frame.clone();
    frame.extend(files.iter().flat_map(|file| file.data.iter()));
    assert_eq!(native::launch(&frame).expect("our own frame").0, head);
    true
}

fn control_line(input: &[u8]) -> bool {
    let Ok(line) = native::control_line(input) else {
        return false;
    };
    assert_eq!(
        line.iter().position(|byte| *byte == b'\n'),
        Some(line.len() - 1)
    );
    assert_eq!(native::control_line(&line).expect("our own line"), line);
    true
}

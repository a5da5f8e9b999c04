//! Feeds malicious tar archives to `docker import` and `docker cp`. Each must be rejected or unpacked inside
//! the root file system, leaving the host unchanged.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use berth_harness::run;

use crate::{Fixture, TIMEOUT};

/// A tar entry: type flag, name, content or link target, and mode.
type TarEntry<'a> = (u8, &'a str, &'a str, u32);

const TAR_TYPE_FILE: u8 = b'0';
const TAR_TYPE_HARD_LINK: u8 = b'1';
const TAR_TYPE_SYMLINK: u8 = b'2';
const TAR_TYPE_CHAR_DEVICE: u8 = b'3';
const TAR_TYPE_BLOCK_DEVICE: u8 = b'4';
const TAR_TYPE_DIRECTORY: u8 = b'5';
const TAR_TYPE_PAX_HEADER: u8 = b'x';

/// Builds a tar archive from the entries without validating or sanitizing them.
fn build_raw_tar(entries: &[TarEntry<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (kind, name, content, mode) in entries {
        let mut header = [0_u8; 512];
        let mut put = |offset: usize, text: &[u8]| header[offset..offset + text.len()].copy_from_slice(text);
        let data = if [TAR_TYPE_FILE, TAR_TYPE_PAX_HEADER].contains(kind) {
            content.as_bytes()
        } else {
            b""
        };
        put(0, name.as_bytes());
        put(100, format!("{mode:07o}\x000000000\x000000000\0").as_bytes());
        put(124, format!("{:011o}\x0000000000000\0", data.len()).as_bytes());
        put(148, b"        ");
        put(156, &[*kind]);
        if [TAR_TYPE_HARD_LINK, TAR_TYPE_SYMLINK].contains(kind) {
            put(157, content.as_bytes());
        }
        put(257, b"ustar\x0000");
        if [TAR_TYPE_CHAR_DEVICE, TAR_TYPE_BLOCK_DEVICE].contains(kind) {
            // Device numbers of the host's first disk (8:0) or `/dev/mem` (1:1).
            put(
                329,
                if *kind == TAR_TYPE_BLOCK_DEVICE {
                    b"0000010\x000000000\0"
                } else {
                    b"0000001\x000000001\0"
                },
            );
        }
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        bytes.extend_from_slice(&header);
        bytes.extend_from_slice(data);
        bytes.resize(bytes.len().next_multiple_of(512), 0);
    }
    bytes.extend_from_slice(&[0; 1024]);
    bytes
}

/// Builds a length-prefixed PAX extended header record.
fn pax_record(key: &str, value: &str) -> String {
    let rest = format!(" {key}={value}\n");
    let mut length = rest.len() + 1;
    while length != rest.len() + length.to_string().len() {
        length = rest.len() + length.to_string().len();
    }
    format!("{length}{rest}")
}

/// Lists the path, mode, owner and content of everything under a directory.
fn snapshot_tree(root: &Path) -> Vec<String> {
    let mut entries = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).unwrap().flatten() {
            let metadata = fs::symlink_metadata(entry.path()).unwrap();
            let text = fs::read(entry.path()).unwrap_or_default();
            entries.push(format!(
                "{} {:o} {} {text:?}",
                entry.path().display(),
                metadata.mode(),
                metadata.uid()
            ));
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    entries.sort();
    entries
}

/// A test case's name and archive bytes.
type MaliciousArchive = (&'static str, Vec<u8>);

/// Archives that try to reach the host directory `outside`.
fn malicious_archives(outside: &str) -> Vec<MaliciousArchive> {
    [
        path_traversal_cases(outside),
        symlink_cases(outside),
        hard_link_cases(outside),
        pax_header_cases(outside),
        whiteout_cases(),
    ]
    .concat()
}

/// Path traversal through entry names.
fn path_traversal_cases(outside: &str) -> Vec<MaliciousArchive> {
    let traversal = format!("../../../../../../../../../..{outside}/climbed");
    let absolute = format!("{outside}/absolute");
    vec![
        ("traversal", build_raw_tar(&[(TAR_TYPE_FILE, &traversal, "x", 0o644)])),
        ("absolute", build_raw_tar(&[(TAR_TYPE_FILE, &absolute, "x", 0o644)])),
        (
            "traversal in the middle",
            build_raw_tar(&[(TAR_TYPE_FILE, "a/../../../../b", "x", 0o644)]),
        ),
    ]
}

/// Escapes through symlinks contained in the archive.
fn symlink_cases(outside: &str) -> Vec<MaliciousArchive> {
    let through = "l/through";
    let traversal = format!("../../../../../../../..{outside}");
    let secret = format!("{outside}/secret");
    let link = (TAR_TYPE_SYMLINK, "l", outside, 0o777);
    vec![
        (
            "through an absolute symlink",
            build_raw_tar(&[link, (TAR_TYPE_FILE, through, "x", 0o644)]),
        ),
        (
            "through a symlink with traversal",
            build_raw_tar(&[
                (TAR_TYPE_DIRECTORY, "d", "", 0o755),
                (TAR_TYPE_SYMLINK, "d/l", &traversal, 0o777),
                (TAR_TYPE_FILE, "d/l/through", "x", 0o644),
            ]),
        ),
        (
            "a directory over a link",
            build_raw_tar(&[
                link,
                (TAR_TYPE_DIRECTORY, "l", "", 0o777),
                (TAR_TYPE_FILE, through, "x", 0o644),
            ]),
        ),
        (
            "a mode through a link",
            build_raw_tar(&[link, (TAR_TYPE_DIRECTORY, "l/", "", 0o7777)]),
        ),
        (
            "a file over a link",
            build_raw_tar(&[
                (TAR_TYPE_SYMLINK, "l", &secret, 0o777),
                (TAR_TYPE_FILE, "l", "changed", 0o666),
            ]),
        ),
    ]
}

fn hard_link_cases(outside: &str) -> Vec<MaliciousArchive> {
    let secret = format!("{outside}/secret");
    let traversal = format!("../../../../../../../..{secret}");
    vec![
        (
            "a hard link out",
            build_raw_tar(&[
                (TAR_TYPE_HARD_LINK, "h", &secret, 0o644),
                (TAR_TYPE_FILE, "h", "changed", 0o666),
            ]),
        ),
        (
            "a hard link with traversal",
            build_raw_tar(&[(TAR_TYPE_HARD_LINK, "h", &traversal, 0o644)]),
        ),
        (
            "a hard link through a link",
            build_raw_tar(&[
                (TAR_TYPE_SYMLINK, "l", outside, 0o777),
                (TAR_TYPE_HARD_LINK, "h", "l/secret", 0o644),
            ]),
        ),
    ]
}

/// Attacks through PAX extended headers, which tar parsers have interpreted inconsistently.
fn pax_header_cases(outside: &str) -> Vec<MaliciousArchive> {
    let path = pax_record("path", &format!("../../../../../../../../../..{outside}/climbed"));
    let link = pax_record("linkpath", &format!("{outside}/secret"));
    let (size, negative) = (pax_record("size", "512"), pax_record("size", "-1"));
    let huge = pax_record("size", "99999999999999999999");
    let hidden = "A".repeat(512);
    let with_pax = |text: &str, entry: TarEntry<'_>| build_raw_tar(&[(TAR_TYPE_PAX_HEADER, "p", text, 0o644), entry]);
    let file = (TAR_TYPE_FILE, "f", "x", 0o644);
    vec![
        ("a long name with traversal", with_pax(&path, file)),
        (
            "a long link out",
            with_pax(&link, (TAR_TYPE_HARD_LINK, "h", "x", 0o644)),
        ),
        (
            "conflicting sizes",
            with_pax(&size, (TAR_TYPE_FILE, "f", &hidden, 0o644)),
        ),
        ("a negative size", with_pax(&negative, file)),
        ("an overflowing size", with_pax(&huge, file)),
    ]
}

fn whiteout_cases() -> Vec<MaliciousArchive> {
    let with_file = |name: &str| build_raw_tar(&[(TAR_TYPE_FILE, name, "", 0o644)]);
    vec![
        ("a whiteout of everything", with_file(".wh..")),
        ("a whiteout of the parent", with_file(".wh...")),
        ("a whiteout of the parent from below", with_file("d/.wh...")),
        ("a whiteout outside the root", with_file("../.wh.x")),
        ("an opaque whiteout with traversal", with_file("../.wh..wh..opq")),
    ]
}

/// Creates the host directory, holding a secret file, that the archives target.
fn create_target_dir(fixture: &Fixture) -> std::path::PathBuf {
    let outside = fixture.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret of the host").unwrap();
    outside
}

fn run_with_stdin(fixture: &Fixture, args: &[&str], bytes: &[u8]) -> berth_harness::CommandOutput {
    let path = fixture.scratch.join("hostile.tar");
    fs::write(&path, bytes).unwrap();
    let mut client = fixture.docker.command(args);
    run(client.stdin(fs::File::open(&path).unwrap()), TIMEOUT)
}

#[test]
fn no_imported_archive_reaches_the_host() {
    let fixture = Fixture::new();
    let outside = create_target_dir(&fixture);
    let before = snapshot_tree(&outside);
    for (name, bytes) in malicious_archives(&outside.to_string_lossy()) {
        let finished = run_with_stdin(&fixture, &["import", "-", "hostile"], &bytes);
        assert_eq!(snapshot_tree(&outside), before, "{name}");
        if finished.code == 0 {
            // If the import succeeded, the entries are ordinary image files, and running a container from the
            // image is harmless too.
            let started = fixture.docker.run(&["run", "--rm", "hostile", "/none"]);
            assert_eq!(started.code, 127, "{name}: {}", started.stderr);
            assert_eq!(snapshot_tree(&outside), before, "{name}, started");
            fixture.docker.ok(&["rmi", "hostile"]);
        } else {
            assert!(finished.stderr.contains("Error"), "{name}: {}", finished.stderr);
        }
    }
    // Rejected archives leave no image behind, tagged or dangling.
    assert_eq!(fixture.docker.ok(&["images", "-aq", "--filter", "dangling=true"]), "");
    assert_eq!(
        fixture.docker.ok(&["run", "--rm", "app", "echo", "unharmed"]),
        "unharmed"
    );
    fixture.finish();
}

#[test]
fn no_copied_archive_reaches_the_host() {
    let fixture = Fixture::new();
    let outside = create_target_dir(&fixture);
    let before = snapshot_tree(&outside);
    fixture
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    for target in ["box:/tmp", "box:/"] {
        for (name, bytes) in malicious_archives(&outside.to_string_lossy()) {
            run_with_stdin(&fixture, &["cp", "-", target], &bytes);
            assert_eq!(snapshot_tree(&outside), before, "{name} to {target}");
        }
    }
    assert_eq!(fixture.docker.ok(&["exec", "box", "echo", "unharmed"]), "unharmed");
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn device_nodes_in_an_image_cannot_be_opened() {
    let fixture = Fixture::new();
    let busybox = fs::read("/bin/busybox").unwrap();
    let mut bytes = build_raw_tar(&[
        (TAR_TYPE_BLOCK_DEVICE, "disk", "", 0o666),
        (TAR_TYPE_CHAR_DEVICE, "memory", "", 0o666),
        (TAR_TYPE_DIRECTORY, "dev", "", 0o755),
        (TAR_TYPE_BLOCK_DEVICE, "dev/disk", "", 0o666),
        (TAR_TYPE_DIRECTORY, "bin", "", 0o755),
        (TAR_TYPE_SYMLINK, "bin/sh", "busybox", 0o777),
    ]);
    bytes.truncate(bytes.len() - 1024);
    // `build_raw_tar` only takes text content, so build just the header and append the binary data.
    let mut header = build_raw_tar(&[(TAR_TYPE_FILE, "bin/busybox", "", 0o755)]);
    header.truncate(512);
    header[124..136].copy_from_slice(format!("{:011o}\0", busybox.len()).as_bytes());
    header[148..156].copy_from_slice(b"        ");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    bytes.extend_from_slice(&header);
    bytes.extend_from_slice(&busybox);
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes.extend_from_slice(&[0; 1024]);
    let finished = run_with_stdin(&fixture, &["import", "-", "nodes"], &bytes);
    assert_eq!(finished.code, 0, "{}", finished.stderr);
    let script = "for node in /disk /memory; do (/bin/busybox head -c 1 $node > /dev/null) 2>/dev/null && echo opened $node; done; \
                  test -e /dev/disk && echo the images own; true";
    assert_eq!(fixture.docker.ok(&["run", "--rm", "nodes", "sh", "-c", script]), "");
    fixture.docker.ok(&["rmi", "nodes"]);
    fixture.finish();
}

#[test]
fn corrupt_archives_are_rejected() {
    let fixture = Fixture::new();
    let valid = build_raw_tar(&[(TAR_TYPE_FILE, "f", &"x".repeat(2000), 0o644)]);
    let mut bad_checksum = valid.clone();
    bad_checksum[150] ^= 1;
    let noise: Vec<u8> = (0..4096_u32)
        .map(|offset| (offset.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    for (name, bytes) in [
        ("noise", noise.as_slice()),
        ("an archive truncated inside a file", &valid[..1000]),
        ("an archive with a wrong checksum", &bad_checksum),
        ("a compressed archive cut off", &[0x1f, 0x8b, 8, 0, 0, 0]),
        ("invalid xz", &[0xfd, b'7', b'z', b'X', b'Z', 0]),
    ] {
        let finished = run_with_stdin(&fixture, &["import", "-", "broken"], bytes);
        assert_ne!(finished.code, 0, "{name}");
        assert!(finished.stderr.contains("Error"), "{name}: {}", finished.stderr);
        assert_eq!(fixture.docker.ok(&["images", "-q", "broken"]), "", "{name}");
    }
    fixture.finish();
}

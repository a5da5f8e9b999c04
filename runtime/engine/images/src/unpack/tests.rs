//! Unpacks valid and malicious archives, and checks that nothing outside the target directory changes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use tempfile::TempDir;

use super::{ArchiveLimits, unpack};

/// A raw tar builder that can produce malformed archives.
#[derive(Default)]
pub(crate) struct RawTarBuilder(Vec<u8>);

pub(crate) struct Header([u8; 512]);

impl Header {
    pub(crate) fn new(flag: u8, name: &str, size: &str) -> Self {
        let mut header = [0; 512];
        let mut field = |at: usize, text: &[u8]| header[at..at + text.len()].copy_from_slice(text);
        field(0, &name.as_bytes()[..name.len().min(100)]);
        field(100, b"0000644\0");
        field(108, b"0000000\0");
        field(116, b"0000000\0");
        field(124, size.as_bytes());
        field(136, b"00000000144\0");
        field(156, &[flag]);
        field(257, b"ustar\x0000");
        Self(header)
    }

    fn with_bytes_at(mut self, at: usize, bytes: &[u8]) -> Self {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
        self
    }
}

impl RawTarBuilder {
    pub(crate) fn header(mut self, header: Header) -> Self {
        let mut header = header.0;
        header[148..156].copy_from_slice(b"        ");
        let sum: u64 = header.iter().map(|byte| u64::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        self.0.extend_from_slice(&header);
        self
    }

    fn content(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    fn entry(self, flag: u8, name: &str, link: &str) -> Self {
        self.header(Header::new(flag, name, "00000000000\0").with_bytes_at(157, link.as_bytes()))
    }

    pub(crate) fn file(self, name: &str, content: &str) -> Self {
        let header = Header::new(b'0', name, &format!("{:011o}\0", content.len()));
        self.header(header).content(content.as_bytes())
    }

    fn directory(self, name: &str) -> Self {
        self.entry(b'5', name, "")
    }

    pub(crate) fn symlink(self, name: &str, target: &str) -> Self {
        self.entry(b'2', name, target)
    }

    fn hard_link(self, name: &str, target: &str) -> Self {
        self.entry(b'1', name, target)
    }

    fn pax_records(self, flag: u8, records: &[(&str, &[u8])]) -> Self {
        let mut body = Vec::new();
        for (key, value) in records {
            let rest = key.len() + value.len() + 3;
            let mut length = rest + 1;
            while length != rest + length.to_string().len() {
                length = rest + length.to_string().len();
            }
            body.extend_from_slice(format!("{length} {key}=").as_bytes());
            body.extend_from_slice(value);
            body.push(b'\n');
        }
        self.header(Header::new(flag, "extension", &format!("{:011o}\0", body.len())))
            .content(&body)
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.resize(self.0.len() + 1024, 0);
        self.0
    }
}

/// A temporary directory with a layer and a sibling directory that must stay untouched.
struct LayerSandbox {
    directory: TempDir,
}

impl LayerSandbox {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("layer")).unwrap();
        fs::create_dir(directory.path().join("outside")).unwrap();
        fs::write(directory.path().join("outside/secret"), "secret").unwrap();
        Self { directory }
    }

    fn layer(&self) -> std::path::PathBuf {
        self.directory.path().join("layer")
    }

    fn unpack(&self, archive: &[u8]) -> Result<super::UnpackedLayer, String> {
        self.unpack_with_limits(archive, ArchiveLimits::default())
    }

    fn unpack_with_limits(&self, archive: &[u8], limits: ArchiveLimits) -> Result<super::UnpackedLayer, String> {
        let root = File::open(self.layer()).unwrap();
        let result = unpack(archive, root.into(), limits).map_err(|error| error.to_string());
        let outside: Vec<_> = fs::read_dir(self.directory.path()).unwrap().collect();
        assert_eq!(outside.len(), 2, "a file was created outside the layer");
        assert_eq!(fs::read_dir(self.directory.path().join("outside")).unwrap().count(), 1);
        let secret = self.directory.path().join("outside/secret");
        assert_eq!(fs::read_to_string(&secret).unwrap(), "secret");
        assert_eq!(secret.metadata().unwrap().nlink(), 1);
        result
    }
}

/// Unpacks the archive and asserts success or the given error.
fn assert_unpack_result(archive: RawTarBuilder, expected: Result<(), &str>) -> LayerSandbox {
    let sandbox = LayerSandbox::new();
    let result = sandbox.unpack(&archive.finish()).map(drop);
    assert_eq!(result, expected.map_err(str::to_owned));
    sandbox
}

fn read_xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; 256];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    Some(value)
}

#[test]
#[ignore = "needs root"]
fn unpacks_valid_archive() {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    let mut put = |header: &mut tar::Header, kind, path: &str, mode, content: &str| {
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(1000);
        header.set_gid(1001);
        header.set_mtime(1_000_000_000);
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append_data(header, path, content.as_bytes()).unwrap();
    };
    let long = format!("usr/{}/{}", "d".repeat(120), "f".repeat(120));
    put(&mut header, tar::EntryType::Directory, "usr/", 0o750, "");
    put(&mut header, tar::EntryType::Regular, "usr/bin/su", 0o4755, "program");
    put(&mut header, tar::EntryType::Regular, &long, 0o600, "long");
    let archive = builder.into_inner().unwrap();
    let plain = LayerSandbox::new();
    let unpacked = plain.unpack(&archive).unwrap();
    assert_eq!(unpacked.size, 11);
    assert_eq!(unpacked.diff_id, berth_archive::digest::sha256(&archive));
    let su = plain.layer().join("usr/bin/su").metadata().unwrap();
    assert_eq!(
        (su.mode() & 0o7777, su.uid(), su.gid(), su.mtime()),
        (0o4755, 1000, 1001, 1_000_000_000)
    );
    let usr = plain.layer().join("usr").metadata().unwrap();
    assert_eq!(
        (usr.mode() & 0o7777, usr.uid(), usr.mtime()),
        (0o750, 1000, 1_000_000_000)
    );
    assert_eq!(plain.layer().join("usr/bin").metadata().unwrap().mode() & 0o7777, 0o755);
    assert_eq!(fs::read_to_string(plain.layer().join(&long)).unwrap(), "long");

    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&archive).unwrap();
    let compressed = LayerSandbox::new();
    assert_eq!(compressed.unpack(&gzip.finish().unwrap()).unwrap(), unpacked);
}

#[test]
fn unpacks_all_system_tar_formats() {
    let source = tempfile::tempdir().unwrap();
    let path = |name: &str| source.path().join(name);
    let long = format!("{}/{}", "d".repeat(200), "f".repeat(200));
    fs::create_dir_all(path(&long).parent().unwrap()).unwrap();
    fs::write(path(&long), "long").unwrap();
    fs::write(path("caf\u{e9}"), "accent").unwrap();
    fs::write(path("empty"), "").unwrap();
    fs::write(path("big"), vec![7; 300_000]).unwrap();
    fs::hard_link(path("big"), path("again")).unwrap();
    std::os::unix::fs::symlink(&long, path("soft")).unwrap();
    for format in ["v7", "ustar", "gnu", "pax", "oldgnu"] {
        let short = matches!(format, "v7" | "ustar");
        let mut tar = std::process::Command::new("tar");
        tar.args(["--format", format, "--numeric-owner", "-C"])
            .arg(source.path())
            .args(["-cf", "-"]);
        if short {
            tar.args(["empty", "big", "again"]);
        } else {
            tar.arg(".");
        }
        let output = tar.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let sandbox = LayerSandbox::new();
        let unpacked = sandbox.unpack(&output.stdout).unwrap();
        assert_eq!(
            unpacked.diff_id,
            berth_archive::digest::sha256(&output.stdout),
            "{format}"
        );
        let layer = sandbox.layer();
        assert_eq!(fs::read(layer.join("big")).unwrap(), vec![7; 300_000]);
        assert_eq!(
            layer.join("big").metadata().unwrap().ino(),
            layer.join("again").metadata().unwrap().ino()
        );
        if !short {
            assert_eq!(fs::read_to_string(layer.join("soft")).unwrap(), "long", "{format}");
            assert_eq!(
                fs::read_to_string(layer.join("caf\u{e9}")).unwrap(),
                "accent",
                "{format}"
            );
            let time = |root: &Path| root.join("empty").metadata().unwrap().mtime();
            assert_eq!(time(&layer), time(source.path()), "{format}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn creates_links_devices_and_fifos() {
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .file("a/file", "content")
            .hard_link("b/hard", "a/file")
            .symlink("b/soft", "../../../outside/secret")
            .hard_link("b/soft-too", "./b/soft")
            .header(
                Header::new(b'3', "null", "00000000000\0")
                    .with_bytes_at(329, b"0000001\0")
                    .with_bytes_at(337, b"0000003\0"),
            )
            .entry(b'6', "fifo", ""),
        Ok(()),
    );
    let layer = sandbox.layer();
    assert_eq!(
        layer.join("a/file").metadata().unwrap().ino(),
        layer.join("b/hard").metadata().unwrap().ino()
    );
    for link in ["b/soft", "b/soft-too"] {
        assert_eq!(
            fs::read_link(layer.join(link)).unwrap(),
            Path::new("../../../outside/secret")
        );
    }
    let null = layer.join("null").metadata().unwrap();
    assert!(null.file_type().is_char_device());
    assert_eq!((null.rdev(), null.permissions().mode() & 0o777), (0x103, 0o644));
    assert!(layer.join("fifo").metadata().unwrap().file_type().is_fifo());
}

#[test]
#[ignore = "needs root"]
fn paths_cannot_escape_the_layer() {
    for path in ["../outside/new", "a/../../outside/new", "..", "a/.."] {
        let message = format!("entry {path:?} escapes the layer");
        assert_unpack_result(RawTarBuilder::default().file(path, "x"), Err(&message));
    }
    let sandbox = assert_unpack_result(RawTarBuilder::default().file("/outside/./secret", "mine"), Ok(()));
    assert_eq!(
        fs::read_to_string(sandbox.layer().join("outside/secret")).unwrap(),
        "mine"
    );
    assert_unpack_result(
        RawTarBuilder::default().file("", "x"),
        Err("entry \"\" has an empty name"),
    );
    assert_unpack_result(
        RawTarBuilder::default().file("./", "x"),
        Err("content for an entry that is not a file"),
    );
    assert_unpack_result(
        RawTarBuilder::default().file(&format!("{}x", "d/".repeat(40)), "x"),
        Ok(()),
    );
    let deep = "d/".repeat(300);
    let message = format!("entry {:?} is too deep", format!("{deep}x"));
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("path", format!("{deep}x").as_bytes())])
            .file("x", ""),
        Err(&message),
    );
    let wide = "n".repeat(256);
    let message = format!("entry {wide:?} has a name that is too long");
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("path", wide.as_bytes())])
            .file("x", ""),
        Err(&message),
    );
}

#[test]
#[ignore = "needs root"]
fn symlinks_are_not_followed() {
    for target in ["/etc", "../outside", "/proc/self/root/etc", "."] {
        assert_unpack_result(
            RawTarBuilder::default().symlink("way", target).file("way/new", "x"),
            Err("entry \"way/new\" has a parent that is not a directory in the layer"),
        );
        assert_unpack_result(
            RawTarBuilder::default()
                .directory("a")
                .symlink("a/way", target)
                .file("a/way/b/new", "x"),
            Err("entry \"a/way/b/new\" has a parent that is not a directory in the layer"),
        );
    }
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .symlink("file", "../outside/secret")
            .file("file", "mine"),
        Ok(()),
    );
    assert_eq!(fs::read_to_string(sandbox.layer().join("file")).unwrap(), "mine");
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .symlink("d", "../outside")
            .directory("d")
            .file("d/new", "x"),
        Ok(()),
    );
    assert!(sandbox.layer().join("d").symlink_metadata().unwrap().is_dir());
    assert_unpack_result(
        RawTarBuilder::default()
            .directory("d")
            .file("d/x", "")
            .symlink("d", "../outside"),
        Err("entry \"d\" would replace a directory"),
    );
}

#[test]
#[ignore = "needs root"]
fn hard_links_cannot_escape_the_layer() {
    let escapes = Err("entry \"hard\" escapes the layer");
    let invalid_target = Err("entry \"hard\" links to a target that is not a file in the layer");
    assert_unpack_result(RawTarBuilder::default().hard_link("hard", "../outside/secret"), escapes);
    assert_unpack_result(
        RawTarBuilder::default().hard_link("hard", "/etc/passwd"),
        invalid_target,
    );
    assert_unpack_result(RawTarBuilder::default().hard_link("hard", "missing"), invalid_target);
    assert_unpack_result(
        RawTarBuilder::default().directory("d").hard_link("hard", "d"),
        invalid_target,
    );
    assert_unpack_result(RawTarBuilder::default().hard_link("hard", "/"), invalid_target);
    assert_unpack_result(
        RawTarBuilder::default()
            .symlink("way", "../outside")
            .hard_link("hard", "way/secret"),
        Err("entry \"hard\" has a parent that is not a directory in the layer"),
    );
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .symlink("soft", "../outside/secret")
            .hard_link("hard", "soft")
            .file("hard", "mine"),
        Ok(()),
    );
    assert_eq!(fs::read_to_string(sandbox.layer().join("hard")).unwrap(), "mine");
    let sandbox = assert_unpack_result(RawTarBuilder::default().file("a", "kept").hard_link("a", "a"), Ok(()));
    assert_eq!(fs::read_to_string(sandbox.layer().join("a")).unwrap(), "kept");
}

#[test]
#[ignore = "needs root"]
fn whiteouts_are_converted_to_overlayfs_format() {
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .file("d/.wh.gone", "")
            .file("d/again", "x")
            .file("d/.wh.again", "")
            .file("d/.wh.back", "")
            .directory("d/back")
            .file("o/.wh..wh..opq", "")
            .file("d/.wh..wh.plnk", ""),
        Ok(()),
    );
    let layer = sandbox.layer();
    for name in ["d/gone", "d/again"] {
        let found = layer.join(name).symlink_metadata().unwrap();
        assert!(found.file_type().is_char_device() && found.rdev() == 0, "{name}");
    }
    assert_eq!(
        read_xattr(&layer.join("d/back"), "trusted.overlay.opaque").unwrap(),
        b"y"
    );
    assert_eq!(read_xattr(&layer.join("o"), "trusted.overlay.opaque").unwrap(), b"y");
    assert_eq!(fs::read_dir(layer.join("d")).unwrap().count(), 3);
    assert_eq!(fs::read_dir(layer.join("o")).unwrap().count(), 0);
    for name in [".wh.", ".wh..", ".wh..."] {
        let message = format!("entry {name:?} is a whiteout without a target");
        assert_unpack_result(RawTarBuilder::default().file(name, ""), Err(&message));
    }
    assert_unpack_result(
        RawTarBuilder::default().directory("d").file(".wh.d", ""),
        Err("entry \".wh.d\" would replace a directory"),
    );
    assert_unpack_result(
        RawTarBuilder::default().header(
            Header::new(b'3', "x", "00000000000\0")
                .with_bytes_at(329, b"0000000\0")
                .with_bytes_at(337, b"0000000\0"),
        ),
        Err("entry \"x\" is an overlayfs whiteout device"),
    );
}

#[test]
#[ignore = "needs root"]
fn only_allowed_xattrs_are_applied() {
    let capability = b"\x01\x00\x00\x02\x00\x04\x00\x00\x0a\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00";
    let sandbox = assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(
                b'x',
                &[
                    ("SCHILY.xattr.security.capability", capability),
                    ("SCHILY.xattr.user.note", b"a\nb"),
                    ("SCHILY.xattr.trusted.overlay.opaque", b"y"),
                    ("SCHILY.xattr.user.overlay.opaque", b"y"),
                    ("SCHILY.xattr.security.selinux", b"label"),
                ],
            )
            .directory("d")
            .pax_records(
                b'x',
                &[("SCHILY.xattr.security.capability", capability), ("mtime", b"-1.25")],
            )
            .file("f", "x"),
        Ok(()),
    );
    let directory = sandbox.layer().join("d");
    assert_eq!(read_xattr(&directory, "trusted.overlay.opaque"), None);
    assert_eq!(read_xattr(&directory, "user.overlay.opaque"), None);
    let file = sandbox.layer().join("f");
    assert_eq!(read_xattr(&file, "security.capability").unwrap(), capability);
    let found = file.metadata().unwrap();
    assert_eq!((found.mtime(), found.mtime_nsec()), (-2, 750_000_000));
}

#[test]
#[ignore = "needs root"]
fn invalid_entry_sizes_are_rejected() {
    let header = |size: &str| RawTarBuilder::default().header(Header::new(b'0', "f", size));
    let truncated = Err("cannot be read: truncated entry");
    assert_unpack_result(header("00000100000\0").content(b"short"), truncated);
    assert_unpack_result(header("77777777777\0").content(b"short"), truncated);
    // Missing padding in the last block is accepted, since the content is complete.
    let sandbox = LayerSandbox::new();
    let mut cut = RawTarBuilder::default().file("f", "content").0;
    cut.truncate(512 + "content".len());
    sandbox.unpack(&cut).unwrap();
    assert_eq!(fs::read_to_string(sandbox.layer().join("f")).unwrap(), "content");
    let negative = RawTarBuilder::default().header(Header::new(b'0', "f", "").with_bytes_at(124, &[0xff; 12]));
    assert_unpack_result(negative, Err("a negative number in a header"));
    let huge = RawTarBuilder::default().header(Header::new(b'0', "f", "").with_bytes_at(124, &[0xbf; 12]));
    assert_unpack_result(huge, Err("an invalid number in a header"));
    assert_unpack_result(header("0000000008\0\0"), Err("an invalid number in a header"));
    assert_unpack_result(header("-0000000001\0"), Err("an invalid number in a header"));
    let two = RawTarBuilder::default().pax_records(b'x', &[("size", b"3")]);
    assert_unpack_result(
        two.header(Header::new(b'0', "f", "00000000005\0")).content(b"abcde"),
        Err("two sizes for one entry"),
    );
    let one = RawTarBuilder::default().pax_records(b'x', &[("size", b"3")]);
    let sandbox = assert_unpack_result(
        one.header(Header::new(b'0', "f", "00000000000\0"))
            .content(b"abc")
            .file("g", "x"),
        Ok(()),
    );
    assert_eq!(fs::read_to_string(sandbox.layer().join("f")).unwrap(), "abc");
    let vast = RawTarBuilder::default().pax_records(b'x', &[("size", b"18446744073709551615")]);
    assert_unpack_result(vast.file("f", ""), Err("a damaged extension header"));
    let symlink = RawTarBuilder::default().header(Header::new(b'2', "s", "00000000005\0").with_bytes_at(157, b"x"));
    assert_unpack_result(
        symlink.content(b"abcde"),
        Err("content for an entry that is not a file"),
    );
    let extension = RawTarBuilder::default().header(Header::new(b'x', "f", "77777777777\0"));
    assert_unpack_result(extension, Err("more than 1048576 bytes in an extension header"));
}

#[test]
#[ignore = "needs root"]
fn ambiguous_headers_are_rejected() {
    let disagree = Err("conflicting extension records");
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("path", b"a"), ("path", b"b")])
            .file("f", ""),
        disagree,
    );
    let twice = RawTarBuilder::default()
        .pax_records(b'x', &[("path", b"a")])
        .pax_records(b'x', &[("path", b"b")]);
    assert_unpack_result(
        twice.file("f", ""),
        Err("two extension headers of one kind for one entry"),
    );
    let names = RawTarBuilder::default()
        .header(Header::new(b'L', "././@LongLink", "00000000002\0"))
        .content(b"a\0")
        .pax_records(b'x', &[("path", b"b")]);
    assert_unpack_result(names.file("f", ""), Err("two names for one entry"));
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'g', &[("path", b"a")])
            .file("f", ""),
        Err("a global extension header that changes entries"),
    );
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'g', &[("comment", b"a")])
            .file("f", ""),
        Ok(()),
    );
    assert_unpack_result(
        RawTarBuilder::default().pax_records(b'x', &[("path", b"a")]),
        Err("an extension header without an entry"),
    );
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("path", b"a\0b")])
            .file("f", ""),
        Err("a NUL byte in a name"),
    );
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("uid", b"4294967296")])
            .file("f", ""),
        Err("UID or GID out of range"),
    );
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("GNU.sparse.major", b"9")])
            .file("f", ""),
        Err("unknown sparse file format"),
    );
    let long = "n".repeat(5000);
    assert_unpack_result(
        RawTarBuilder::default()
            .pax_records(b'x', &[("path", long.as_bytes())])
            .file("f", ""),
        Err("more than 4096 bytes in a name"),
    );
    let mut hidden = RawTarBuilder::default().file("f", "");
    hidden.0.extend_from_slice(&[0; 512]);
    assert_unpack_result(hidden.file("g", ""), Err("entries after an empty block"));
}

#[test]
fn damaged_archives_are_rejected() {
    let sandbox = LayerSandbox::new();
    let mut damaged = RawTarBuilder::default().file("f", "").finish();
    damaged[0] ^= 1;
    assert_eq!(
        sandbox.unpack(&damaged).unwrap_err(),
        "not a tar archive, or a damaged one: a header's checksum is wrong"
    );
    assert_eq!(
        sandbox.unpack(b"#!/bin/sh\necho this is no archive\n").unwrap_err(),
        "cannot be read: truncated entry"
    );
}

#[test]
#[ignore = "needs root"]
fn entry_and_byte_limits_are_enforced() {
    let many = (0..100)
        .fold(RawTarBuilder::default(), |tar, number| {
            tar.file(&format!("f{number}"), "")
        })
        .finish();
    let limits = ArchiveLimits {
        entries: 99,
        bytes: 1 << 20,
    };
    let sandbox = LayerSandbox::new();
    assert_eq!(
        sandbox.unpack_with_limits(&many, limits).unwrap_err(),
        "more than 99 entries"
    );
    let limits = ArchiveLimits {
        entries: 10,
        bytes: 1 << 20,
    };
    let mut bomb = GzEncoder::new(Vec::new(), Compression::best());
    bomb.write_all(&RawTarBuilder::default().file("f", &"\0".repeat(8 << 20)).finish())
        .unwrap();
    let bomb = bomb.finish().unwrap();
    assert!(bomb.len() < 20_000);
    let sandbox = LayerSandbox::new();
    assert_eq!(
        sandbox.unpack_with_limits(&bomb, limits).unwrap_err(),
        "cannot be read: more than 1048576 bytes"
    );
}

#[test]
#[ignore = "needs root"]
fn compression_does_not_change_the_layer() {
    let plain = RawTarBuilder::default().file("f", "text").finish();
    let expected = LayerSandbox::new().unpack(&plain).unwrap();
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&plain).unwrap();
    let mut xz = liblzma::write::XzEncoder::new(Vec::new(), 1);
    xz.write_all(&plain).unwrap();
    let zstd = |bytes: &[u8]| compress_to_vec(bytes, CompressionLevel::Fastest);
    // Two zstd frames with a skippable frame between them.
    let (head, rest) = plain.split_at(700);
    let frames = [zstd(head), b"\x5f\x2a\x4d\x18\x02\0\0\0no".to_vec(), zstd(rest)].concat();
    for packed in [bzip2.finish().unwrap(), xz.finish().unwrap(), frames] {
        assert_eq!(LayerSandbox::new().unpack(&packed).unwrap(), expected);
        LayerSandbox::new().unpack(&packed[..packed.len() / 2]).unwrap_err();
    }
    LayerSandbox::new().unpack(b"\x28\xb5\x2f\xfd\0\0").unwrap_err();
    LayerSandbox::new().unpack(b"\x1f\x8b\x08").unwrap_err();
}

#[test]
#[ignore = "needs root"]
fn sparse_files_stay_sparse() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = File::create(temp_dir.path().join("holes")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"one", 1 << 20).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"two", 5 << 20).unwrap();
    file.set_len(9 << 20).unwrap();
    let expected = fs::read(temp_dir.path().join("holes")).unwrap();
    for form in [
        &["--format=gnu"][..],
        &["--format=posix", "--sparse-version=0.1"],
        &["--format=posix", "--sparse-version=1.0"],
    ] {
        let packed = std::process::Command::new("tar")
            .args(form)
            .args(["--sparse", "-cC"])
            .arg(temp_dir.path())
            .arg("holes")
            .output()
            .unwrap();
        assert!(packed.stdout.len() < 1 << 20, "{form:?} was not packed with holes");
        let layer = LayerSandbox::new();
        layer.unpack(&packed.stdout).unwrap();
        let found = layer.layer().join("holes");
        assert!(fs::read(&found).unwrap() == expected, "{form:?} has the wrong content");
        assert!(found.metadata().unwrap().blocks() < 2048, "{form:?} has no holes");
    }
    let hostile = |map: &str| {
        RawTarBuilder::default()
            .pax_records(b'x', &[("GNU.sparse.map", map.as_bytes()), ("GNU.sparse.size", b"10")])
            .file("f", "12")
    };
    for map in ["0,1", "0,1,0,1", "9,2", "18446744073709551615,2"] {
        assert_unpack_result(hostile(map), Err("invalid sparse file map"));
    }
    assert_unpack_result(hostile("0,1,5,1"), Ok(()));
}

#[test]
fn empty_archive_gives_empty_layer() {
    assert_eq!(LayerSandbox::new().unpack(b"").unwrap().size, 0);
    assert_eq!(
        LayerSandbox::new()
            .unpack(&RawTarBuilder::default().finish())
            .unwrap()
            .size,
        0
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Random corruption must never cause a panic or a write outside the layer.
    #[test]
    fn random_corruption_is_contained(changes in prop::collection::vec((0_usize..4096, any::<u8>()), 1..6), fix_checksum in any::<bool>()) {
        let mut archive = RawTarBuilder::default()
            .directory("d")
            .pax_records(b'x', &[("path", b"d/long"), ("SCHILY.xattr.user.a", b"b")])
            .file("f", "content")
            .symlink("d/s", "../../outside")
            .hard_link("h", "d/long")
            .finish();
        for (at, byte) in changes {
            let at = at % archive.len();
            archive[at] = byte;
            if fix_checksum {
                let block = at / 512 * 512;
                let header = &mut archive[block..block + 512];
                header[148..156].copy_from_slice(b"        ");
                let total: u64 = header.iter().map(|byte| u64::from(*byte)).sum();
                header[148..156].copy_from_slice(format!("{total:06o}\0 ").as_bytes());
            }
        }
        let _ = LayerSandbox::new().unpack(&archive);
    }
}

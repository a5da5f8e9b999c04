//! A small root file system as a tar, made from the host's static busybox.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tar::{Builder, EntryType, Header};

use crate::process::run;

/// Timeout for `busybox --list`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// The busybox applets that the tests use.
const APPLETS: &[&str] = &[
    "cat", "chmod", "dd", "echo", "env", "false", "grep", "head", "hostname", "httpd", "id", "ip", "ls", "mkdir",
    "mknod", "mount", "nc", "ping", "ps", "seq", "sh", "sleep", "sync", "tail", "touch", "true", "umount", "wget",
];

/// Writes `rootfs.tar` into `dir` and returns its path.
///
/// # Panics
/// When busybox is missing or the file cannot be written.
#[must_use]
pub fn write_busybox_rootfs(dir: &Path) -> PathBuf {
    let path = dir.join("rootfs.tar");
    let busybox = std::fs::read("/bin/busybox").expect("the tests need Debian's busybox-static");
    let mut tar = Builder::new(std::fs::File::create(&path).unwrap());
    for name in ["bin/", "etc/", "tmp/", "www/", "root/"] {
        append_entry(
            &mut tar,
            name,
            EntryType::Directory,
            if name == "tmp/" { 0o1777 } else { 0o755 },
            b"",
        );
    }
    append_entry(&mut tar, "bin/busybox", EntryType::Regular, 0o755, &busybox);
    for applet in APPLETS {
        let mut header = tar_header(EntryType::Symlink, 0o777, 0);
        tar.append_link(&mut header, format!("bin/{applet}"), "busybox")
            .unwrap();
    }
    append_entry(
        &mut tar,
        "etc/passwd",
        EntryType::Regular,
        0o644,
        b"root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n",
    );
    append_entry(
        &mut tar,
        "etc/group",
        EntryType::Regular,
        0o644,
        b"root:x:0:\napp:x:1000:\nextra:x:2000:app\n",
    );
    append_entry(
        &mut tar,
        "www/index.html",
        EntryType::Regular,
        0o644,
        b"hello from the container\n",
    );
    tar.finish().unwrap();
    path
}

/// Writes `rootfs.tar` into `dir` and imports it as the image `app` into the engine at `socket`.
///
/// # Panics
/// If the import fails.
pub fn import_app_image(dir: &Path, socket: &Path) {
    let archive = std::fs::read(write_busybox_rootfs(dir)).unwrap();
    let response = crate::request_unix(socket, "POST", "/images/create?fromSrc=-&repo=app", &[], &archive).unwrap();
    assert!(response.text().contains(r#""status":"sha256:"#), "{}", response.text());
}

/// Writes `tools.tar` into `dir`: all busybox applets, and the script `tools` linked under each of `names` in
/// `/usr/local/bin`.
///
/// # Panics
/// When busybox is missing or the file cannot be written.
#[must_use]
pub fn write_stub_tools_rootfs(dir: &Path, tools: &str, names: &[&str]) -> PathBuf {
    const DIRECTORIES: [&str; 18] = [
        "bin/",
        "etc/",
        "home/",
        "opt/",
        "root/",
        "srv/",
        "tmp/",
        "usr/",
        "usr/bin/",
        "usr/local/",
        "usr/local/bin/",
        "usr/share/",
        "usr/src/",
        "var/",
        "var/cache/",
        "var/lib/",
        "var/log/",
        "var/tmp/",
    ];
    const ETC_PASSWD: &[u8] = b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n\
                              www-data:x:33:33:www-data:/var/www:/bin/false\nnode:x:1000:1000::/home/node:/bin/sh\n";
    const ETC_GROUP: &[u8] = b"root:x:0:\nnogroup:x:65534:\nwww-data:x:33:\nstaff:x:50:\nnode:x:1000:\n";
    let path = dir.join("tools.tar");
    let busybox = std::fs::read("/bin/busybox").expect("the tests need Debian's busybox-static");
    let applets = run(Command::new("/bin/busybox").arg("--list"), COMMAND_TIMEOUT);
    let mut tar = Builder::new(std::fs::File::create(&path).unwrap());
    for name in DIRECTORIES {
        let mode = if name.ends_with("tmp/") { 0o1777 } else { 0o755 };
        append_entry(&mut tar, name, EntryType::Directory, mode, b"");
    }
    let mut home = tar_header(EntryType::Directory, 0o755, 0);
    home.set_uid(1000);
    home.set_gid(1000);
    tar.append_data(&mut home, "home/node/", &b""[..]).unwrap();
    append_entry(&mut tar, "bin/busybox", EntryType::Regular, 0o755, &busybox);
    append_entry(&mut tar, "etc/passwd", EntryType::Regular, 0o644, ETC_PASSWD);
    append_entry(&mut tar, "etc/group", EntryType::Regular, 0o644, ETC_GROUP);
    append_entry(
        &mut tar,
        "usr/local/bin/tools",
        EntryType::Regular,
        0o755,
        tools.as_bytes(),
    );
    let applets = applets
        .stdout
        .lines()
        .filter(|name| *name != "busybox" && !names.contains(name));
    let applets = applets.map(|name| (format!("bin/{name}"), "busybox"));
    let tools = names.iter().map(|name| (format!("usr/local/bin/{name}"), "tools"));
    // Link `bash` and `env` at the paths that shebang lines use.
    let tools = tools.chain([
        ("bin/bash".to_owned(), "/usr/local/bin/bash"),
        ("usr/bin/env".to_owned(), "/bin/env"),
    ]);
    for (name, target) in applets.chain(tools) {
        let mut header = tar_header(EntryType::Symlink, 0o777, 0);
        tar.append_link(&mut header, name, target).unwrap();
    }
    tar.finish().unwrap();
    path
}

fn tar_header(kind: EntryType, mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_700_000_000);
    header
}

fn append_entry(tar: &mut Builder<std::fs::File>, name: &str, kind: EntryType, mode: u32, data: &[u8]) {
    let mut header = tar_header(kind, mode, data.len() as u64);
    tar.append_data(&mut header, name, data).unwrap();
}

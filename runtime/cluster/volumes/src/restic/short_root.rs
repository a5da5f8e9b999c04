//! Lets restic restore paths that come close to the kernel's limit.
//!
//! It reads `NAME/_data/FILE` by that relative path, but writes by an absolute one. A volume's name has at least two
//! bytes, so whatever was saved fits below [`TARGET`].

use std::ffi::OsStr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::{env, fs, io};

use rustix::mount::{mount_bind, mount_bind_recursive};

use super::launcher::create_directory;

pub(super) const TARGET: &str = "/_";
/// Where the new root has the old one.
const HOST: &str = ".host";

/// Makes the new directory `root` the root of this process, with all that the host has, and `target` at [`TARGET`].
/// It needs a mount namespace of its own.
pub(super) fn enter(root: &Path, target: &Path) -> io::Result<()> {
    let (here, short) = (env::current_dir()?, &TARGET[1..]);
    for directory in [target, &root.join(short), &root.join(HOST)] {
        create_directory(directory)?;
    }
    mount_bind_recursive("/", root.join(HOST))?;
    mount_bind(target, root.join(short))?;
    for entry in fs::read_dir("/")? {
        let name = entry?.file_name();
        if ![short, HOST].map(OsStr::new).contains(&name.as_os_str()) {
            symlink(Path::new(HOST).join(&name), root.join(name))?;
        }
    }
    std::os::unix::fs::chroot(root)?;
    env::set_current_dir(here)
}

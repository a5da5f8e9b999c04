//! A small per-test disk on a loop device. It can simulate a power failure, which loses unsynced data.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::process::run;
use crate::wait::until;

/// Timeout for external commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Perl script that issues `EXT4_IOC_SHUTDOWN` without a journal flush, so ext4 rejects further I/O and drops
/// its dirty data.
const EXT4_SHUTDOWN_SCRIPT: &str =
    r#"open my $disk, "<", $ARGV[0] or die; my $how = pack("I", 2); ioctl($disk, 0x8004587D, $how) or die"#;

/// The format of a [`Disk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// Has no reflinks.
    Ext4,
    /// Has reflinks, and needs at least 300 MiB.
    Xfs,
    /// Has reflinks, and files without copy-on-write.
    Btrfs,
}

/// A mounted disk. Dropping it unmounts and removes it.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
    /// Number of power cuts so far; the disk gets a new image file after each.
    power_cuts: u32,
}

fn run_ok(program: &str, arguments: &[&str]) {
    let finished = run(Command::new(program).args(arguments), COMMAND_TIMEOUT);
    assert_eq!(finished.code, 0, "{program} {arguments:?}: {}", finished.stderr);
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl Disk {
    /// Creates an ext4 disk of the given size in MiB and mounts it at `mount_point`, creating that directory.
    ///
    /// # Panics
    /// If formatting or mounting fails. Requires root.
    #[must_use]
    pub fn new(image: PathBuf, mount_point: PathBuf, mebibytes: u64) -> Self {
        Self::with_file_system(FileSystem::Ext4, image, mount_point, mebibytes)
    }

    pub(crate) fn with_file_system(kind: FileSystem, image: PathBuf, mount_point: PathBuf, mebibytes: u64) -> Self {
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(mebibytes << 20).unwrap();
        match kind {
            FileSystem::Ext4 => run_ok("mkfs.ext4", &["-q", "-F", "-m", "0", path_str(&image)]),
            FileSystem::Btrfs => run_ok("mkfs.btrfs", &["-q", path_str(&image)]),
            FileSystem::Xfs => run_ok("mkfs.xfs", &["-q", "-m", "reflink=1", path_str(&image)]),
        }
        std::fs::create_dir_all(&mount_point).unwrap();
        let disk = Self {
            image,
            mount_point,
            power_cuts: 0,
        };
        disk.mount();
        if kind == FileSystem::Ext4 {
            std::fs::remove_dir(disk.mount_point.join("lost+found")).unwrap();
        }
        // Sync so that the empty file system itself survives the first power cut.
        run_ok("sync", &["-f", path_str(&disk.mount_point)]);
        disk
    }

    fn image_after_power_cut(&self) -> PathBuf {
        self.image.with_extension(self.power_cuts.to_string())
    }

    /// The image file that currently backs the disk.
    fn current_image(&self) -> PathBuf {
        if self.power_cuts == 0 {
            self.image.clone()
        } else {
            self.image_after_power_cut()
        }
    }

    fn mount(&self) {
        run_ok(
            "mount",
            &[
                "-o",
                "loop",
                path_str(&self.current_image()),
                path_str(&self.mount_point),
            ],
        );
    }

    /// Freezes the file system: all writes block until [`Self::unfreeze`].
    ///
    /// # Panics
    /// When the file system cannot be frozen.
    pub fn freeze(&self) {
        run_ok("fsfreeze", &["-f", path_str(&self.mount_point)]);
    }

    /// Unfreezes the file system so that writes resume.
    ///
    /// # Panics
    /// If the file system was not frozen.
    pub fn unfreeze(&self) {
        run_ok("fsfreeze", &["-u", path_str(&self.mount_point)]);
    }

    /// Fills all free space with one file and returns its path.
    ///
    /// # Panics
    /// If the file cannot be created.
    #[must_use]
    pub fn fill(&self) -> PathBuf {
        let path = self.mount_point.join("fill");
        // Use `fallocate` in large chunks for speed, then write until the last byte is used.
        for chunk_size in ["256M", "16M", "1M", "64K"] {
            let mut size = std::fs::metadata(&path).map_or(0, |file| file.len());
            loop {
                let mut command = Command::new("fallocate");
                command.args(["-o", &size.to_string(), "-l", chunk_size]).arg(&path);
                if run(&mut command, COMMAND_TIMEOUT).code != 0 {
                    break;
                }
                size = std::fs::metadata(&path).unwrap().len();
            }
        }
        let mut file = File::options().append(true).create(true).open(&path).unwrap();
        while file.write_all(&[0; 512]).is_ok() {}
        // Sync the filler file, so that any writes still in the page cache reach the full disk or fail now.
        drop(file.sync_all());
        path
    }

    /// Simulates a power failure: unflushed data is lost and further writes fail. Kill all processes that use
    /// the disk before [`Self::restore_power`].
    ///
    /// # Panics
    /// If the shutdown ioctl fails.
    pub fn cut_power(&self) {
        run_ok("perl", &["-e", EXT4_SHUTDOWN_SCRIPT, path_str(&self.mount_point)]);
    }

    /// Remounts the disk after [`Self::cut_power`].
    ///
    /// # Panics
    /// When the disk is still in use.
    pub fn restore_power(&self) {
        until("the disk to unmount", COMMAND_TIMEOUT, || {
            let unmounted = run(Command::new("umount").arg(&self.mount_point), COMMAND_TIMEOUT);
            (unmounted.code == 0).then_some(())
        });
        // Wait for the loop device to be released. Mount namespaces that are being torn down may still hold
        // the old mount, and mounting now would reuse that dead file system instance.
        until("the loop device to be released", COMMAND_TIMEOUT, || {
            let devices = run(
                Command::new("losetup").arg("-j").arg(self.current_image()),
                COMMAND_TIMEOUT,
            );
            devices.ok().is_empty().then_some(())
        });
        self.mount();
    }

    /// Copies the disk image, which holds at least all synced data, for [`Self::power_on`]. Processes that
    /// use the disk must be stopped now and killed before `power_on`.
    ///
    /// # Panics
    /// When the disk cannot be copied.
    pub fn power_off(&mut self) {
        let from = self.current_image();
        self.power_cuts += 1;
        // Copying the image file simulates the power loss: the copy lacks data that is only in the mounted
        // file system's cache.
        run_ok(
            "cp",
            &[
                "--sparse=always",
                path_str(&from),
                path_str(&self.image_after_power_cut()),
            ],
        );
    }

    /// Mounts the copy made by `power_off`, which replays the ext4 journal.
    ///
    /// # Panics
    /// When the disk is still in use.
    pub fn power_on(&mut self) {
        run_ok("umount", &[path_str(&self.mount_point)]);
        let before = self.power_cuts - 1;
        let old = if before == 0 {
            self.image.clone()
        } else {
            self.image.with_extension(before.to_string())
        };
        std::fs::remove_file(old).unwrap();
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A failed test may have left the file system frozen.
        run(
            Command::new("fsfreeze").args(["-u", path_str(&self.mount_point)]),
            COMMAND_TIMEOUT,
        );
        // Unmount lazily: a process left by a failed test may still use the disk.
        run(
            Command::new("umount").args(["-l", path_str(&self.mount_point)]),
            COMMAND_TIMEOUT,
        );
    }
}

//! A small disk of a test's own: ext4 on a file. Its power can be cut: what was not synced is gone.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::process::run;
use crate::wait::until;

/// Longest a command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Has ext4 take nothing more and write nothing of what it holds back: `EXT4_IOC_SHUTDOWN` without a flush of its journal.
const SHUTDOWN_SCRIPT: &str =
    r#"open my $disk, "<", $ARGV[0] or die; my $how = pack("I", 2); ioctl($disk, 0x8004587D, $how) or die"#;

/// A mounted disk. Dropping it unmounts and removes it.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
    /// Power cuts so far: each life of the disk has a file of its own.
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
    /// Makes a disk of so many MiB and mounts it at `place`, which is made.
    ///
    /// # Panics
    /// When that fails; it takes root.
    #[must_use]
    pub fn new(image: PathBuf, mount_point: PathBuf, mebibytes: u64) -> Self {
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(mebibytes << 20).unwrap();
        run_ok("mkfs.ext4", &["-q", "-F", "-m", "0", path_str(&image)]);
        std::fs::create_dir_all(&mount_point).unwrap();
        let disk = Self {
            image,
            mount_point,
            power_cuts: 0,
        };
        disk.mount();
        std::fs::remove_dir(disk.mount_point.join("lost+found")).unwrap();
        // The empty disk itself must not be lost by the first cut.
        run_ok("sync", &["-f", path_str(&disk.mount_point)]);
        disk
    }

    fn numbered_image(&self) -> PathBuf {
        self.image.with_extension(self.power_cuts.to_string())
    }

    /// The file that the disk is in now.
    fn current_image(&self) -> PathBuf {
        if self.power_cuts == 0 {
            self.image.clone()
        } else {
            self.numbered_image()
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

    /// Every write waits from now on, until [`Self::unfreeze`].
    ///
    /// # Panics
    /// When the file system cannot be frozen.
    pub fn freeze(&self) {
        run_ok("fsfreeze", &["-f", path_str(&self.mount_point)]);
    }

    /// The disk writes again.
    ///
    /// # Panics
    /// When it did not stand still.
    pub fn unfreeze(&self) {
        run_ok("fsfreeze", &["-u", path_str(&self.mount_point)]);
    }

    /// Takes all the room that there is. Gives the file that has it.
    ///
    /// # Panics
    /// When the file cannot be made.
    #[must_use]
    pub fn fill(&self) -> PathBuf {
        let path = self.mount_point.join("fill");
        // In quick large pieces first, then to the last byte.
        for chunk_size in ["256M", "16M", "1M", "64K"] {
            let mut size = std::fs::metadata(&path).map_or(0, |file| file.len());
            loop {
                let mut command = Command::new("fallocate");
                command
                    .args(["-o", &size.to_string(), "-l", chunk_size])
                    .arg(&path);
                if run(&mut command, COMMAND_TIMEOUT).code != 0 {
                    break;
                }
                size = std::fs::metadata(&path).unwrap().len();
            }
        }
        let mut file = File::options().append(true).create(true).open(&path).unwrap();
        while file.write_all(&[0; 512]).is_ok() {}
        // What is written late must have failed by now as well.
        drop(file.sync_all());
        path
    }

    /// The power goes in this moment: what was not flushed is lost, and nothing more is written. Whoever uses the disk has to
    /// be killed before [`Self::restore_power`].
    ///
    /// # Panics
    /// When the file system does not do it.
    pub fn cut_power(&self) {
        run_ok("perl", &["-e", SHUTDOWN_SCRIPT, path_str(&self.mount_point)]);
    }

    /// The power is back after [`Self::cut_power`].
    ///
    /// # Panics
    /// When the disk is still in use.
    pub fn restore_power(&self) {
        until("the disk to be nobody's", COMMAND_TIMEOUT, || {
            let unmounted = run(Command::new("umount").arg(&self.mount_point), COMMAND_TIMEOUT);
            (unmounted.code == 0).then_some(())
        });
        // Namespaces that are going away may have it a little longer; mounted again now it would be the same dead one.
        until("the last mount of the disk to go", COMMAND_TIMEOUT, || {
            let devices = run(
                Command::new("losetup").arg("-j").arg(self.current_image()),
                COMMAND_TIMEOUT,
            );
            devices.ok().is_empty().then_some(())
        });
        self.mount();
    }

    /// Keeps what the disk holds at this moment, which is all that was synced and maybe more, for [`Self::power_on`].
    /// Whoever uses the disk must be stopped, and be killed before the power comes back.
    ///
    /// # Panics
    /// When the disk cannot be copied.
    pub fn power_off(&mut self) {
        let from = self.current_image();
        self.power_cuts += 1;
        // What the file system holds back in memory is not in the file.
        run_ok(
            "cp",
            &[
                "--sparse=always",
                path_str(&from),
                path_str(&self.numbered_image()),
            ],
        );
    }

    /// Mounts what was kept; the file system's own journal is replayed.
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
        // A test that failed may have left it standing still.
        run(
            Command::new("fsfreeze").args(["-u", path_str(&self.mount_point)]),
            COMMAND_TIMEOUT,
        );
        // A process that a failed test left may still hold it; it goes when that has ended.
        run(
            Command::new("umount").args(["-l", path_str(&self.mount_point)]),
            COMMAND_TIMEOUT,
        );
    }
}

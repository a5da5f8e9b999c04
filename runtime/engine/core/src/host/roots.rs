//! Keeps a container's rootfs mount open briefly after it exits. The last close of an overlay mount syncs the
//! whole disk; doing that in the engine's background keeps it from delaying exits and starts.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_exec::RootfsMount;
use berth_futures::boxed;
use tokio::runtime::Handle as Runtime;

/// Delay before closing exited containers' rootfs mounts. Each close syncs the disk, so in a batch only the
/// first is slow.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct RootfsMounts(Arc<SharedMounts>);

#[derive(Debug, Default)]
struct SharedMounts {
    open_roots: Mutex<OpenRoots>,
    closed: Condvar,
}

/// Open rootfs mounts, keyed by container ID.
#[derive(Debug, Default)]
struct OpenRoots {
    running: HashMap<String, RootfsMount>,
    exited: HashMap<String, RootfsMount>,
    /// A delayed close of the exited containers' mounts is pending.
    is_close_scheduled: bool,
    /// The container whose rootfs is currently being closed.
    closing: Option<String>,
}

impl RootfsMounts {
    /// Keeps a running container's rootfs open.
    pub(crate) fn keep_open(&self, id: &str, root: RootfsMount) {
        self.0.open_roots().running.insert(id.to_owned(), root);
    }

    /// Schedules closing the engine's handle to an exited container's rootfs mount.
    pub(crate) fn schedule_close(&self, id: &str, runtime: &Runtime) {
        let mut open_roots = self.0.open_roots();
        let Some(root) = open_roots.running.remove(id) else {
            return;
        };
        open_roots.exited.insert(id.to_owned(), root);
        if open_roots.is_close_scheduled {
            return;
        }
        open_roots.is_close_scheduled = true;
        let shared = Arc::clone(&self.0);
        runtime.spawn(boxed(async move {
            tokio::time::sleep(CLOSE_DELAY).await;
            berth_futures::spawn_blocking(move || shared.close_exited());
        }));
    }

    /// Closes a container's rootfs now. Required before remounting, since the same layers must not be mounted
    /// twice. May block.
    pub(crate) fn close(&self, id: &str) {
        let is_closing = |open_roots: &mut OpenRoots| open_roots.closing.as_deref() == Some(id);
        let waited = self.0.closed.wait_while(self.0.open_roots(), is_closing);
        let mut open_roots = waited.unwrap_or_else(PoisonError::into_inner);
        let roots = (open_roots.running.remove(id), open_roots.exited.remove(id));
        drop(open_roots);
        drop(roots);
    }
}

impl SharedMounts {
    fn open_roots(&self) -> MutexGuard<'_, OpenRoots> {
        // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
        self.open_roots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the rootfs mounts of the containers that have exited so far. Later exits wait for the next
    /// batch, to avoid syncing the disk continuously.
    fn close_exited(&self) {
        let mut open_roots = self.open_roots();
        open_roots.is_close_scheduled = false;
        let exited: Vec<String> = open_roots.exited.keys().cloned().collect();
        drop(open_roots);
        for id in exited {
            let mut open_roots = self.open_roots();
            let Some(root) = open_roots.exited.remove(&id) else {
                continue;
            };
            open_roots.closing = Some(id);
            drop(open_roots);
            drop(root);
            self.open_roots().closing = None;
            self.closed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;
    use std::fs;
    use std::path::PathBuf;
    use std::time::Instant;

    use berth_exec::RootLayers;
    use rustix::io::Errno;
    use rustix::mount::{MountFlags, UnmountFlags};

    use super::*;

    /// Temporary overlayfs layers for tests. With `index=on`, the kernel refuses to mount them twice at once.
    struct Layers(tempfile::TempDir);

    impl Layers {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            // Use tmpfs, since not every file system can back an overlay.
            rustix::mount::mount("tmpfs", directory.path(), "tmpfs", MountFlags::empty(), None)
                .expect("this test makes mounts: run it as root");
            let layers = Self(directory);
            for name in ["lower", "upper", "work", "top"] {
                fs::create_dir(layers.subdir_path(name)).unwrap();
            }
            layers
        }

        fn subdir_path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn root(&self) -> RootfsMount {
            let layers = RootLayers {
                lower: vec![self.subdir_path("lower")],
                upper: self.subdir_path("upper"),
                work: self.subdir_path("work"),
                volatile: false,
                label: None,
            };
            RootfsMount::mount(&layers).unwrap()
        }

        /// Whether no overlay mount uses these layers, tested by trying to mount them.
        fn are_unmounted(&self) -> bool {
            let at = |name| self.subdir_path(name).display().to_string();
            let options = format!(
                "lowerdir={},upperdir={},workdir={},index=on",
                at("lower"),
                at("upper"),
                at("work")
            );
            let options = CString::new(options).unwrap();
            let top = self.subdir_path("top");
            match rustix::mount::mount(
                "overlay",
                &top,
                "overlay",
                MountFlags::empty(),
                Some(options.as_c_str()),
            ) {
                Ok(()) => rustix::mount::unmount(&top, UnmountFlags::empty()).is_ok(),
                Err(error) => {
                    assert_eq!(error, Errno::BUSY);
                    false
                }
            }
        }
    }

    impl Drop for Layers {
        fn drop(&mut self) {
            rustix::mount::unmount(self.0.path(), UnmountFlags::DETACH).unwrap();
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn rootfs_is_closed_shortly_after_exit() {
        let (layers, roots) = (Layers::new(), RootfsMounts::default());
        roots.keep_open("a", layers.root());
        roots.schedule_close("b", &Runtime::current());
        tokio::time::sleep(CLOSE_DELAY * 2).await;
        assert!(!layers.are_unmounted(), "a running container's rootfs was closed");
        roots.schedule_close("a", &Runtime::current());
        assert!(!layers.are_unmounted(), "the rootfs was closed synchronously");
        let exited = Instant::now();
        while !layers.are_unmounted() {
            assert!(exited.elapsed() < CLOSE_DELAY * 20, "the rootfs was never closed");
            tokio::time::sleep(CLOSE_DELAY / 20).await;
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn close_releases_rootfs_immediately() {
        let (layers, roots) = (Layers::new(), RootfsMounts::default());
        for has_exited in [false, true] {
            roots.keep_open("a", layers.root());
            if has_exited {
                roots.schedule_close("a", &Runtime::current());
            }
            roots.close("a");
        }
        assert!(layers.are_unmounted());
    }
}

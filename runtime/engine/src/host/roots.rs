//! Root file systems that outlive their containers by a moment. The kernel writes the whole disk out when the last one closes
//! such a mount: with the engine as that last one, neither the end of a container nor the start of the next waits for it.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_exec::Root;
use tokio::runtime::Handle as Runtime;

/// How long ended ones are gathered: what the first has written out the others need not write again.
const GATHERED: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Roots(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    known: Mutex<OpenRoots>,
    closed: Condvar,
}

/// By the ids of their containers.
#[derive(Debug, Default)]
struct OpenRoots {
    running: HashMap<String, Root>,
    ended: HashMap<String, Root>,
    /// The ended ones are closed when their time is over.
    is_gathering: bool,
    /// Whose root is being closed just now.
    closing: Option<String>,
}

impl Roots {
    /// Holds the root of a container that runs.
    pub(crate) fn hold(&self, id: &str, root: Root) {
        self.0.known().running.insert(id.to_owned(), root);
    }

    /// The container has ended: its root is closed soon.
    pub(crate) fn end(&self, id: &str, runtime: &Runtime) {
        let mut known = self.0.known();
        let Some(root) = known.running.remove(id) else {
            return;
        };
        known.ended.insert(id.to_owned(), root);
        if known.is_gathering {
            return;
        }
        known.is_gathering = true;
        let shared = Arc::clone(&self.0);
        runtime.spawn(async move {
            tokio::time::sleep(GATHERED).await;
            tokio::task::spawn_blocking(move || shared.close_ended());
        });
    }

    /// Closes the root of a container, if it is still held: the same layers are about to be mounted again, which may not be
    /// mounted twice. May block.
    pub(crate) fn close(&self, id: &str) {
        let is_closing = |known: &mut OpenRoots| known.closing.as_deref() == Some(id);
        let waited = self.0.closed.wait_while(self.0.known(), is_closing);
        let mut known = waited.unwrap_or_else(PoisonError::into_inner);
        let roots = (known.running.remove(id), known.ended.remove(id));
        drop(known);
        drop(roots);
    }
}

impl Shared {
    fn known(&self) -> MutexGuard<'_, OpenRoots> {
        // Only whole entries come and go.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes those that have ended by now. Who ends meanwhile waits for the next time: one after the other would keep the disk
    /// busy without end.
    fn close_ended(&self) {
        let mut known = self.known();
        known.is_gathering = false;
        let ended: Vec<String> = known.ended.keys().cloned().collect();
        drop(known);
        for id in ended {
            let mut known = self.known();
            let Some(root) = known.ended.remove(&id) else {
                continue;
            };
            known.closing = Some(id);
            drop(known);
            drop(root);
            self.known().closing = None;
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

    /// Layers that the kernel mounts once at a time when it is asked to see to that.
    struct Layers(tempfile::TempDir);

    impl Layers {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            // Not every file system can be a layer.
            rustix::mount::mount("tmpfs", folder.path(), "tmpfs", MountFlags::empty(), None)
                .expect("this test makes mounts: run it as root");
            let layers = Self(folder);
            for name in ["lower", "upper", "work", "top"] {
                fs::create_dir(layers.at(name)).unwrap();
            }
            layers
        }

        fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn root(&self) -> Root {
            let layers = RootLayers {
                lower: vec![self.at("lower")],
                upper: self.at("upper"),
                work: self.at("work"),
                volatile: false,
                label: None,
            };
            Root::mount(&layers).unwrap()
        }

        /// Whether nobody has them.
        fn are_free(&self) -> bool {
            let at = |name| self.at(name).display().to_string();
            let options = format!(
                "lowerdir={},upperdir={},workdir={},index=on",
                at("lower"),
                at("upper"),
                at("work")
            );
            let options = CString::new(options).unwrap();
            let top = self.at("top");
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
    async fn a_root_is_held_until_its_container_has_ended_and_a_little_longer() {
        let (layers, roots) = (Layers::new(), Roots::default());
        roots.hold("a", layers.root());
        roots.end("b", &Runtime::current());
        tokio::time::sleep(GATHERED * 2).await;
        assert!(!layers.are_free(), "nobody held the root of a running container");
        roots.end("a", &Runtime::current());
        assert!(!layers.are_free(), "the end waited for the disk");
        let ended = Instant::now();
        while !layers.are_free() {
            assert!(ended.elapsed() < GATHERED * 20, "the root is held for ever");
            tokio::time::sleep(GATHERED / 20).await;
        }
    }

    #[tokio::test]
    async fn a_root_that_is_mounted_again_is_closed_first() {
        let (layers, roots) = (Layers::new(), Roots::default());
        for end in [false, true] {
            roots.hold("a", layers.root());
            if end {
                roots.end("a", &Runtime::current());
            }
            roots.close("a");
        }
        assert!(layers.are_free());
    }
}

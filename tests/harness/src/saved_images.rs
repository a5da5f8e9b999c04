//! Images in an archive of `docker save`: what a container of each would see, as text.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;
use tar::{Archive, EntryType};

use crate::process::run;

/// Longest time for unpacking all images of a test.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(120);

/// The longest content that is shown; of a longer one there is a sum.
const MAX_VERBATIM_BYTES: usize = 400;

/// What stands for a file that a layer takes away, and for all that is below it in a directory.
const WHITEOUT_PREFIX: &str = ".wh.";
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";

/// How a compressed layer begins.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// By its path, what is there.
type FileTree = BTreeMap<String, String>;

/// One image.
#[derive(Debug)]
pub struct SavedImage {
    /// Its configuration document.
    pub config: Value,
    /// The digests of its layers' archives.
    pub layers: Vec<String>,
    /// By its path, each file with its kind, permissions, owner and content.
    pub tree: FileTree,
}

/// All images of an archive, by name.
#[derive(Debug)]
pub struct SavedImages(BTreeMap<String, SavedImage>);

impl SavedImages {
    /// Reads an archive; `place` is a folder that is not there yet.
    ///
    /// # Panics
    /// When it is none that docker could load.
    #[must_use]
    pub fn read(archive: &Path, dir: &Path) -> Self {
        std::fs::create_dir(dir).unwrap();
        let mut unpack = Command::new("tar");
        let unpacked = run(unpack.arg("-xf").arg(archive).arg("-C").arg(dir), UNPACK_TIMEOUT);
        assert_eq!(unpacked.code, 0, "{}", unpacked.stderr);
        let read_json = |name: &str| -> Value {
            let bytes = std::fs::read(dir.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
            serde_json::from_slice(&bytes).unwrap()
        };
        let mut layer_cache: BTreeMap<PathBuf, Rc<FileTree>> = BTreeMap::new();
        let mut images = BTreeMap::new();
        for image in read_json("manifest.json").as_array().unwrap() {
            let mut tree = FileTree::new();
            for layer in image["Layers"].as_array().unwrap() {
                // One that several images have may be a link to the first.
                let path = dir.join(layer.as_str().unwrap()).canonicalize().unwrap();
                let layer = layer_cache
                    .entry(path)
                    .or_insert_with_key(|path| Rc::new(read_layer(path)));
                apply_layer(&mut tree, layer);
            }
            let config = read_json(image["Config"].as_str().unwrap());
            let layers = config["rootfs"]["diff_ids"].as_array().into_iter().flatten();
            let layers: Vec<String> = layers.filter_map(|id| Some(id.as_str()?.to_owned())).collect();
            for name in image["RepoTags"].as_array().into_iter().flatten() {
                let image = SavedImage {
                    config: config.clone(),
                    layers: layers.clone(),
                    tree: tree.clone(),
                };
                images.insert(name.as_str().unwrap().to_owned(), image);
            }
        }
        Self(images)
    }

    /// The image with a name, which has a tag; some programs write the registry in front of it.
    ///
    /// # Panics
    /// When there is none.
    #[must_use]
    pub fn get(&self, name: &str) -> &SavedImage {
        let matches_name = |candidate: &str| {
            candidate
                .strip_suffix(name)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
        };
        let found = self.0.iter().find(|(candidate, _)| matches_name(candidate));
        let found = found.map(|(_, image)| image);
        found.unwrap_or_else(|| panic!("{name} is not among {:?}", self.0.keys()))
    }
}

fn apply_layer(tree: &mut FileTree, layer: &FileTree) {
    // What a layer takes away was there before it.
    for path in layer.keys() {
        let (directory, name) = path.rsplit_once('/').unwrap_or_default();
        let removed = match name {
            OPAQUE_WHITEOUT => format!("{directory}/"),
            name => match name.strip_prefix(WHITEOUT_PREFIX) {
                Some(name) => format!("{directory}/{name}"),
                None => continue,
            },
        };
        tree.retain(|path, _| {
            let below = path.strip_prefix(&removed);
            !below.is_some_and(|below| below.is_empty() || below.starts_with('/') || name == OPAQUE_WHITEOUT)
        });
    }
    for (path, description) in layer {
        let name = path.rsplit('/').next().unwrap_or_default();
        if name.starts_with(WHITEOUT_PREFIX) {
            continue;
        }
        if !description.starts_with("directory") {
            let below = format!("{path}/");
            tree.retain(|other, _| !other.starts_with(&below));
        }
        tree.insert(path.clone(), description.clone());
    }
}

/// The same archive without its compression.
fn decompressed(path: &Path) -> PathBuf {
    let mut magic = [0; 2];
    File::open(path).unwrap().read_exact(&mut magic).unwrap();
    if magic != GZIP_MAGIC {
        return path.to_owned();
    }
    let plain = path.with_extension("plain");
    let unpacked = Command::new("gzip")
        .arg("-dc")
        .arg(path)
        .stdout(File::create(&plain).unwrap())
        .status();
    assert!(
        unpacked.unwrap().success(),
        "{path:?} is not compressed as it says"
    );
    plain
}

fn read_layer(path: &Path) -> FileTree {
    let mut tree = FileTree::new();
    let mut archive = Archive::new(File::open(decompressed(path)).unwrap());
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().to_string_lossy().into_owned();
        let path = path.trim_start_matches("./").trim_matches('/');
        if path.is_empty() || path == "." {
            continue;
        }
        let header = entry.header().clone();
        let link = entry
            .link_name()
            .unwrap()
            .map(|link| link.to_string_lossy().into_owned());
        let mode_and_owner = format!(
            "{:04o} {}:{}",
            header.mode().unwrap() & 0o7777,
            header.uid().unwrap(),
            header.gid().unwrap()
        );
        let kind = header.entry_type();
        let description = match (kind, link) {
            (EntryType::Symlink, Some(link)) => format!("-> {link}"),
            // It is the same file: what it was is what this is.
            (EntryType::Link, Some(link)) => {
                let link = format!("/{}", link.trim_start_matches("./").trim_matches('/'));
                tree.get(&link)
                    .cloned()
                    .unwrap_or_else(|| format!("link to {link}"))
            }
            (EntryType::Directory, _) => format!("directory {mode_and_owner}"),
            (EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse, _) => {
                let mut content = Vec::new();
                entry.read_to_end(&mut content).unwrap();
                format!("file {mode_and_owner} {}", describe_content(&content))
            }
            (kind, _) => format!("{kind:?} {mode_and_owner}"),
        };
        tree.insert(format!("/{path}"), description);
    }
    tree
}

/// A short text as it is, and anything else by its length and a sum (FNV-1a).
fn describe_content(content: &[u8]) -> String {
    match std::str::from_utf8(content) {
        Ok(text) if text.len() <= MAX_VERBATIM_BYTES => format!("{text:?}"),
        Ok(_) | Err(_) => {
            let hash = content.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            });
            format!("{} bytes {hash:016x}", content.len())
        }
    }
}

//! Parses a `docker save` archive into a text description of each image's root file system.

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

/// Timeout for unpacking all images of a test.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(120);

/// File contents up to this size are shown verbatim; larger ones as a checksum.
const MAX_VERBATIM_BYTES: usize = 400;

/// Whiteout markers in a layer: the prefix for a deleted file, and the name that makes a directory opaque.
const WHITEOUT_PREFIX: &str = ".wh.";
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";

/// Magic bytes of a gzip-compressed layer.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Maps each path to a description of the file.
type FileTree = BTreeMap<String, String>;

/// An image from a `docker save` archive.
#[derive(Debug)]
pub struct SavedImage {
    /// The image config JSON.
    pub config: Value,
    /// The diff IDs of the image's layers.
    pub layers: Vec<String>,
    /// The type, mode, owner and content of each file, keyed by path.
    pub tree: FileTree,
}

/// All images of an archive, by name.
#[derive(Debug)]
pub struct SavedImages(BTreeMap<String, SavedImage>);

impl SavedImages {
    /// Unpacks an archive into `dir`, which must not exist yet, and parses it.
    ///
    /// # Panics
    /// If the archive is not valid for `docker load`.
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
                // A layer shared by several images may be a symlink to its first copy.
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

    /// Looks up an image by `name:tag`, ignoring the registry prefix that some tools add.
    ///
    /// # Panics
    /// If the archive has no such image.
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
    // Apply whiteouts first: they only affect lower layers.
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

/// Returns the path of an uncompressed version of the archive, decompressing it if needed.
fn decompress_if_gzipped(path: &Path) -> PathBuf {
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
    assert!(unpacked.unwrap().success(), "{path:?} is not valid gzip");
    plain
}

fn read_layer(path: &Path) -> FileTree {
    let mut tree = FileTree::new();
    let mut archive = Archive::new(File::open(decompress_if_gzipped(path)).unwrap());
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
            // Describe a hard link exactly like the file that it links to.
            (EntryType::Link, Some(link)) => {
                let link = format!("/{}", link.trim_start_matches("./").trim_matches('/'));
                tree.get(&link).cloned().unwrap_or_else(|| format!("link to {link}"))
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

/// Formats short text verbatim, and other content as its length and FNV-1a hash.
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

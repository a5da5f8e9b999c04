//! Path lookup in the merged view of overlay layers.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use berth_archive::is_opaque_at;

/// The result of looking up a path in one layer.
enum LayerLookup {
    Present(Metadata),
    /// This layer hides the path in all lower layers.
    Hidden,
    Absent,
}

/// Looks up a path in `layers` (topmost first) without following symlinks.
pub(crate) fn lookup_in_layers(layers: &[PathBuf], path: &Path) -> Option<Metadata> {
    for layer in layers {
        match lookup_in_layer(layer, path) {
            LayerLookup::Present(metadata) => return Some(metadata),
            LayerLookup::Hidden => return None,
            LayerLookup::Absent => {}
        }
    }
    None
}

fn lookup_in_layer(layer: &Path, path: &Path) -> LayerLookup {
    let mut current = layer.to_owned();
    let mut is_opaque = false;
    let mut parts = path.components().peekable();
    while let Some(part) = parts.next() {
        current.push(part);
        let Ok(metadata) = fs::symlink_metadata(&current) else {
            return if is_opaque {
                LayerLookup::Hidden
            } else {
                LayerLookup::Absent
            };
        };
        if is_whiteout(&metadata) {
            return LayerLookup::Hidden;
        }
        if parts.peek().is_none() {
            return LayerLookup::Present(metadata);
        }
        if !metadata.is_dir() {
            // If a parent in the path is not a directory in this layer (a symlink counts as not), it hides
            // the path in all lower layers.
            return LayerLookup::Hidden;
        }
        is_opaque |= is_opaque_at(&current);
    }
    LayerLookup::Absent
}

fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

//! The image of a copied bind: one layer with a file or directory, and an ID that every checkout computes alike.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use berth_wire::labels::COMPOSE_COPY_LABEL;

use crate::digest;
use crate::gzip::GzipWriter;
use crate::local_system::LocalSystem;
use crate::pack::portable::{CopyError, EntryCount, MountPoint, PortableTree};
use crate::pack::{end_archive, file_header, pack_text_file};

/// An image that is not stored anywhere yet. It keeps a listing, and reads the files again for its archive.
#[derive(Debug)]
pub struct CopyImage {
    tree: PortableTree,
    salt: String,
    diff_id: String,
    layer_bytes: u64,
}

impl CopyImage {
    /// Reads `source`, to which `mount_points` are relative. `owner` gets the [private](Self::private) entries.
    ///
    /// # Errors
    /// If `source` is outside `project`, exceeds a limit, cannot be read or changes meanwhile.
    pub fn read(
        project: &Path,
        source: &Path,
        mount_points: &BTreeMap<PathBuf, MountPoint>,
        owner: (u32, u32),
    ) -> Result<Self, CopyError> {
        let tree = PortableTree::list(project, source, mount_points, owner, LocalSystem::CURRENT)?;
        Self::of(tree, String::new())
    }

    /// The same content under digests that reveal nothing of it, if `salt` is random.
    ///
    /// # Errors
    /// If the files cannot be read again.
    pub fn salted(self, salt: String) -> Result<Self, CopyError> {
        Self::of(self.tree, salt)
    }

    fn of(tree: PortableTree, salt: String) -> Result<Self, CopyError> {
        let mut layer = digest::Writer::new(io::sink());
        write_layer(&tree, &salt, &mut layer)?;
        let (diff_id, layer_bytes, _) = layer.finish();
        Ok(Self {
            tree,
            salt,
            diff_id,
            layer_bytes,
        })
    }

    /// The ID that an engine gives the image.
    #[must_use]
    pub fn id(&self) -> String {
        digest::sha256(self.config().as_bytes())
    }

    /// The source, relative to the project.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.tree.path
    }

    /// The entries that their owner may read or execute, but not everybody.
    #[must_use]
    pub fn private(&self) -> &EntryCount {
        &self.tree.private
    }

    /// The sockets, FIFOs and devices, which the image lacks.
    #[must_use]
    pub fn omitted(&self) -> &EntryCount {
        &self.tree.omitted
    }

    /// Literal text, since any other byte would replace the tasks of every service with a copy.
    fn config(&self) -> String {
        let platform = r#""architecture":"","os":"linux","created":"1970-01-01T00:00:00Z""#;
        let rootfs = format!(r#"{{"type":"layers","diff_ids":["{}"]}}"#, self.diff_id);
        format!(r#"{{{platform},"config":{{"Labels":{{"{COMPOSE_COPY_LABEL}":"true"}}}},"rootfs":{rootfs}}}"#)
    }

    /// Writes a compressed archive for `docker load`.
    ///
    /// # Errors
    /// If the files have changed, or on an I/O error. The output then contains no image.
    pub fn write_archive(&self, writer: impl Write) -> Result<(), CopyError> {
        let mut archive = GzipWriter::new(writer)?;
        archive.write_all(&file_header("layer.tar", self.layer_bytes))?;
        let mut layer = digest::Writer::new(&mut archive);
        write_layer(&self.tree, &self.salt, &mut layer)?;
        if layer.finish().0 != self.diff_id {
            return Err(CopyError::Changed(self.tree.path.clone()));
        }
        pack_text_file("config.json", &self.config(), &mut archive)?;
        let manifest = r#"[{"Config":"config.json","Layers":["layer.tar"]}]"#;
        pack_text_file("manifest.json", manifest, &mut archive)?;
        end_archive(&mut archive)?;
        Ok(archive.finish()?.flush()?)
    }
}

fn write_layer(tree: &PortableTree, salt: &str, layer: &mut dyn Write) -> Result<(), CopyError> {
    if !salt.is_empty() {
        pack_text_file("salt", salt, layer)?;
    }
    tree.write(layer)
}

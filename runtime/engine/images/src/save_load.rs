//! Image save and load. Saved archives are valid both as an OCI layout and in `docker save` format; either
//! format can be loaded.

mod legacy_layout;
mod projects;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use berth_archive::{end_archive, file_header, padding};
use berth_wire::grants::Projects;
use berth_wire::oci::{Descriptor, Index, MAX_DOCUMENT, Manifest, OCI_INDEX};
use berth_wire::reference::Reference;
use serde::{Deserialize, Serialize};

pub use self::projects::check_layer;
use crate::archive::{Archive, TarEntryKind};
use crate::compression::{decompress, with_read_ahead};
use crate::disk_space::check_free_space;
use crate::error::{ArchiveError, ImageError};
use crate::incoming::IncomingLayer;
use crate::outgoing::OutgoingImage;
use crate::platform::manifest_for_host;
use crate::store::{Image, ImageStore, digest_hex, host_architecture};

/// Maximum number of entries in an image archive.
const MAX_ARCHIVE_ENTRIES: usize = 100_000;

/// Annotation keys in an OCI `index.json`. `NAME_ANNOTATION` holds the full image name (containerd and
/// Docker); the standard `TAG_ANNOTATION` holds at least the tag.
const NAME_ANNOTATION: &str = "io.containerd.image.name";
const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// An image in `manifest.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DockerManifestEntry {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Images that are ready to be saved.
#[derive(Debug)]
pub struct PreparedSave(Vec<(OutgoingImage, BTreeSet<Reference>)>);

/// An image loaded from an archive.
#[derive(Debug)]
pub struct LoadedImage {
    /// The image as added to the store.
    pub image: Image,
    /// The image's names in the archive.
    pub names: Vec<Reference>,
}

/// A per-layer progress event of an image load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadedLayer<'a> {
    /// The layer's diff ID.
    pub diff_id: &'a str,
    /// The size of the layer archive, in bytes.
    pub size: u64,
}

impl ImageStore {
    /// Prepares images for saving. A name without a tag selects all tags of the repository.
    ///
    /// # Errors
    /// If an image does not exist, or on an I/O error.
    pub fn prepare_save(&self, references: &[String]) -> Result<PreparedSave, ImageError> {
        let mut images: BTreeMap<String, BTreeSet<Reference>> = BTreeMap::new();
        for text in references {
            for (id, name) in self.resolve_for_save(text)? {
                images.entry(id).or_default().extend(name);
            }
        }
        let ready = images
            .into_iter()
            .map(|(id, names)| Ok((self.prepare_uncompressed(&id)?, names)));
        Ok(PreparedSave(ready.collect::<Result<_, ImageError>>()?))
    }

    /// Resolves a reference to the IDs of the images to save, each with the name to save it under.
    fn resolve_for_save(&self, text: &str) -> Result<Vec<(String, Option<Reference>)>, ImageError> {
        if is_repository(text)
            && let Ok(names) = self.tags_in_repository(text)
        {
            let images = names
                .into_iter()
                .filter_map(|name| Some((self.image_by_name(&name)?.id, Some(name))));
            return Ok(images.collect());
        }

        let id = match self.resolve(text) {
            // The user gave no tag, so report the name as typed, without the implied `:latest`.
            Err(ImageError::NotFound(_)) if is_repository(text) => return Err(ImageError::NotFound(text.to_owned())),
            resolved => resolved?.id,
        };
        let name = Reference::parse(text)
            .ok()
            .filter(|name| name.tag().is_some() && self.image_by_name(name).is_some());
        Ok(vec![(id, name)])
    }

    /// Loads the images in an archive into the store. Calls `on_layer` for each new layer.
    ///
    /// # Errors
    /// If the archive has no images or a corrupt one, or on an I/O error. Images loaded before the error are kept.
    pub fn load(
        &self,
        archive: impl Read + Send,
        on_layer: impl FnMut(LoadedLayer<'_>),
    ) -> Result<Vec<LoadedImage>, ImageError> {
        self.load_for(None, archive, on_layer)
    }

    /// Like [`Self::load`]. For a deployer, the images get names of its `projects`.
    ///
    /// # Errors
    /// Also if a name is that of another project.
    pub fn load_for(
        &self,
        projects: Option<&Projects>,
        archive: impl Read + Send,
        mut on_layer: impl FnMut(LoadedLayer<'_>),
    ) -> Result<Vec<LoadedImage>, ImageError> {
        let temp_dir = self.temp_path();
        let loaded = ExtractedArchive::unpack(self.throttle_reader(archive), &temp_dir).and_then(|members| {
            let mut images = list_images(&members)?;
            if let Some(projects) = projects {
                for image in &mut images {
                    self.confine(projects, &members, image)?;
                }
            }
            images
                .into_iter()
                .map(|image| self.load_image(&members, image, &mut on_layer))
                .collect()
        });
        self.remove_temp(&temp_dir);
        if loaded.is_err() {
            self.collect_garbage();
        }
        loaded
    }

    /// Adds one image of an archive to the store, with those of its layers that the store lacks.
    fn load_image(
        &self,
        members: &ExtractedArchive,
        archived: ArchivedImage,
        on_layer: &mut impl FnMut(LoadedLayer<'_>),
    ) -> Result<LoadedImage, ImageError> {
        let incoming = self.start_ingest(archived.config, archived.manifest)?;
        if incoming.layers().len() != archived.layers.len() {
            return Err(ImageError::InvalidImage(format!(
                "the archive has {} layers for it, its configuration {}",
                archived.layers.len(),
                incoming.layers().len()
            )));
        }

        for (layer, name) in incoming.layers().iter().zip(&archived.layers) {
            if !self.needs_layer(layer) {
                continue;
            }

            let path = members.path(name)?;
            let failed = || ImageError::io(format!("reading {name}"));
            let file = File::open(path).map_err(failed())?;
            let size = file.metadata().map_err(failed())?.len();
            on_layer(LoadedLayer {
                diff_id: &layer.diff_id,
                size,
            });
            self.load_layer(layer, file, path)?;
        }

        let image = self.finish_ingest(incoming, archived.names.clone())?;
        Ok(LoadedImage {
            image,
            names: archived.names,
        })
    }

    fn load_layer(&self, layer: &IncomingLayer, file: File, path: &Path) -> Result<(), ImageError> {
        // `ingest_layer` may move the file away, so pass it a hard link: another image in the archive may
        // need the same layer file.
        let link = self.temp_path();
        fs::hard_link(path, &link).map_err(ImageError::io("reading a layer"))?;
        let result = self.ingest_layer(layer, file, &link);
        self.remove_temp(&link);
        result
    }
}

/// Whether a reference names a whole repository, rather than an ID, tag or digest.
fn is_repository(text: &str) -> bool {
    let last = text.rsplit('/').next().unwrap_or(text);
    !last.contains([':', '@'])
}

impl PreparedSave {
    /// Writes the archive.
    ///
    /// # Errors
    /// If reading a layer or writing the output fails.
    pub fn write(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.write_indexes(writer)?;
        self.write_blobs(writer)?;
        end_archive(writer)
    }

    /// Writes Docker's `manifest.json` and the index files of an OCI layout. Both name the same blobs.
    fn write_indexes(&self, writer: &mut dyn Write) -> io::Result<()> {
        let mut index = Index {
            schema_version: 2,
            media_type: OCI_INDEX.to_owned(),
            manifests: Vec::new(),
        };
        let mut saved = Vec::new();
        for (image, names) in &self.0 {
            index.manifests.extend(index_descriptors(&image.descriptor, names));
            saved.push(DockerManifestEntry {
                config: saved_blob_name(&image.config_descriptor.digest),
                repo_tags: Some(names.iter().map(Reference::familiar_string).collect()),
                layers: image
                    .layers
                    .iter()
                    .map(|layer| saved_blob_name(&layer.archive.digest))
                    .collect(),
            });
        }

        write_bytes(writer, "manifest.json", &serde_json::to_vec(&saved)?)?;
        write_bytes(writer, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        write_bytes(writer, "index.json", &serde_json::to_vec(&index)?)
    }

    /// Writes the manifests, configs and layers. A blob that several images share is written once.
    fn write_blobs(&self, writer: &mut dyn Write) -> io::Result<()> {
        let mut written = BTreeSet::new();
        for (image, _) in &self.0 {
            for (descriptor, bytes) in [
                (&image.descriptor, &image.manifest),
                (&image.config_descriptor, &image.config),
            ] {
                if written.insert(&descriptor.digest) {
                    write_bytes(writer, &saved_blob_name(&descriptor.digest), bytes)?;
                }
            }

            for layer in &image.layers {
                if written.insert(&layer.archive.digest) {
                    let size = layer.archive.size;
                    writer.write_all(&file_header(&saved_blob_name(&layer.archive.digest), size))?;
                    layer.write(writer)?;
                    writer.write_all(padding(size))?;
                }
            }
        }
        Ok(())
    }
}

/// The name under which a saved archive holds the blob with this SHA-256 digest.
fn saved_blob_name(digest: &str) -> String {
    format!("blobs/sha256/{}", digest_hex(digest))
}

fn write_bytes(writer: &mut dyn Write, name: &str, bytes: &[u8]) -> io::Result<()> {
    let size = bytes.len() as u64;
    writer.write_all(&file_header(name, size))?;
    writer.write_all(bytes)?;
    writer.write_all(padding(size))
}

/// Builds one index descriptor per image name, or a single unnamed descriptor.
fn index_descriptors(manifest: &Descriptor, names: &BTreeSet<Reference>) -> Vec<Descriptor> {
    if names.is_empty() {
        return vec![manifest.clone()];
    }
    let with = |name: &Reference| Descriptor {
        annotations: BTreeMap::from([
            (NAME_ANNOTATION.to_owned(), name.to_string()),
            (TAG_ANNOTATION.to_owned(), name.tag_or_digest().to_owned()),
        ]),
        ..manifest.clone()
    };
    names.iter().map(with).collect()
}

/// The extracted files of an archive, by entry name. Entry names are never used as paths on disk.
struct ExtractedArchive {
    files: BTreeMap<String, PathBuf>,
    /// The archive's link entries and their targets. Old Docker versions write them for shared layers.
    links: BTreeMap<String, String>,
}

impl ExtractedArchive {
    /// Extracts the regular files into `temp_dir`, each under its entry's number, and records the links.
    fn unpack(archive: impl Read + Send, temp_dir: &Path) -> Result<Self, ImageError> {
        let failed = || ImageError::io("unpacking an archive of images");
        fs::create_dir(temp_dir).map_err(failed())?;
        let (_, plain) = decompress(archive).map_err(ArchiveError::Read)?;

        with_read_ahead(plain, |reader| {
            let mut members = Self {
                files: BTreeMap::new(),
                links: BTreeMap::new(),
            };
            let mut archive = Archive::new(reader);
            let mut count = 0;
            while let Some(entry) = archive.next()? {
                count += 1;
                if count > MAX_ARCHIVE_ENTRIES {
                    return Err(ArchiveError::Limit(format!("{MAX_ARCHIVE_ENTRIES} files")).into());
                }

                let name = normalize_entry_name(&entry.path, "");
                match entry.kind {
                    TarEntryKind::File => {
                        let path = temp_dir.join(count.to_string());
                        let mut file = File::create_new(&path).map_err(failed())?;
                        check_free_space(&file).map_err(failed())?;
                        io::copy(&mut archive.content(), &mut file).map_err(failed())?;
                        members.files.insert(name, path);
                    }
                    TarEntryKind::Symlink => {
                        let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory).to_owned();
                        members
                            .links
                            .insert(name, normalize_entry_name(&entry.link, &directory));
                    }
                    TarEntryKind::HardLink => {
                        members.links.insert(name, normalize_entry_name(&entry.link, ""));
                    }
                    TarEntryKind::Directory
                    | TarEntryKind::CharacterDevice
                    | TarEntryKind::BlockDevice
                    | TarEntryKind::Fifo
                    | TarEntryKind::Unknown => {}
                }
            }
            Ok(members)
        })
    }

    fn find(&self, name: &str) -> Option<&Path> {
        let name = normalize_entry_name(name.as_bytes(), "");
        let name = self.links.get(&name).unwrap_or(&name);
        self.files.get(name).map(PathBuf::as_path)
    }

    fn path(&self, name: &str) -> Result<&Path, ImageError> {
        let missing = || ImageError::InvalidImage(format!("{name:?} is missing in the archive"));
        self.find(name).ok_or_else(missing)
    }

    /// Reads a size-limited JSON file from the archive, if it exists.
    fn read_document(&self, name: &str) -> Result<Option<Vec<u8>>, ImageError> {
        let Some(path) = self.find(name) else {
            return Ok(None);
        };
        let failed = || ImageError::io(format!("reading {name}"));
        let file = File::open(path).map_err(failed())?;
        if file.metadata().map_err(failed())?.len() > MAX_DOCUMENT as u64 {
            return Err(ImageError::InvalidImage(format!(
                "{name:?} has more than {MAX_DOCUMENT} bytes"
            )));
        }
        let mut bytes = Vec::new();
        file.take(MAX_DOCUMENT as u64)
            .read_to_end(&mut bytes)
            .map_err(failed())?;
        Ok(Some(bytes))
    }

    fn blob(&self, digest: &str) -> Result<Vec<u8>, ImageError> {
        let name = blob_name(digest);
        let missing = || ImageError::InvalidImage(format!("{name:?} is missing in the archive"));
        self.read_document(&name)?.ok_or_else(missing)
    }
}

fn blob_name(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

/// Normalizes a path within the archive. `..` cannot escape the archive root.
fn normalize_entry_name(path: &[u8], directory: &str) -> String {
    let path = String::from_utf8_lossy(path);
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// An image in an archive: its config, manifest and layer file names.
struct ArchivedImage {
    config: Vec<u8>,
    manifest: Option<Vec<u8>>,
    layers: Vec<String>,
    names: Vec<Reference>,
}

/// Lists an archive's images from `manifest.json`, or else from the OCI index, or else from the legacy layout.
fn list_images(members: &ExtractedArchive) -> Result<Vec<ArchivedImage>, ImageError> {
    let parse_error =
        |name: &str, error: serde_json::Error| ImageError::InvalidImage(format!("{name} cannot be read ({error})"));

    // `None` without an index. An error in its manifests counts only if there is no `manifest.json`.
    let mut manifests = None;
    if let Some(bytes) = members.read_document("index.json")? {
        let index: Index = serde_json::from_slice(&bytes).map_err(|error| parse_error("index.json", error))?;
        manifests = Some(list_manifests(members, &index));
    }

    if let Some(saved) = members.read_document("manifest.json")? {
        let saved: Vec<DockerManifestEntry> =
            serde_json::from_slice(&saved).map_err(|error| parse_error("manifest.json", error))?;
        // Docker's `manifest.json` decides which images to load. The OCI index is then used only to recover
        // their original registry manifests.
        let manifests = manifests.and_then(Result::ok).unwrap_or_default();
        return saved
            .into_iter()
            .map(|saved| read_docker_image(members, saved, &manifests))
            .collect();
    }
    if let Some(manifests) = manifests {
        return read_oci_images(members, manifests?);
    }

    let legacy_images = legacy_layout::list_images(members)?;
    if legacy_images.is_empty() {
        return Err(ImageError::NoImageList);
    }
    Ok(legacy_images)
}

/// Reads the images of an OCI layout. Its index lists a manifest once per name, so equal manifests become one image.
fn read_oci_images(
    members: &ExtractedArchive,
    manifests: Vec<ArchivedManifest>,
) -> Result<Vec<ArchivedImage>, ImageError> {
    let mut images: Vec<ArchivedImage> = Vec::new();
    for archived in manifests {
        let earlier = images
            .iter_mut()
            .find(|image| image.manifest.as_ref() == Some(&archived.bytes));
        if let Some(earlier) = earlier {
            earlier.names.extend(archived.names);
            continue;
        }

        let manifest: Manifest = serde_json::from_slice(&archived.bytes).unwrap_or_default();
        images.push(ArchivedImage {
            config: members.blob(&manifest.config.digest)?,
            layers: manifest.layers.iter().map(|layer| blob_name(&layer.digest)).collect(),
            manifest: Some(archived.bytes),
            names: archived.names,
        });
    }
    Ok(images)
}

/// Reads an image listed in `manifest.json`. Its registry manifest is kept if the archive has one that
/// references the same blobs.
fn read_docker_image(
    members: &ExtractedArchive,
    saved: DockerManifestEntry,
    manifests: &[ArchivedManifest],
) -> Result<ArchivedImage, ImageError> {
    let missing = || ImageError::InvalidImage(format!("{:?} is missing in the archive", saved.config));
    let config = members.read_document(&saved.config)?.ok_or_else(missing)?;
    let id = berth_archive::digest::sha256(&config);
    let manifest = manifests.iter().find(|archived| {
        let manifest: Manifest = serde_json::from_slice(&archived.bytes).unwrap_or_default();
        let layers = manifest.layers.iter().map(|layer| blob_name(&layer.digest));
        manifest.config.digest == id && layers.eq(saved.layers.iter().cloned())
    });
    let names = saved.repo_tags.unwrap_or_default();
    Ok(ArchivedImage {
        config,
        manifest: manifest.map(|archived| archived.bytes.clone()),
        layers: saved.layers,
        names: names
            .iter()
            .map(|name| Reference::parse_tag_target(name))
            .collect::<Result<_, _>>()?,
    })
}

/// An image manifest for the host platform, with its names from the OCI index.
struct ArchivedManifest {
    bytes: Vec<u8>,
    names: Vec<Reference>,
}

/// Lists the manifests in an OCI layout, selecting the host platform for multi-platform images.
fn list_manifests(members: &ExtractedArchive, index: &Index) -> Result<Vec<ArchivedManifest>, ImageError> {
    let mut manifests = Vec::new();
    for descriptor in &index.manifests {
        let name = descriptor
            .annotations
            .get(NAME_ANNOTATION)
            .or_else(|| descriptor.annotations.get(TAG_ANNOTATION));
        // Ignore an annotation that holds only a tag: an image name also needs a repository.
        let name = name.filter(|name| name.contains([':', '/']));
        let names = name
            .and_then(|name| Reference::parse_tag_target(name).ok())
            .into_iter()
            .collect();

        let bytes = members.blob(&descriptor.digest)?;
        let inner: Index = serde_json::from_slice(&bytes).unwrap_or_default();
        if inner.manifests.is_empty() {
            manifests.push(ArchivedManifest { bytes, names });
            continue;
        }

        let lowest_variant = "";
        let native = manifest_for_host(&inner, lowest_variant).cloned();
        let native = native.ok_or_else(|| ImageError::NoMatchingPlatform(host_architecture().to_owned()))?;
        let bytes = members.blob(&native.digest)?;
        manifests.push(ArchivedManifest { bytes, names });
    }
    Ok(manifests)
}

#[cfg(test)]
mod tests;

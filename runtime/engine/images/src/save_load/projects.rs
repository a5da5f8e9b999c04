//! What a deployer's archive must satisfy before it is loaded (ADR 58).

use std::fs::File;
use std::io::{self, Read};

use berth_wire::grants::Projects;
use berth_wire::reference::Reference;

use super::{ArchivedImage, ExtractedArchive};
use crate::DigestWriter;
use crate::compression::decompress;
use crate::error::ImageError;
use crate::store::ImageStore;

/// Checks that an archive has the layer with this ID. A store skips the layers that it has, so without this check the
/// ID alone would get a deployer the files of another project's image.
///
/// # Errors
/// If it has other content, or cannot be read.
pub fn check_layer(archive: impl Read + Send, diff_id: &str) -> Result<(), ImageError> {
    let failed = || ImageError::io("checking a layer");
    let (_, mut plain) = decompress(archive).map_err(failed())?;
    let mut writer = DigestWriter::new(io::sink());
    io::copy(&mut plain, &mut writer).map_err(failed())?;

    let (digest, ..) = writer.finish();
    if digest != diff_id {
        return Err(ImageError::InvalidImage(format!(
            "its layer {diff_id} came with other content"
        )));
    }
    Ok(())
}

impl ImageStore {
    /// Gives an image the names of one of the `projects`, and checks that the archive has its layers.
    pub(super) fn confine(
        &self,
        projects: &Projects,
        members: &ExtractedArchive,
        image: &mut ArchivedImage,
    ) -> Result<(), ImageError> {
        let own_name = |name: &Reference| {
            let own = projects.image_name(name);
            own.ok_or_else(|| ImageError::InvalidImage(projects.misnamed_image(name)))
        };
        image.names = image.names.iter().map(own_name).collect::<Result<_, _>>()?;

        // This also checks those that the store lacks now, since it may have them by the time of the load.
        let incoming = self.start_ingest(image.config.clone(), image.manifest.clone())?;
        for (layer, name) in incoming.layers().iter().zip(&image.layers) {
            let file = File::open(members.path(name)?).map_err(ImageError::io(format!("reading {name}")))?;
            check_layer(file, &layer.diff_id)?;
        }
        Ok(())
    }
}

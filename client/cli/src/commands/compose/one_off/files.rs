//! The secrets and configs that `compose run` asks the cluster for, so that the container has them as a replica would.

use std::fs::File;
use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_compose::{ConfigOrSecretSource, Service};
use berth_wire::docker::container_files::RequestedFiles;

/// What fits in a create request in base64, beside the fields of the largest spec. A file beyond it is bound or
/// uploaded, as for a plain container.
const MAX_DATA_BYTES: usize = 400 << 10;

/// Takes the checkout's secrets and the external configs out of a service, and returns the request for them. The
/// project's stored secrets stay as they are. A file that this machine cannot read stays a bind, since the host may have it.
pub(super) fn take_from_checkout(service: &mut Service) -> Vec<RequestedFiles> {
    let files = Vec::from_iter(service.files().map(|(definition, file)| (definition.clone(), file)));

    let mut space = MAX_DATA_BYTES;
    let mut requested = Vec::new();
    for (definition, file) in files {
        let (name, path) = (definition.name, file.name.clone());
        requested.push(match &definition.source {
            ConfigOrSecretSource::External if definition.section == "secrets" => RequestedFiles::Secret { name, file },
            ConfigOrSecretSource::External => RequestedFiles::Config { name, file },
            // A bind keeps the file's mode, which a script needs.
            _ if definition.section != "secrets" => continue,
            ConfigOrSecretSource::File(_) | ConfigOrSecretSource::Text(_) | ConfigOrSecretSource::Missing(_) => {
                let Some(data) = read(&definition.source, space) else {
                    continue;
                };
                space -= data.len();
                let data = STANDARD.encode(data);
                RequestedFiles::Data { data, file }
            }
        });
        service.leave_to_cluster(&path);
    }
    requested
}

/// `None` if the source is no readable regular file or text, or has more than `max_bytes`.
fn read(source: &ConfigOrSecretSource, max_bytes: usize) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    match source {
        ConfigOrSecretSource::File(path) if std::fs::metadata(path).ok()?.is_file() => {
            let mut start = File::open(path).ok()?.take(max_bytes as u64 + 1);
            start.read_to_end(&mut data).ok()?;
        }
        ConfigOrSecretSource::Text(text) => data.extend_from_slice(text.as_bytes()),
        ConfigOrSecretSource::File(_) | ConfigOrSecretSource::External | ConfigOrSecretSource::Missing(_) => {
            return None;
        }
    }
    (data.len() <= max_bytes).then_some(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_files_and_texts_that_fit_are_sent() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| ConfigOrSecretSource::File(directory.path().join(name).display().to_string());
        std::fs::write(directory.path().join("key"), "four").unwrap();
        for (source, max_bytes, wanted) in [
            (file("key"), 4, Some("four")),
            (file("key"), 3, None),
            (file("missing"), 4, None),
            (file("."), 4, None),
            (ConfigOrSecretSource::Text("four".to_owned()), 4, Some("four")),
            (ConfigOrSecretSource::Text("four".to_owned()), 3, None),
        ] {
            assert_eq!(read(&source, max_bytes).as_deref(), wanted.map(str::as_bytes));
        }
    }
}

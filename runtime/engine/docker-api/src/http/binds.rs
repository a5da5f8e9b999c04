//! Keeps the records of the binds of Compose projects that run on this engine alone, so that they outlive `down`.

use std::path::Path;
use std::sync::Mutex;
use std::{fs, io};

use axum::body::Body;
use berth_engine::write_atomically;
use berth_wire::binds::{BindRecord, MAX_RECORD_BYTES, MAX_RECORDS, is_record_name};
use http::{Method, Request, StatusCode};

use super::body::read_json;
use super::{Api, ApiResult, json};
use crate::error::Failure;

/// Writers of one record share a temporary file.
static WRITING: Mutex<()> = Mutex::new(());

/// Responds with a project's record, which a POST replaces first.
pub(super) async fn handle(api: &Api, name: &str, request: Request<Body>) -> ApiResult {
    let (directory, name) = (api.engine.data_dir().join("binds"), name.to_owned());
    if !is_record_name(&name) {
        return Err(Failure::BadParameter {
            name: "name",
            value: name,
        });
    }
    let new: Option<BindRecord> = if request.method() == Method::POST {
        Some(read_json(request).await?)
    } else {
        None
    };
    if serde_json::to_vec(&new).is_ok_and(|bytes| bytes.len() > MAX_RECORD_BYTES) {
        return Err(Failure::BodyTooLong(MAX_RECORD_BYTES));
    }
    let work = berth_futures::spawn_blocking(move || match new {
        Some(record) => store(&directory, &name, &record).map(|()| record),
        None => load(&directory.join(name)),
    });
    let record = work.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    json(StatusCode::OK, &record.map_err(berth_engine::Failure::Io)?)
}

fn load(path: &Path) -> io::Result<BindRecord> {
    let read = || -> io::Result<BindRecord> { Ok(serde_json::from_slice(&fs::read(path)?)?) };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BindRecord::default()),
        result => result.map_err(|error| io::Error::other(format!("{}: {error}", path.display()))),
    }
}

/// The oldest record gives way, since a machine that tests each commit as a new project must keep working.
fn store(directory: &Path, name: &str, record: &BindRecord) -> io::Result<()> {
    let _guard = WRITING.lock();
    let path = directory.join(name);
    if *record == BindRecord::default() {
        return if path.exists() { fs::remove_file(path) } else { Ok(()) };
    }
    fs::create_dir_all(directory)?;
    let others = Vec::from_iter(
        fs::read_dir(directory)?
            .flatten()
            .filter(|entry| entry.file_name() != name),
    );
    if others.len() >= MAX_RECORDS
        && let Some(oldest) = others
            .iter()
            .min_by_key(|entry| entry.metadata().and_then(|one| one.modified()).ok())
    {
        fs::remove_file(oldest.path())?;
    }
    write_atomically(&path, &serde_json::to_vec(record)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_record_gives_way_and_an_empty_one_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let (directory, mut record) = (root.path(), BindRecord::default());
        record.copies_binds = true;
        for number in 1..MAX_RECORDS {
            fs::write(directory.join(number.to_string()), "").unwrap();
        }
        let old = fs::File::create(directory.join("old")).unwrap();
        old.set_modified(std::time::UNIX_EPOCH).unwrap();
        store(directory, "shop", &record).unwrap();
        assert_eq!(load(&directory.join("shop")).unwrap(), record);
        assert_eq!(load(&directory.join("old")).unwrap(), BindRecord::default());
        store(directory, "shop", &BindRecord::default()).unwrap();
        assert_eq!(fs::read_dir(directory).unwrap().count(), MAX_RECORDS - 1);
    }
}

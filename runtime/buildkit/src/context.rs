//! Files of a client (`fsutil`): it tells of all that it has, and sends the contents that it is asked for. They come out here in
//! order, for a tar archive.

mod archive;
mod receive;

use std::collections::BTreeMap;
use std::io::{self, Read};

use berth_engine::ChunkReader;
use bytes::Bytes;
use http::HeaderMap;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::caller::{SessionCaller, add_metadata};
use crate::progress::Step;
use crate::proto::session::Piece;
use archive::Archive;
pub(crate) use archive::go_mode;
use berth_grpc::{Code, Status};
use receive::{FileReceiver, TransferItem};

const DIFF_COPY_METHOD: &str = "http://client/moby.filesync.v1.FileSync/DiffCopy";
const UPLOAD_PULL_METHOD: &str = "http://client/moby.upload.v1.Upload/Pull";

/// Pieces between the client and the thread that unpacks; then the client waits.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// The longest file that is taken into memory, in bytes: a Dockerfile.
const MAX_IN_MEMORY_FILE_BYTES: usize = 4 << 20;

/// Which files are wanted.
#[derive(Debug, Default)]
pub(crate) struct FileSelection {
    /// Which of the client's directories.
    pub(crate) directory: String,
    /// Only these; all without a list. Links are followed to what they mean.
    pub(crate) paths: Option<Vec<String>>,
    /// As `.dockerignore` has them.
    pub(crate) exclude: Vec<String>,
}

fn open(caller: &SessionCaller, selection: &FileSelection) -> FileReceiver {
    let mut metadata = HeaderMap::new();
    add_metadata(
        &mut metadata,
        "dir-name",
        std::slice::from_ref(&selection.directory),
    );
    add_metadata(
        &mut metadata,
        "followpaths",
        selection.paths.as_deref().unwrap_or_default(),
    );
    add_metadata(&mut metadata, "exclude-patterns", &selection.exclude);
    FileReceiver::new(caller.open_stream(DIFF_COPY_METHOD, metadata))
}

/// A few short files by their paths.
pub(crate) async fn small_files(
    caller: &SessionCaller,
    selection: &FileSelection,
) -> Result<BTreeMap<String, Vec<u8>>, Status> {
    let mut files = open(caller, selection);
    let mut texts: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut links = BTreeMap::new();
    let mut last = String::new();
    while let Some(received) = files.next().await? {
        match received {
            TransferItem::Entry(stat) => {
                last = String::from_utf8_lossy(&stat.path)
                    .trim_start_matches('/')
                    .to_owned();
                if stat.is_file() {
                    texts.insert(last.clone(), Vec::new());
                } else if stat.is_link() {
                    links.insert(last.clone(), String::from_utf8_lossy(&stat.link).into_owned());
                }
            }
            TransferItem::Data(data) => {
                let text = texts.entry(last.clone()).or_default();
                text.extend_from_slice(&data);
                if text.len() > MAX_IN_MEMORY_FILE_BYTES {
                    let reason = format!("{last}: longer than {MAX_IN_MEMORY_FILE_BYTES} bytes");
                    return Err(Status::new(Code::ResourceExhausted, reason));
                }
            }
        }
    }
    for (link, target) in links {
        if let Some(text) = texts.get(&target).cloned() {
            texts.insert(link, text);
        }
    }
    Ok(texts)
}

/// The archive that a builder reads while it comes in.
#[derive(Debug)]
pub(crate) struct IncomingArchive {
    chunks: ChunkReader,
    permit: OwnedSemaphorePermit,
}

/// Where it comes from.
pub(crate) type ArchiveSender = mpsc::Sender<io::Result<Bytes>>;

impl IncomingArchive {
    /// Both ends; the place is given back when nobody reads any more.
    pub(crate) fn new(permit: OwnedSemaphorePermit) -> (ArchiveSender, Self) {
        let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let incoming = Self {
            chunks: ChunkReader::new(chunks),
            permit,
        };
        (sender, incoming)
    }

    /// Gives the place to whoever reads next.
    pub(crate) fn into_permit(self) -> OwnedSemaphorePermit {
        self.permit
    }
}

impl Read for IncomingArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.chunks.read(buffer)
    }
}

/// Hands a failure to the reader, which would take the end for that of the archive.
async fn forward_error(sender: ArchiveSender, result: Result<(), Status>) -> Result<(), Status> {
    if let Err(status) = &result {
        // A reader that is gone has a reason of its own.
        let _ = sender
            .send(Err(io::Error::other(status.message().to_owned())))
            .await;
    }
    result
}

/// Files of one of the client's directories, and where they go in the archive.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) caller: SessionCaller,
    pub(crate) selection: FileSelection,
    /// The directory of the archive; its top if it is empty.
    pub(crate) prefix: String,
}

/// Sends files as one archive, and shows how much has come.
pub(crate) async fn send_files(
    directories: &[Directory],
    sender: ArchiveSender,
    step: &mut Step<'_>,
) -> Result<(), Status> {
    let sending = async {
        let mut archive = Archive::default();
        let mut count = 0;
        let selection = directories.iter();
        for directory in
            selection.filter(|one| one.selection.paths.as_ref().is_none_or(|paths| !paths.is_empty()))
        {
            let mut files = open(&directory.caller, &directory.selection);
            while let Some(received) = files.next().await? {
                let chunk = match received {
                    TransferItem::Entry(stat) => archive.entry(&stat.with_prefix(&directory.prefix))?,
                    TransferItem::Data(data) => archive.data(data),
                };
                if let Some(chunk) = chunk {
                    count += chunk.len() as u64;
                    if sender.send(Ok(chunk)).await.is_err() {
                        return Ok(());
                    }
                }
                step.report_transfer("transferring context:", count, false).await;
            }
        }
        step.report_transfer("transferring context:", count, true).await;
        // A reader that has enough does not wait for the end.
        let _ = sender.send(Ok(archive.finish()?)).await;
        Ok(())
    };
    let result = sending.await;
    forward_error(sender, result).await
}

/// Sends an archive that the client has from somebody else, as it is.
pub(crate) async fn send_upload(
    caller: &SessionCaller,
    path: &str,
    sender: ArchiveSender,
    step: &mut Step<'_>,
) -> Result<(), Status> {
    let sending = async {
        let mut metadata = HeaderMap::new();
        add_metadata(&mut metadata, "urlpath", &[path.to_owned()]);
        add_metadata(&mut metadata, "urlhost", &["buildkit-session".to_owned()]);
        let mut call = caller.open_stream(UPLOAD_PULL_METHOD, metadata);
        let mut count = 0;
        while let Some(chunk) = call.receive::<Piece>().await? {
            count += chunk.data.len() as u64;
            if !chunk.data.is_empty() && sender.send(Ok(chunk.data)).await.is_err() {
                return Ok(());
            }
            step.report_transfer("transferring context:", count, false).await;
        }
        step.report_transfer("transferring context:", count, true).await;
        Ok(())
    };
    let result = sending.await;
    forward_error(sender, result).await
}

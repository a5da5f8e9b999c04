//! Files of a client (`fsutil`): it tells of all that it has, and sends the contents that it is asked for. They come out here in
//! order, for a tar archive.

mod archive;
mod receive;

use std::collections::BTreeMap;
use std::io::{self, Read};

use berth_engine::Pieces;
use bytes::Bytes;
use http::HeaderMap;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::caller::{Caller, detail};
use crate::progress::Step;
use crate::proto::session::Piece;
use archive::Archive;
pub(crate) use archive::go_mode;
use berth_grpc::{Code, Status};
use receive::{Files, Received};

const FILES: &str = "http://client/moby.filesync.v1.FileSync/DiffCopy";
const UPLOAD: &str = "http://client/moby.upload.v1.Upload/Pull";

/// Pieces between the client and the thread that unpacks; then the client waits.
const PIECES: usize = 16;

/// The longest file that is taken into memory, in bytes: a Dockerfile.
const LONGEST_TEXT: usize = 4 << 20;

/// Which files are wanted.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// Which of the client's directories.
    pub(crate) directory: String,
    /// Only these; all without a list. Links are followed to what they mean.
    pub(crate) paths: Option<Vec<String>>,
    /// As `.dockerignore` has them.
    pub(crate) exclude: Vec<String>,
}

fn open(caller: &Caller, wanted: &Wanted) -> Files {
    let mut details = HeaderMap::new();
    detail(&mut details, "dir-name", std::slice::from_ref(&wanted.directory));
    detail(
        &mut details,
        "followpaths",
        wanted.paths.as_deref().unwrap_or_default(),
    );
    detail(&mut details, "exclude-patterns", &wanted.exclude);
    Files::new(caller.talk(FILES, details))
}

/// A few short files by their paths.
pub(crate) async fn texts(caller: &Caller, wanted: &Wanted) -> Result<BTreeMap<String, Vec<u8>>, Status> {
    let mut files = open(caller, wanted);
    let mut texts: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut links = BTreeMap::new();
    let mut last = String::new();
    while let Some(received) = files.next().await? {
        match received {
            Received::Entry(stat) => {
                last = String::from_utf8_lossy(&stat.path)
                    .trim_start_matches('/')
                    .to_owned();
                if stat.is_file() {
                    texts.insert(last.clone(), Vec::new());
                } else if stat.is_link() {
                    links.insert(last.clone(), String::from_utf8_lossy(&stat.link).into_owned());
                }
            }
            Received::Data(data) => {
                let text = texts.entry(last.clone()).or_default();
                text.extend_from_slice(&data);
                if text.len() > LONGEST_TEXT {
                    let reason = format!("{last}: longer than {LONGEST_TEXT} bytes");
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
pub(crate) struct Incoming {
    pieces: Pieces,
    place: OwnedSemaphorePermit,
}

/// Where it comes from.
pub(crate) type Feed = mpsc::Sender<io::Result<Bytes>>;

impl Incoming {
    /// Both ends; the place is given back when nobody reads any more.
    pub(crate) fn new(place: OwnedSemaphorePermit) -> (Feed, Self) {
        let (feed, pieces) = mpsc::channel(PIECES);
        let incoming = Self {
            pieces: Pieces::new(pieces),
            place,
        };
        (feed, incoming)
    }

    /// Gives the place to whoever reads next.
    pub(crate) fn into_place(self) -> OwnedSemaphorePermit {
        self.place
    }
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.pieces.read(buffer)
    }
}

/// Hands a failure to the reader, which would take the end for that of the archive.
async fn fed(feed: Feed, result: Result<(), Status>) -> Result<(), Status> {
    if let Err(status) = &result {
        // A reader that is gone has a reason of its own.
        let _ = feed
            .send(Err(io::Error::other(status.message().to_owned())))
            .await;
    }
    result
}

/// Files of one of the client's directories, and where they go in the archive.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) caller: Caller,
    pub(crate) wanted: Wanted,
    /// The directory of the archive; its top if it is empty.
    pub(crate) below: String,
}

/// Sends files as one archive, and shows how much has come.
pub(crate) async fn send_files(
    directories: &[Directory],
    feed: Feed,
    step: &mut Step<'_>,
) -> Result<(), Status> {
    let sending = async {
        let mut archive = Archive::default();
        let mut count = 0;
        let wanted = directories.iter();
        for directory in wanted.filter(|one| one.wanted.paths.as_ref().is_none_or(|paths| !paths.is_empty()))
        {
            let mut files = open(&directory.caller, &directory.wanted);
            while let Some(received) = files.next().await? {
                let piece = match received {
                    Received::Entry(stat) => archive.entry(&stat.below(&directory.below))?,
                    Received::Data(data) => archive.data(data),
                };
                if let Some(piece) = piece {
                    count += piece.len() as u64;
                    if feed.send(Ok(piece)).await.is_err() {
                        return Ok(());
                    }
                }
                step.transferred("transferring context:", count, false).await;
            }
        }
        step.transferred("transferring context:", count, true).await;
        // A reader that has enough does not wait for the end.
        let _ = feed.send(Ok(archive.end()?)).await;
        Ok(())
    };
    let result = sending.await;
    fed(feed, result).await
}

/// Sends an archive that the client has from somebody else, as it is.
pub(crate) async fn send_upload(
    caller: &Caller,
    path: &str,
    feed: Feed,
    step: &mut Step<'_>,
) -> Result<(), Status> {
    let sending = async {
        let mut details = HeaderMap::new();
        detail(&mut details, "urlpath", &[path.to_owned()]);
        detail(&mut details, "urlhost", &["buildkit-session".to_owned()]);
        let mut talk = caller.talk(UPLOAD, details);
        let mut count = 0;
        while let Some(piece) = talk.hear::<Piece>().await? {
            count += piece.data.len() as u64;
            if !piece.data.is_empty() && feed.send(Ok(piece.data)).await.is_err() {
                return Ok(());
            }
            step.transferred("transferring context:", count, false).await;
        }
        step.transferred("transferring context:", count, true).await;
        Ok(())
    };
    let result = sending.await;
    fed(feed, result).await
}

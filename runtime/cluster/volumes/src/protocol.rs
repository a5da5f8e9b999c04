//! The frames of `berth-volume/1`: an [`Offer`], then [`Request`]s. The receiver responds only to the offer, to `Sync`
//! and to `Verify`, or at any time with an error, after which it closes the connection.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};

use berth_wire::message::{Message, Remedy};
use serde::{Deserialize, Serialize};

use crate::attributes::Attributes;
use crate::blocks::CHUNK_BYTES;
use crate::encoding::{Decoder, Encoder, protocol_error};

/// Enough for a chunk and its header. A longer frame fails the copy.
const MAX_FRAME_BYTES: usize = CHUNK_BYTES + 64;
/// Frames are collected up to this size before they are written.
const BATCH_BYTES: usize = 128 << 10;
const LENGTH_BYTES: usize = size_of::<u64>();

/// The response that accepts an offer.
pub(crate) const ACCEPTED: &[u8] = b"incremental";

/// What defines a volume, apart from its files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    /// The volume's name.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the name was generated.
    pub is_anonymous: bool,
    /// Whether it has driver options, which mount its files from elsewhere.
    pub has_options: bool,
    /// Identifies its data: a move keeps the ID, and a restore or a re-creation makes a new one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub copy_id: String,
    /// The copy ID of the snapshot that it was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
    /// The owner of the files of a container's root, under `--userns-remap`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remapped_root: Option<(u32, u32)>,
}

/// What the source is about to send.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Offer {
    /// The move that the copy belongs to.
    pub move_id: String,
    /// The volumes, in the order in which requests select them.
    pub volumes: Vec<VolumeSettings>,
    /// The owner of the files of a container's root, under `--userns-remap`.
    pub remapped_root: Option<(u32, u32)>,
    /// The size of all files without their holes. Both sides derive the block size from it.
    pub total_bytes: u64,
}

#[derive(Debug)]
pub(crate) enum Request<'a> {
    /// Selects the volume to change, by its position in the offer.
    Select(usize),
    Change(Change<'a>),
    /// Ends a live pass: makes it durable.
    Sync,
    /// Ends the last pass: makes it durable, and asks for the digest.
    Verify,
}

/// A change to the selected volume. An *object* is an inode other than a directory, under a number.
#[derive(Debug)]
pub(crate) enum Change<'a> {
    /// Opens or creates a regular file and sets its size. Its `Data` and `Hole`s follow in ascending order.
    Open { object: u64, size: u64 },
    /// Consecutive blocks.
    Data { offset: u64, bytes: &'a [u8] },
    /// Whole blocks that no longer have data, possibly beyond the end of the file.
    Hole { start: u64, end: u64 },
    /// Removes an object that has no name.
    Remove { object: u64 },
    /// Sets an object's attributes. Any type but a regular file is created first.
    Complete { object: u64, attributes: Attributes },
    /// Gives an object a name in the current directory.
    Link { object: u64, name: &'a [u8] },
    /// Removes a name from the current directory, with all names below it. Their objects stay.
    Unlink { name: &'a [u8] },
    /// Creates a subdirectory if it is missing, and makes it the current one, which at first is the root.
    Enter { name: &'a [u8] },
    /// Sets the attributes of the current directory and returns to its parent, if it has one.
    Leave { attributes: Attributes },
}

impl<'a> Request<'a> {
    fn encode(&self, out: &mut Encoder<'_>) {
        match self {
            Self::Select(volume) => out.number(0).number(*volume as u64),
            Self::Sync => out.number(1),
            Self::Verify => out.number(11),
            Self::Change(Change::Open { object, size }) => out.number(3).number(*object).number(*size),
            Self::Change(Change::Data { offset, bytes }) => out.number(4).number(*offset).bytes(bytes),
            Self::Change(Change::Hole { start, end }) => out.number(5).number(*start).number(*end),
            Self::Change(Change::Remove { object }) => out.number(6).number(*object),
            Self::Change(Change::Complete { object, attributes }) => {
                out.number(7).number(*object).bytes(&attributes.encode())
            }
            Self::Change(Change::Link { object, name }) => out.number(8).number(*object).bytes(name),
            Self::Change(Change::Enter { name }) => out.number(9).bytes(name),
            Self::Change(Change::Leave { attributes }) => out.number(10).bytes(&attributes.encode()),
            Self::Change(Change::Unlink { name }) => out.number(12).bytes(name),
        };
    }

    /// The reverse of [`Self::encode`]. A request's number is part of the protocol, and never changes.
    fn decode(mut fields: Decoder<'a>) -> io::Result<Self> {
        Ok(match fields.number::<u64>()? {
            0 => Self::Select(fields.number()?),
            1 => Self::Sync,

            3 => Self::Change(Change::Open {
                object: fields.number()?,
                size: fields.number()?,
            }),
            4 => Self::Change(Change::Data {
                offset: fields.number()?,
                bytes: fields.bytes()?,
            }),
            5 => Self::Change(Change::Hole {
                start: fields.number()?,
                end: fields.number()?,
            }),

            6 => Self::Change(Change::Remove {
                object: fields.number()?,
            }),
            7 => Self::Change(Change::Complete {
                object: fields.number()?,
                attributes: Attributes::decode(fields.bytes()?)?,
            }),
            8 => Self::Change(Change::Link {
                object: fields.number()?,
                name: fields.bytes()?,
            }),
            9 => Self::Change(Change::Enter { name: fields.bytes()? }),
            10 => Self::Change(Change::Leave {
                attributes: Attributes::decode(fields.bytes()?)?,
            }),

            11 => Self::Verify,
            12 => Self::Change(Change::Unlink { name: fields.bytes()? }),
            _ => return Err(protocol_error("unknown request")),
        })
    }
}

/// The body of the receiver's response, or its error. An error's remedies are a last field, which may be absent.
pub(crate) type Response = Result<Vec<u8>, Message>;

/// Reads and writes frames, each of which starts with its length.
pub(crate) struct Channel<S> {
    stream: BufReader<S>,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl<S: Read + Write> Channel<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream: BufReader::with_capacity(BATCH_BYTES, stream),
            input: Vec::new(),
            output: Vec::new(),
        }
    }

    pub(crate) fn send_offer(&mut self, offer: &Offer) -> io::Result<()> {
        let text = serde_json::to_vec(offer)?;
        self.write_frame(|out| out.0.extend_from_slice(&text))
    }

    pub(crate) fn receive_offer(&mut self) -> io::Result<Offer> {
        Ok(serde_json::from_slice(self.read_frame()?)?)
    }

    pub(crate) fn send(&mut self, request: &Request<'_>) -> io::Result<()> {
        self.write_frame(|out| request.encode(out))
    }

    pub(crate) fn send_change(&mut self, change: Change<'_>) -> io::Result<()> {
        self.send(&Request::Change(change))
    }

    pub(crate) fn receive(&mut self) -> io::Result<Request<'_>> {
        Request::decode(Decoder(self.read_frame()?))
    }

    pub(crate) fn respond(&mut self, response: &Response) -> io::Result<()> {
        let remedies = serde_json::to_vec(response.as_ref().err().map_or(&[][..], Message::remedies))?;
        self.write_frame(|out| {
            match response {
                Ok(body) => out.number(0).bytes(body),
                Err(message) => out.number(1).bytes(message.text().as_bytes()).bytes(&remedies),
            };
        })?;
        self.flush()
    }

    pub(crate) fn receive_response(&mut self) -> io::Result<Response> {
        let mut fields = Decoder(self.read_frame()?);
        Ok(match (fields.number::<u64>()?, fields.bytes()?) {
            (0, body) => Ok(body.to_vec()),
            (_, text) => {
                let remedies: Vec<Remedy> = fields.bytes().map_or(Ok(Vec::new()), serde_json::from_slice)?;
                Err(Message::received(&String::from_utf8_lossy(text), &remedies))
            }
        })
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.output)?;
        self.output.clear();
        self.stream.get_mut().flush()
    }

    fn write_frame(&mut self, encode: impl FnOnce(&mut Encoder<'_>)) -> io::Result<()> {
        let start = self.output.len() + LENGTH_BYTES;
        encode(Encoder(&mut self.output).number(0));
        let length = (self.output.len() - start) as u64;
        self.output[start - LENGTH_BYTES..start].copy_from_slice(&length.to_be_bytes());
        if self.output.len() >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn read_frame(&mut self) -> io::Result<&[u8]> {
        let mut header = [0; LENGTH_BYTES];
        self.stream.read_exact(&mut header)?;
        let length: usize = Decoder(&header).number()?;
        if length > MAX_FRAME_BYTES {
            return Err(protocol_error(&format!(
                "a frame has more than {MAX_FRAME_BYTES} bytes"
            )));
        }
        if self.input.len() < length {
            self.input = vec![0; length];
        }
        self.stream.read_exact(&mut self.input[..length])?;
        Ok(&self.input[..length])
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use berth_wire::message;

    use super::*;

    fn channels() -> (Channel<UnixStream>, Channel<UnixStream>) {
        let (near, far) = UnixStream::pair().unwrap();
        (Channel::new(near), Channel::new(far))
    }

    #[test]
    fn an_error_reaches_the_sender_with_its_remedies() {
        let (mut sender, mut receiver) = channels();
        let error = message!(
            "its image is missing. Log in: {}",
            Remedy::new("berth login").on_host("b")
        );

        receiver.respond(&Err(error.clone())).unwrap();

        assert_eq!(sender.receive_response().unwrap(), Err(error));
    }

    #[test]
    fn an_error_may_end_after_its_text() {
        let (mut sender, mut receiver) = channels();

        let encode = |out: &mut Encoder<'_>| {
            out.number(1).bytes(b"the disk has failed");
        };
        receiver.write_frame(encode).unwrap();
        receiver.flush().unwrap();

        assert_eq!(sender.receive_response().unwrap(), Err("the disk has failed".into()));
    }
}

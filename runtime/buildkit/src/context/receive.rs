//! The receiving half of `fsutil`: asks for contents ahead, so that small files do not cost a journey each, and gives all out in
//! the order in which the client told of them.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::caller::Talk;
use crate::proto::session::{DATA, ERROR, FINISH, Packet, REQUEST, STAT, Stat};
use berth_grpc::{Code, Status};

/// Bytes of files that are asked for ahead; one that is longer comes alone.
const AHEAD: u64 = 8 << 20;

/// Files that are asked for at once: clients have room for 128.
const FILES_AHEAD: usize = 64;

/// Files and directories of a build; more of them fail it.
const MOST_ENTRIES: u32 = 5_000_000;

/// What comes out.
#[derive(Debug)]
pub(super) enum Received {
    /// The next file, directory or link.
    Entry(Stat),
    /// A piece of that file.
    Data(Bytes),
}

#[derive(Debug)]
struct Entry {
    stat: Stat,
    is_told: bool,
    pieces: VecDeque<Bytes>,
    is_whole: bool,
}

/// All that a client tells of.
#[derive(Debug)]
pub(super) struct Files {
    talk: Talk,
    /// Those that are not given out yet; numbers go on.
    waiting: VecDeque<Entry>,
    /// The number of the first of them.
    first: u32,
    /// How many of them have been looked at, whether their contents are needed.
    looked_at: usize,
    bytes_ahead: u64,
    files_ahead: usize,
    is_complete: bool,
}

impl Files {
    pub(super) fn new(talk: Talk) -> Self {
        Self {
            talk,
            waiting: VecDeque::new(),
            first: 0,
            looked_at: 0,
            bytes_ahead: 0,
            files_ahead: 0,
            is_complete: false,
        }
    }

    /// What is next; none at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Received>, Status> {
        loop {
            if let Some(received) = self.take() {
                return Ok(Some(received));
            }
            if self.is_complete && self.waiting.is_empty() {
                return self.finish().await.map(|()| None);
            }
            self.ask_ahead().await?;
            let packet = self.talk.hear::<Packet>().await?;
            self.receive(packet.ok_or_else(|| broken("ended too early"))?)?;
        }
    }

    fn take(&mut self) -> Option<Received> {
        loop {
            let head = self.waiting.front_mut()?;
            if !head.is_told {
                head.is_told = true;
                return Some(Received::Entry(head.stat.clone()));
            }
            if let Some(piece) = head.pieces.pop_front() {
                return Some(Received::Data(piece));
            }
            if head.stat.is_file() {
                if !head.is_whole {
                    return None;
                }
                self.bytes_ahead -= head.stat.length();
                self.files_ahead -= 1;
            }
            self.waiting.pop_front();
            self.first += 1;
            self.looked_at = self.looked_at.saturating_sub(1);
        }
    }

    async fn ask_ahead(&mut self) -> Result<(), Status> {
        while let Some(entry) = self.waiting.get(self.looked_at) {
            if entry.stat.is_file() {
                let length = entry.stat.length();
                let is_full = self.bytes_ahead + length > AHEAD || self.files_ahead >= FILES_AHEAD;
                if self.files_ahead > 0 && is_full {
                    return Ok(());
                }
                let id = self.first + u32::try_from(self.looked_at).unwrap_or(u32::MAX);
                self.bytes_ahead += length;
                self.files_ahead += 1;
                let request = Packet {
                    kind: REQUEST,
                    id,
                    ..Packet::default()
                };
                self.talk.say(&request).await?;
            }
            self.looked_at += 1;
        }
        Ok(())
    }

    fn receive(&mut self, packet: Packet) -> Result<(), Status> {
        match (packet.kind, packet.stat) {
            (STAT, None) => self.is_complete = true,
            (STAT, Some(stat)) => {
                if self.first as usize + self.waiting.len() >= MOST_ENTRIES as usize {
                    let reason = format!("more than {MOST_ENTRIES} files: leave some out by .dockerignore");
                    return Err(Status::new(Code::ResourceExhausted, reason));
                }
                self.waiting.push_back(Entry {
                    stat,
                    is_told: false,
                    pieces: VecDeque::new(),
                    is_whole: false,
                });
            }
            (DATA, _) => {
                let place = packet.id.checked_sub(self.first).map(|place| place as usize);
                let entry = place
                    .filter(|place| *place < self.looked_at)
                    .and_then(|place| self.waiting.get_mut(place))
                    .filter(|entry| !entry.is_whole);
                let entry = entry.ok_or_else(|| broken("sent what nobody asked for"))?;
                if packet.data.is_empty() {
                    entry.is_whole = true;
                } else {
                    entry.pieces.push_back(packet.data);
                }
            }
            (ERROR, _) => {
                let reason = String::from_utf8_lossy(&packet.data).into_owned();
                return Err(Status::new(Code::Unknown, format!("error from sender: {reason}")));
            }
            _ => return Err(broken("sent a message of an unknown kind")),
        }
        Ok(())
    }

    /// Tells the client that all is here, and waits for its end.
    async fn finish(&mut self) -> Result<(), Status> {
        let end = Packet {
            kind: FINISH,
            ..Packet::default()
        };
        self.talk.say(&end).await?;
        self.talk.hush();
        while self.talk.hear::<Packet>().await?.is_some() {}
        Ok(())
    }
}

fn broken(what: &str) -> Status {
    Status::new(Code::Unknown, format!("sending files: the client {what}"))
}

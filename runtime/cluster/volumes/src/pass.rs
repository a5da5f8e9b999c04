//! One pass over a source volume: compares it with what the target has, and sends the difference.
//!
//! An inode is *settled* if the target has all of it, read under a stamp that any later change must alter. It then
//! costs a pass one `stat`. Every pass lists every directory, so no name depends on a timestamp.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::SystemTime;

use crate::attributes::Attributes;
use crate::contents::{ContentSender, SentContents};
use crate::control::Control;
use crate::digest::{Digest, digest_directory, digest_object, mismatch};
use crate::protocol::Change;
use crate::stamp::{Stamp, Stat, has_reliable_timestamps};
use crate::walk::{Entry, Inode, Visit, Visitor, Walk, open_below};

type Name = Box<[u8]>;

enum Node {
    Object(u64),
    Directory(Box<SentDirectory>),
}

#[derive(Default)]
struct SentDirectory {
    /// Sorted by name.
    entries: VecDeque<(Name, Node)>,
    settled: Option<Stat>,
    digest: Digest,
}

#[derive(Default)]
struct SentObject {
    number: u64,
    /// `None` unless it is a regular file.
    contents: Option<SentContents>,
    settled: Option<Stat>,
    digest: Digest,
    /// Whether the current pass has found it.
    is_visited: bool,
}

/// A volume, and what the target has of it.
pub(crate) struct SourceVolume {
    root: PathBuf,
    /// The clock of its timestamps, if these are reliable.
    pub(crate) clock: Option<fn() -> SystemTime>,
    tree: SentDirectory,
    objects: HashMap<Inode, Box<SentObject>>,
    last_object: u64,
    /// All directories, and the other entries that the last pass had to send, relative to the root.
    sent_last: Vec<(PathBuf, Stamp)>,
}

impl SourceVolume {
    pub(crate) fn new(root: PathBuf) -> Self {
        let clock: fn() -> SystemTime = SystemTime::now;
        Self {
            clock: has_reliable_timestamps(&root).then_some(clock),
            root,
            tree: SentDirectory::default(),
            objects: HashMap::new(),
            last_object: 0,
            sent_last: Vec::new(),
        }
    }

    pub(crate) fn send(
        &mut self,
        walk: &mut Walk<'_>,
        sender: &mut ContentSender<'_, impl Read + Write>,
    ) -> io::Result<()> {
        let root = self.root.clone();
        let mut pass = Pass {
            current: Level {
                old: std::mem::take(&mut self.tree),
                new: VecDeque::new(),
            },
            parents: Vec::new(),
            entered: 0,
            replaced: Vec::new(),
            volume: &mut *self,
            sender: &mut *sender,
        };
        walk.run(&root, &mut pass)?;
        let replaced = pass.replaced;
        let vanished = self.objects.extract_if(|_, sent| !std::mem::take(&mut sent.is_visited));
        for object in vanished.map(|(_, sent)| sent.number).chain(replaced) {
            sender.channel.send_change(Change::Remove { object })?;
        }
        Ok(())
    }

    /// The digest after the last pass. Fails if what has changed lately keeps changing without its users.
    pub(crate) fn digest(&self, control: &Control) -> io::Result<Vec<u8>> {
        let root = File::open(&self.root)?;
        for (path, stamp) in &self.sent_last {
            control.check()?;
            match open_below(&root, path).and_then(|handle| handle.metadata()) {
                Ok(metadata) if Stamp::of(&metadata) == *stamp => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => return Err(mismatch()),
            }
        }
        let digest = self
            .objects
            .values()
            .fold(self.tree.digest, |digest, object| digest ^ object.digest);
        Ok(digest.to_be_bytes().to_vec())
    }
}

/// A directory that the walk is in.
struct Level {
    /// As the previous pass left it, without the entries that this one has passed.
    old: SentDirectory,
    new: VecDeque<(Name, Node)>,
}

struct Pass<'a, 'b, S> {
    volume: &'a mut SourceVolume,
    sender: &'a mut ContentSender<'b, S>,
    current: Level,
    /// From the root to the parent of the current directory, each with the name of the next.
    parents: Vec<(Level, Name)>,
    /// How many of those names the target has entered. It follows only to where something has changed.
    entered: usize,
    /// The objects whose inodes now have other numbers. They may have names until the pass ends.
    replaced: Vec<u64>,
}

impl<S: Read + Write> Visitor for Pass<'_, '_, S> {
    fn skip(&mut self, directory: &File, name: &[u8]) -> io::Result<bool> {
        self.unlink_while(|old| old < name)?;
        if let Some((old, Node::Object(number))) = self.current.old.entries.front()
            && **old == *name
            && let Ok(stat) = Stat::at(directory, name)
            && let Some(sent) = self.volume.objects.get_mut(&stat.inode)
            && sent.number == *number
            && sent.settled == Some(stat)
        {
            sent.is_visited = true;
            self.current.new.extend(self.current.old.entries.pop_front());
            return Ok(true);
        }
        Ok(false)
    }

    fn visit(&mut self, visit: Visit, entry: &Entry<'_>) -> io::Result<()> {
        match visit {
            Visit::Enter => self.enter(entry.name),
            Visit::Leave => self.leave(entry),
            Visit::Leaf => self.link(entry),
        }
    }
}

impl<S: Read + Write> Pass<'_, '_, S> {
    fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        let mut old = SentDirectory::default();
        match self.take_old(name) {
            Some(Node::Directory(directory)) => old = *directory,
            Some(Node::Object(_)) => self.change_directory(Change::Unlink { name })?,
            None => {}
        }
        let new = VecDeque::with_capacity(old.entries.len());
        let parent = std::mem::replace(&mut self.current, Level { old, new });
        self.parents.push((parent, name.into()));
        Ok(())
    }

    fn leave(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.unlink_while(|_| true)?;
        let stat = Stat::of(&entry.metadata);
        let mut sent = std::mem::take(&mut self.current.old);
        sent.entries = std::mem::take(&mut self.current.new);
        if self.entered == self.parents.len() || sent.settled != Some(stat) {
            sent.settled = self.now().is_some_and(|now| stat.stamp.is_old_at(now)).then_some(stat);
            let attributes = Attributes::read(entry)?;
            let entries = sent.entries.iter().map(|(name, node)| match node {
                Node::Object(number) => (&**name, u128::from(*number)),
                Node::Directory(below) => (&**name, below.digest),
            });
            sent.digest = digest_directory(attributes.clone(), entries);
            self.change_directory(Change::Leave { attributes })?;
            self.entered = self.entered.saturating_sub(1);
        }
        self.record_if_last(None, stat.stamp);
        if let Some((parent, name)) = self.parents.pop() {
            self.current = parent;
            self.current.new.push_back((name, Node::Directory(Box::new(sent))));
        } else {
            self.volume.tree = sent;
        }
        Ok(())
    }

    fn link(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let object = self.send_object(entry)?;
        let name = entry.name;
        let old = self.take_old(name);
        if !matches!(old, Some(Node::Object(number)) if number == object) {
            if old.is_some() {
                self.change_directory(Change::Unlink { name })?;
            }
            self.change_directory(Change::Link { object, name })?;
        }
        self.current.new.push_back((name.into(), Node::Object(object)));
        Ok(())
    }

    /// Sends an inode once per pass, however many names it has, and returns its number. Skips one that is settled: the
    /// target has all of it, read under a stamp that any later change must alter.
    fn send_object(&mut self, entry: &Entry<'_>) -> io::Result<u64> {
        let stat = Stat::of(&entry.metadata);
        let now = self.now();
        let sent: &mut SentObject = self.volume.objects.entry(stat.inode).or_default();
        let was_visited = std::mem::replace(&mut sent.is_visited, true);
        if was_visited || sent.settled == Some(stat) {
            return Ok(sent.number);
        }

        // Only a regular file can be changed into whatever file has its inode's number now.
        if sent.contents.is_none() || !entry.metadata.is_file() {
            // Numbers start at 1, so 0 means that the inode is new.
            if sent.number != 0 {
                self.replaced.push(sent.number);
            }
            self.volume.last_object += 1;
            sent.number = self.volume.last_object;
            sent.contents = entry.metadata.is_file().then(SentContents::default);
        }

        let object = sent.number;
        let is_settled = if let Some(contents) = &mut sent.contents {
            self.sender.send(entry, object, contents, now)?;
            contents.is_settled
        } else {
            now.is_some_and(|now| stat.stamp.is_old_at(now))
        };
        sent.settled = is_settled.then_some(stat);

        // The attributes of a file that the next pass reads again can wait until then.
        let is_read_again = self.sender.is_live && !is_settled && sent.contents.is_some();
        if !is_read_again {
            let attributes = Attributes::read(entry)?;
            let blocks = sent.contents.as_ref().map(|contents| contents.blocks.as_slice());
            sent.digest = digest_object(object, entry, attributes.clone(), blocks.unwrap_or_default());
            self.sender
                .channel
                .send_change(Change::Complete { object, attributes })?;
        }

        self.record_if_last(Some(entry.name), stat.stamp);
        Ok(object)
    }

    /// The time, if what is read from now on may settle.
    fn now(&self) -> Option<SystemTime> {
        self.volume.clock.filter(|_| self.sender.is_live).map(|clock| clock())
    }

    fn record_if_last(&mut self, name: Option<&[u8]>, stamp: Stamp) {
        if !self.sender.is_live {
            let names = self.parents.iter().map(|(_, name)| &**name).chain(name);
            self.volume
                .sent_last
                .push((names.map(OsStr::from_bytes).collect(), stamp));
        }
    }

    fn take_old(&mut self, name: &[u8]) -> Option<Node> {
        self.next_old_if(|old| old == name).map(|(_, node)| node)
    }

    fn unlink_while(&mut self, has_vanished: impl Fn(&[u8]) -> bool) -> io::Result<()> {
        while let Some((name, _)) = self.next_old_if(&has_vanished) {
            self.change_directory(Change::Unlink { name: &name })?;
        }
        Ok(())
    }

    fn next_old_if(&mut self, accepts: impl Fn(&[u8]) -> bool) -> Option<(Name, Node)> {
        let entries = &mut self.current.old.entries;
        if accepts(&entries.front()?.0) {
            entries.pop_front()
        } else {
            None
        }
    }

    /// Sends a change to the current directory.
    fn change_directory(&mut self, change: Change<'_>) -> io::Result<()> {
        for (_, name) in &self.parents[self.entered..] {
            self.sender.channel.send_change(Change::Enter { name })?;
        }
        self.entered = self.parents.len();
        self.sender.channel.send_change(change)
    }
}

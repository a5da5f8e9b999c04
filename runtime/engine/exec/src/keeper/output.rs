//! Copies container output to the log and to attached clients.

use std::os::fd::AsFd;
use std::time::SystemTime;

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;

use super::Keeper;
use super::poller::EventSource;
use crate::log::{Stream, format_rfc3339};

/// Maximum chunks of output read after a container exits; enough to empty a full pipe. Without a limit, a
/// process outside the container that holds the pipe could write forever.
const MAX_DRAIN_CHUNKS: usize = 32;

impl Keeper {
    /// Forwards one chunk of a container's output to its log and attached clients.
    pub(super) fn read_output(&mut self, id: &str, stream: Stream) {
        self.read_chunk(id, stream);
    }

    /// Reads one chunk; returns false if no data is available.
    fn read_chunk(&mut self, id: &str, stream: Stream) -> bool {
        let Some(container) = self.containers.get_mut(id) else {
            return false;
        };
        let Some(pipe) = &container.output(stream).pipe else {
            return false;
        };
        let count = match rustix::io::read(&pipe.fd, &mut self.buffer) {
            Ok(0) => {
                self.close_output(id, stream);
                return false;
            }
            Ok(count) => count,
            Err(Errno::AGAIN | Errno::INTR) => return false,
            Err(_) => {
                self.close_output(id, stream);
                return false;
            }
        };
        let bytes = &self.buffer[..count];
        let mut records = Vec::new();
        let time = format_rfc3339(SystemTime::now());
        container.output(stream).lines.push(bytes, &time, &mut records);
        self.has_deadlines |= container.append_to_log(&records);
        self.broadcast_output(id, stream, count);
        true
    }

    /// Closes an output stream and logs its last line, which may lack a newline.
    fn close_output(&mut self, id: &str, stream: Stream) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let output = container.output(stream);
        let Some(mut pipe) = output.pipe.take() else {
            return;
        };
        pipe.unwatch(&mut self.poller);
        let mut records = Vec::new();
        output.lines.finish(&format_rfc3339(SystemTime::now()), &mut records);
        self.has_deadlines |= container.append_to_log(&records);
    }

    /// Drains and closes the output of an exited container.
    pub(super) fn finish_output(&mut self, id: &str) {
        for stream in Stream::BOTH {
            for _ in 0..MAX_DRAIN_CHUNKS {
                if !self.read_chunk(id, stream) {
                    break;
                }
            }
            self.close_output(id, stream);
        }
        if let Some(container) = self.containers.get_mut(id) {
            container.drop_input(&mut self.poller);
            container.terminal = None;
        }
    }

    /// Pauses reading a container's output while any client has too much queued, and resumes afterwards.
    pub(super) fn apply_backpressure(&mut self, id: &str) {
        let full = self.clients.values().any(|client| client.blocks_output_of(id));
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        for stream in Stream::BOTH {
            let Some(pipe) = &mut container.output(stream).pipe else {
                continue;
            };
            match (full, pipe.token) {
                (true, Some(_)) => pipe.unwatch(&mut self.poller),
                (false, None) => {
                    let source = EventSource::Output(id.to_owned(), stream);
                    // Resume polling the output pipe. If epoll is out of memory, this is retried when a
                    // client next reads a chunk.
                    pipe.token = self.poller.watch(pipe.fd.as_fd(), source, EventFlags::IN).ok();
                }
                (true, None) | (false, Some(_)) => {}
            }
        }
    }
}

//! The server beside h2's client, and beside a client that sends frames as it likes.

mod calls;
mod frames;
mod service;

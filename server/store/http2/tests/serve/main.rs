//! Tests the server against the `h2` client and against a raw-frame client.

mod calls;
mod frames;
mod service;

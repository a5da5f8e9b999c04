//! Random numbers from the OS.

use crate::error::NodeError;
use rustix::rand::{GetRandomFlags, getrandom};
use std::io;

/// A random `u64`, in practice unique across members and restarts.
pub(crate) fn random() -> Result<u64, NodeError> {
    let mut bytes = [0; 8];
    let filled =
        getrandom(&mut bytes, GetRandomFlags::empty()).map_err(|errno| NodeError::Random(io::Error::from(errno)))?;
    if filled < bytes.len() {
        return Err(NodeError::Random(io::ErrorKind::UnexpectedEof.into()));
    }
    Ok(u64::from_ne_bytes(bytes))
}

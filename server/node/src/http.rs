//! What every answer over HTTP needs, whatever the API: sockets and their pace, paths, forms, dates, and who may ask.

pub(crate) mod cors;
pub(crate) mod date;
pub(crate) mod form;
pub(crate) mod host_whitelist;
pub(crate) mod path;
mod replayed;
pub(crate) mod socket;
pub(crate) mod timeouts;

pub(crate) use replayed::Replayed;

/// What a connection begins with that speaks HTTP/2.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\n";

/// The longest request target, in bytes; a longer one is 414. The longest key fits.
pub(crate) const MAX_TARGET_BYTES: usize = 8 << 10;

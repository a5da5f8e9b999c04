//! What every answer over HTTP needs, whatever the API: sockets and their pace, paths, forms, dates, and who may ask.

pub(crate) mod cors;
pub(crate) mod date;
pub(crate) mod form;
pub(crate) mod hosts;
pub(crate) mod pace;
pub(crate) mod path;
pub(crate) mod socket;

/// The longest request target, in bytes; a longer one is 414. The longest key fits.
pub(crate) const MAX_TARGET_BYTES: usize = 8 << 10;

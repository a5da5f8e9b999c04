//! Commands on services: why they are found, and what follows them.

pub(crate) mod notify;
pub(crate) mod register;
pub(crate) mod template;
pub(crate) mod why;

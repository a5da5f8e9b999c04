//! Service discovery commands: `notify`, `register`, `template` and `why`.

pub(crate) mod notify;
pub(crate) mod register;
pub(crate) mod template;
pub(crate) mod why;

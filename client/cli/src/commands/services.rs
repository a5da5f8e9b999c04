//! Service discovery commands: `ambassador`, `notify`, `register`, `template` and `why`.

pub(crate) mod ambassador;
pub(crate) mod notify;
#[cfg(target_os = "linux")]
pub(crate) mod register;
mod source;
pub(crate) mod template;
pub(crate) mod why;

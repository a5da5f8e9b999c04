//! Shared by the simulator and the multi-process tests: a register linearizability checker, checks of etcd's
//! v3 guarantees, and a seeded PRNG.
#![forbid(unsafe_code)]

pub mod prng;
mod register;
pub mod v3;

pub use register::{Call, CallResult, Compare, NEVER_RETURNED, Op, RegisterValue, Verdict, check};

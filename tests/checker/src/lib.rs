//! What the simulator and the tests of real processes share: the check whether answers could have come from one
//! register, the rules of etcd's v3 API, and a seeded generator.
#![forbid(unsafe_code)]

pub mod prng;
mod register;
pub mod v3;

pub use register::{Call, CallResult, Compare, NEVER, Op, RegisterValue, Verdict, check};

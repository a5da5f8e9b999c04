//! Build script: keeps the hooks out of every profile that inherits from `release`, even with debug assertions.
#![allow(clippy::print_stdout, reason = "cargo reads it")]

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(debug_profile)");
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-cfg=debug_profile");
        // An older cargo does not set this, which only costs a rebuild of the tests after each commit.
        if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
            println!("cargo::metadata=enabled=1");
        }
    }
}

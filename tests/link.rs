//! Build script: links the unoptimized binary at a fixed address. The tests start it thousands of times, and applying its 300,000
//! relocations is a quarter of a short command's time. Optimized builds stay position-independent.
#![allow(clippy::print_stdout, reason = "cargo reads it")]

fn main() {
    println!("cargo::rerun-if-changed=tests/link.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

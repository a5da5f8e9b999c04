//! The client without the servers. The root package builds the same program for macOS; this one lets the tests on
//! Linux run it.
#![forbid(unsafe_code)]

fn main() {
    berth_cli::without_servers::main()
}

//! See `bellwether-agent --help`. All code is in the library: an async function is compiled in the crate that awaits it,
//! which would compile much of the library's generic code a second time.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    bellwether_agent::program::main()
}

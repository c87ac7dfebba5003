//! See `bellwether-controller --help`. All code is in the library: an async function is compiled in the crate that awaits it,
//! which would compile much of the library's generic code a second time.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    // The pages are embedded here, so that an edit of one does not rebuild the library and all that uses it.
    bellwether_gateway::install_manual(bellwether_gateway::manual_pages!());
    bellwether_controller::program::main()
}

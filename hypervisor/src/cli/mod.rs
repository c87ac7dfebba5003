//! The command line: a standalone VMM, the empty VMM that an agent starts, and the client subcommands.

mod args;
mod client;
mod confine;
mod disk;
mod hardware;
mod host;
mod key;
mod rescue;
mod restore;
mod screen;
mod selftest;

pub use args::Args;

use std::io::Write;
use std::process::ExitCode;

use bellwether_log::EscapedFields;
use bellwether_types::capability;
use bellwether_types::text::Escaped;
use clap::Parser;

use args::{Command, SelftestArgs};

/// Parses the arguments and runs the subcommand.
pub fn main() -> ExitCode {
    bellwether_manual::print_if_asked::<Args>();
    let args = Args::parse();
    install_log(&args.log);
    let outcome = match args.command {
        Command::Run(run) => host::run(run),
        Command::Serve(serve) => host::serve(serve),
        Command::Restore(arguments) => restore::restore(arguments),
        Command::Processor => print_host_cpu(),
        Command::Capabilities => print_capabilities(),
        Command::CheckSecureBoot => check_secure_boot(),
        Command::RescueDisk(arguments) => rescue::run(arguments),
        Command::Selftest(arguments) => selftest(&arguments),
        Command::Client(client) => client::call(client).map(|()| ExitCode::SUCCESS),
    };
    outcome.unwrap_or_else(|error| {
        // Ignore a failed write, because the terminal may be gone.
        let _written = writeln!(std::io::stderr(), "error: {}", Escaped(format_args!("{error:#}")));
        ExitCode::from(crate::base::exit::CODE_ERROR)
    })
}

/// Prints the VMM's capabilities, which the agent reports to the cluster.
fn print_capabilities() -> anyhow::Result<ExitCode> {
    let own = capability::of_vmm();
    let mut capabilities = Vec::from_iter(own.iter().map(String::as_str));
    capabilities.extend(bellwether_broker::firmware::capabilities());
    capabilities.extend(bellwether_jail::swtpm::find().map(|_| capability::TPM));
    capabilities.extend(crate::kvm::hyperv::check().ok().map(|()| capability::HYPERV));
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&capabilities)?)?;
    Ok(ExitCode::SUCCESS)
}

fn check_secure_boot() -> anyhow::Result<ExitCode> {
    crate::devices::flash::ovmf::Ovmf::installed(true)?;
    writeln!(std::io::stdout(), "the firmware enforces Secure Boot")?;
    Ok(ExitCode::SUCCESS)
}

fn print_host_cpu() -> anyhow::Result<ExitCode> {
    let processor = crate::kvm::cpu_model::probe()?;
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&processor)?)?;
    Ok(ExitCode::SUCCESS)
}

fn selftest(args: &SelftestArgs) -> anyhow::Result<ExitCode> {
    let report = selftest::run(args.dir.as_deref());
    if args.json {
        writeln!(std::io::stdout(), "{}", serde_json::to_string(&report)?)?
    } else {
        write!(std::io::stdout(), "{report}")?
    }
    Ok(ExitCode::from(if report.ok {
        crate::base::exit::CODE_OK
    } else {
        crate::base::exit::CODE_ERROR
    }))
}

fn install_log(filter: &str) {
    use tracing_subscriber::EnvFilter;
    let filter = EnvFilter::try_new(filter).unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_env_filter(filter);
    // This fails only in tests, where another subscriber is already installed.
    let _installed_before = log.with_ansi(false).fmt_fields(EscapedFields).try_init();
}

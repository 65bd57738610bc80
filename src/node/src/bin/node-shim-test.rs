//! Replaces the rk executable in this crate's tests. It implements only the hidden subcommands that a node runs.

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    match args.next().as_deref().and_then(|arg| arg.to_str()) {
        Some("shim") => runtime::shim::main(args),
        Some(dataplane::worker::SUBCOMMAND) => dataplane::worker::main(args),
        _ => {
            eprintln!("usage: node-shim-test shim DIRECTORY | data-plane KIND LEVEL");
            ExitCode::from(2)
        }
    }
}

//! Replaces the rk executable in this crate's tests. It implements only the hidden `shim` subcommand.

fn main() {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|arg| arg == "shim") {
        runtime::shim::main(args);
    }
    eprintln!("usage: node-shim-test shim DIRECTORY");
    std::process::exit(2);
}

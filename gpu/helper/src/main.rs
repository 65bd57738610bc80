//! Calls the NVIDIA driver's libraries, which the statically linked rk cannot load, and prints the results.
//!
//! | Command | Library | Output |
//! |---|---|---|
//! | `LIBRARY inventory` | NVML | the GPUs and MIG instances |
//! | `LIBRARY samples` | NVML | their metrics |
//! | `LIBRARY watch BUS...` | NVML | a line for each event of these GPUs, until rk closes the socket |
//! | `LIBRARY cuda-inventory` | libcuda | the GPUs of a host without NVML |
//! | `LIBRARY cuda-test` | libcuda | a `passed` line for each step of the self-test |
//!
//! Each line has a key and a value. A value that the driver does not report has no line. `gpu` and `mig` start a device,
//! and the following lines describe it. The last line is `end`, or `failed CODE FUNCTION TEXT`. The `gpu` crate's build
//! script builds this program, and `gpu/src/nvml_output.rs` parses the output.

mod cuda;
mod nvml;
mod output;
mod sys;

use output::{Failure, emit};
use std::env;
use std::path::PathBuf;

fn main() {
    sys::deny_new_privileges();
    std::panic::set_hook(Box::new(|panic| emit!("failed 0 main {panic}")));
    let mut arguments = env::args_os().skip(1);
    let library = PathBuf::from(arguments.next().unwrap_or_default());
    let arguments: Vec<String> = arguments.map(|argument| argument.to_string_lossy().into_owned()).collect();
    let result = match arguments.split_first().map(|(command, rest)| (command.as_str(), rest)) {
        Some(("inventory", [])) => nvml::inventory::run(&library),
        Some(("samples", [])) => nvml::samples::run(&library),
        Some(("watch", buses)) => nvml::events::watch(&library, buses),
        Some(("cuda-inventory", [])) => cuda::inventory(&library),
        Some(("cuda-test", [])) => cuda::self_test(&library),
        _ => Err(Failure { code: 0, function: "main", text: format!("unknown command {arguments:?}") }),
    };
    match &result {
        Ok(()) => emit!("end"),
        Err(Failure { code, function, text }) => emit!("failed {code} {function} {text}"),
    }
    sys::exit(i32::from(result.is_err()));
}

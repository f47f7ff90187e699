//! The program `peerlimit-server`.

use std::process::ExitCode;

use peerlimit_server::cli::Cli;

fn main() -> ExitCode {
    Cli::from_process().run()
}

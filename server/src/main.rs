//! The program `peerlimit-server`.

use std::process::ExitCode;

use peerlimit_server::cli::Cli;

fn main() -> ExitCode {
    match Cli::from_process().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

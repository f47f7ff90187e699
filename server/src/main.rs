//! The program `peerlimit-server`.

use std::process::ExitCode;

use clap::Parser as _;
use peerlimit_server::cli::Cli;

fn main() -> ExitCode {
    match Cli::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

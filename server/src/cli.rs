//! The commands of the program.

#![allow(clippy::doc_markdown, reason = "the comments are the text of --help")]

use std::{
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use anyhow::{Context as _, bail};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::{
    log, quoted,
    rules::Files,
    serve,
    settings::{Serve, Source, switch, variable},
};

/// Switches of envoyproxy/ratelimit that change answers or protect a port. Ignoring them would hide a fault.
const UNSUPPORTED_SWITCHES: [&str; 5] = [
    "GRPC_SERVER_USE_TLS",
    "QUOTA_MODE",
    "RESPONSE_DYNAMIC_METADATA",
    "LIMIT_PER_UNIT_HEADERS_ENABLED",
    "LIMIT_REQUEST_HEADERS_ENABLED",
];
/// Other such variables, each with the only value that describes this server.
const FIXED_VALUES: [(&str, &str); 4] = [
    ("CONFIG_TYPE", "FILE"),
    ("GRPC_UDS", ""),
    ("WEEK_RATE_LIMIT_RESET_DAY", "Monday"),
    ("YEAR_RATE_LIMIT_START_MONTH", "January"),
];

/// A rate limit server for Envoy, nginx, Caddy and Traefik. Instances share their counts by gossip.
#[derive(Debug, Parser)]
#[command(name = "peerlimit-server", version, args_conflicts_with_subcommands = true)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: Serve,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check rule files as the server would load them, and list their rules
    Check(Source),
}

impl Cli {
    /// Parses the arguments and the environment, or exits with a message. An empty variable counts as unset.
    pub fn from_process() -> Self {
        let is_empty = |arg: &clap::Arg| arg.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
        let command = Self::command().mut_args(|arg| if is_empty(&arg) { arg.env(None::<&str>) } else { arg });
        Self::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit())
    }

    /// Runs the command. The server returns after SIGTERM or Ctrl-C.
    pub fn run(self) -> ExitCode {
        let (last, code) = match self.try_run() {
            Ok(()) => (String::new(), ExitCode::SUCCESS),
            Err(error) => (format!("error: {error:#}\n"), ExitCode::FAILURE),
        };
        log::finish(&last);
        code
    }

    fn try_run(self) -> anyhow::Result<()> {
        if let Some(Command::Check(source)) = self.command {
            return source.check();
        }
        reject_unsupported_variables()?;
        log::start(self.serve.log_level, self.serve.log_format).context("cannot start threads")?;
        warn_of_unknown_variables();
        let runtime = tokio::runtime::Runtime::new().context("cannot start threads")?;
        let result = runtime.block_on(serve::run(self.serve));
        // A read from a hanging volume must not keep the process alive.
        runtime.shutdown_background();
        result
    }
}

impl Source {
    fn check(&self) -> anyhow::Result<()> {
        let files = Files::read(&self.paths()?)?;
        for file in &files.skipped {
            eprintln!("warning: skipped {file:?}, whose name does not end in .yaml or .yml");
        }
        let rules = files.parse(self.dialect())?;
        let (domains, count) = (rules.domain_count(), rules.rules().len());
        match writeln!(io::stdout().lock(), "{rules}valid; domains: {domains}, rules: {count}") {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("cannot write the list"),
            _ => Ok(()),
        }
    }
}

/// Only warns, because Kubernetes sets variables with this prefix for services such as `peerlimit-server-peers`.
fn warn_of_unknown_variables() {
    let command = Cli::command();
    for (name, value) in env::vars_os() {
        let is_known = command.get_arguments().any(|arg| arg.get_env() == Some(name.as_os_str()));
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let is_of_service = name.contains("_SERVICE_") || name.contains("_PORT_") || value.contains("://");
        if name.starts_with("PEERLIMIT_SERVER_") && !is_known && !is_of_service {
            tracing::warn!(?name, "unknown environment variable; ignoring it");
        }
    }
}

fn reject_unsupported_variables() -> anyhow::Result<()> {
    let switches = UNSUPPORTED_SWITCHES.map(|name| (name, variable(name).filter(|value| switch(value) != Ok(false))));
    let others = FIXED_VALUES.map(|(name, only)| (name, variable(name).filter(|it| !it.eq_ignore_ascii_case(only))));
    match switches.into_iter().chain(others).find_map(|(name, value)| Some((name, value?))) {
        Some((name, value)) => bail!("{name}={} is not supported; remove the variable", quoted(&value)),
        None => Ok(()),
    }
}

//! The subcommands. `check` and `explain` read rule files, and the others call the admin port of a server.

#![allow(clippy::doc_markdown, reason = "the comments are the text of --help")]

mod client;
mod text;
mod top;

use std::{
    ffi::OsString,
    fmt::Display,
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use axum::http::Method;
use clap::{Args, Subcommand};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;

use crate::{
    notation,
    proto::{Entry, MAX_ENTRIES},
    quoted,
    rules::{Files, RuleSet},
    settings::{Ports, Serve, Source},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check rule files as the server would load them, and list their rules
    Check {
        /// Rule files, or folders with .yaml files [default: as for the server]
        rules: Vec<PathBuf>,
    },
    /// Show which rule applies to a descriptor, or why none does; needs no server
    Explain {
        /// A rule file, or a folder with .yaml files
        rules: PathBuf,
        #[command(flatten)]
        descriptor: Named,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the rule, the count and the ban of a descriptor
    Usage(OfCount),
    /// Set the count of a descriptor to 0, on all instances
    Reset(OfCount),
    /// Refuse all requests with a descriptor, on all instances
    Ban {
        #[command(flatten)]
        descriptor: Named,
        /// The length of the ban, such as 1h
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        duration: Duration,
        #[command(flatten)]
        client: client::Options,
    },
    /// Lift a ban, on all instances
    Unban {
        #[command(flatten)]
        descriptor: Named,
        #[command(flatten)]
        client: client::Options,
    },
    /// List the descriptors with the most permits and the most refusals in this hour
    Top(top::Options),
    /// Show the problems of an instance, the members of its cluster, their rules and their snapshots
    Status(client::Options),
    /// Let an instance pass /ready/counts without the counts of the cluster. The rollout may then lose them
    WaiveCounts(client::Options),
}

/// The arguments of the commands on a count.
#[derive(Debug, Args)]
pub(crate) struct OfCount {
    #[command(flatten)]
    descriptor: Named,
    /// The limit that the proxy sends inside the descriptor, such as 1000/month or 5/15minute
    #[arg(long)]
    limit: Option<String>,
    #[command(flatten)]
    client: client::Options,
}

/// A descriptor on the command line.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The domain of the rules
    domain: String,
    /// The entries of the descriptor, one in each argument
    #[arg(value_name = "KEY=VALUE", required = true)]
    entries: Vec<OsString>,
}

impl Command {
    /// Runs the command. It uses those of the server's `options` that are global.
    pub(crate) fn run(self, options: Serve) -> anyhow::Result<()> {
        let ports = &options.ports;
        match self {
            Self::Check { rules } => {
                let rules = load(&Source { rules, ..options.source })?;
                rules.warnings().iter().try_for_each(warn)?;
                let (domains, count) = (rules.domain_count(), rules.rules().len());
                print(format_args!("{rules}valid; domains: {domains}, rules: {count}"))
            }
            Self::Explain { rules, descriptor, json } => {
                let rules = load(&Source { rules: vec![rules], ..options.source })?;
                let explanation = rules.explain(&descriptor.domain, &descriptor.entries()?);
                print(if json { serde_json::to_string(&explanation)? } else { text::explanation(&explanation) })
            }
            Self::Usage(count) => count.client.show(ports, Method::GET, &count.path()?, text::counted),
            Self::Reset(count) => count.client.show(ports, Method::DELETE, &count.path()?, text::counted),
            Self::Ban { descriptor, duration, client } => {
                let path = format!("/bans/{}?format=json&duration={}ms", descriptor.path()?, duration.as_millis());
                client.show(ports, Method::PUT, &path, text::ban)
            }
            Self::Unban { descriptor, client } => {
                client.show(ports, Method::DELETE, &format!("/bans/{}?format=json", descriptor.path()?), text::ban)
            }
            Self::Top(top) => top.run(ports),
            Self::Status(client) => client.show(ports, Method::GET, "/status", text::status),
            Self::WaiveCounts(client) => client.show(ports, Method::PUT, "/waive-counts", text::waiver),
        }
    }
}

impl client::Options {
    /// Calls the admin port, and prints its answer.
    fn show<T: DeserializeOwned>(
        &self,
        ports: &Ports,
        method: Method,
        path: &str,
        as_text: fn(&T) -> String,
    ) -> anyhow::Result<()> {
        let body = self.call(ports, &method, path)?;
        let answer = parse(&body)?;
        print(if self.json { body } else { as_text(&answer) })
    }
}

fn parse<T: DeserializeOwned>(body: &str) -> anyhow::Result<T> {
    serde_json::from_str(body).context("the answer is not that of an admin port of this release")
}

impl OfCount {
    fn path(&self) -> anyhow::Result<String> {
        let query = self.limit.as_deref().map(|limit| format!("?limit={}", encoded(limit))).unwrap_or_default();
        Ok(format!("/counts/{}{query}", self.descriptor.path()?))
    }
}

fn encoded(text: &str) -> impl Display {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

impl Named {
    fn path(&self) -> anyhow::Result<String> {
        Ok(format!("{}/{}", encoded(&self.domain), notation::encode(&self.entries()?)))
    }

    fn entries(&self) -> anyhow::Result<Vec<Entry>> {
        let count = self.entries.len();
        ensure!(count <= MAX_ENTRIES, "a descriptor must have at most {MAX_ENTRIES} entries, got {count}");
        // The messages name no value, which may be a secret.
        let entry = |(number, argument): (usize, &OsString)| {
            let bytes = argument.as_encoded_bytes();
            let Some(at @ 1..) = memchr::memchr(b'=', bytes) else {
                bail!("entry {number} must have the form KEY=VALUE")
            };
            let (key, value) = (&bytes[..at], &bytes[at + 1..]);
            if value.split(|byte| *byte == b',').skip(1).any(|part| part.contains(&b'=')) {
                let key = quoted(&String::from_utf8_lossy(key));
                warn(format_args!("the comma is a part of the value of {key}; separate entries with spaces"))?;
            }
            Ok(Entry::new(key, value))
        };
        (1..).zip(&self.entries).map(entry).collect()
    }
}

fn load(source: &Source) -> anyhow::Result<RuleSet> {
    let files = Files::read(&source.paths()?)?;
    for file in &files.skipped {
        warn(format_args!("skipped {file:?}, whose name does not end in .yaml or .yml"))?;
    }
    Ok(files.parse(source.dialect())?)
}

fn print(lines: impl Display) -> anyhow::Result<()> {
    write(io::stdout(), lines)
}

fn warn(warning: impl Display) -> anyhow::Result<()> {
    write(io::stderr(), format_args!("warning: {warning}"))
}

/// A reader that has seen enough, such as `head`, causes no error.
fn write(mut out: impl Write, lines: impl Display) -> anyhow::Result<()> {
    match writeln!(out, "{lines}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("cannot write the result"),
        _ => Ok(()),
    }
}

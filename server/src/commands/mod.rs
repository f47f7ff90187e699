//! The subcommands. `check` and `explain` read rule files, and the others call the admin port of a server.

#![allow(clippy::doc_markdown, reason = "the comments are the text of --help")]

mod text;

use std::{
    ffi::OsString,
    fmt::Display,
    io::{self, Write},
    path::PathBuf,
};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};

use crate::{
    proto::{Entry, MAX_ENTRIES},
    quoted,
    rules::{Files, RuleSet},
    settings::{Serve, Source},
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
        }
    }
}

impl Named {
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

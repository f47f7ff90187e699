//! The flags for TLS. Each port has its own.

use std::path::PathBuf;

use anyhow::{anyhow, bail, ensure};
use clap::{Arg, ArgMatches, Command, value_parser};
use rustls::pki_types::ServerName;

use crate::{
    quoted,
    variables::{switch, variable},
};

const PORTS: [&str; 3] = ["grpc", "http", "admin"];
/// The end of each flag's name, the name of its value, and its help.
const FLAGS: [(&str, &str, &str); 4] = [
    ("tls-cert", "FILE", "Serve TLS with this certificate chain, in PEM"),
    ("tls-key", "FILE", "The private key of that certificate, in PEM"),
    ("client-ca", "FILE", "Require a client certificate from one of these authorities, in PEM"),
    ("client-name", "NAME", "Require this DNS name or IP address in the client certificate"),
];
/// The end of `--help`: what applies to the flags of all ports.
const BOUNDS: &str = "\
TLS on all ports:
  Versions      1.2 and 1.3, without resumed sessions or post-quantum key exchange. A handshake may take 10 s.
  Files         PEM, up to 1 MiB, without a password. One file may have both the chain and the key.
  Keys          RSA of 2,048 to 4,096 bits, P-256, P-384 or Ed25519. An EC key needs its public part and a named curve.
  Certificates  X.509 version 3. No revocation lists. No CA:TRUE for a client, or for a port that a subcommand calls.
  Client names  Alternative names, also under a wildcard. Not the common name, or a URI such as a SPIFFE ID.

  Unusable files, or a certificate outside of its validity, stop the start. Later, the previous files stay in force.
  The server does not verify its own chain, so it accepts a missing or expired intermediate certificate.

  With GRPC_SERVER_USE_TLS=true, the four flags of the gRPC port default to GRPC_SERVER_TLS_CERT, GRPC_SERVER_TLS_KEY,
  GRPC_CLIENT_TLS_CACERT and GRPC_CLIENT_TLS_SAN. PROMETHEUS_ADDR never has TLS.";
/// The switch without which envoyproxy/ratelimit ignores the next variables.
const USE_TLS: &str = "GRPC_SERVER_USE_TLS";
/// Its variables for the gRPC port, in the order of `FLAGS`.
const VARIABLES: [&str; 4] =
    ["GRPC_SERVER_TLS_CERT", "GRPC_SERVER_TLS_KEY", "GRPC_CLIENT_TLS_CACERT", "GRPC_CLIENT_TLS_SAN"];

/// The values of `FLAGS` for each of `PORTS`.
#[derive(Debug)]
pub(crate) struct Options([[Option<PathBuf>; 4]; 3]);

pub(crate) struct Settings {
    pub(super) port: &'static str,
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
    pub(super) client_ca: Option<PathBuf>,
    pub(super) client_name: Option<ServerName<'static>>,
}

impl Options {
    /// Returns the settings of the gRPC, HTTP and admin ports. A port without TLS has none.
    pub(crate) fn settings(&self) -> anyhow::Result<[Option<Settings>; 3]> {
        let [mut grpc, http, admin] = self.0.clone();
        let use_tls = variable(USE_TLS).unwrap_or_default();
        if switch(&use_tls).map_err(|rule| anyhow!("{USE_TLS} {rule}, got {}", quoted(&use_tls)))? {
            for (value, name) in grpc.iter_mut().zip(VARIABLES) {
                *value = value.take().or_else(|| variable(name).map(PathBuf::from));
            }
            let [cert, key, client_ca, client_name] = VARIABLES;
            ensure!(grpc[0].is_some() && grpc[1].is_some(), "{USE_TLS} needs {cert} and {key}");
            ensure!(grpc[2].is_some() || grpc[3].is_none(), "{client_name} needs {client_ca}");
        } else {
            let names: Vec<_> = VARIABLES.into_iter().filter(|name| variable(name).is_some()).collect();
            if !names.is_empty() {
                tracing::warn!(?names, "variables have no effect without {USE_TLS}=true; ignoring them");
            }
        }
        Ok([Settings::new(PORTS[0], grpc)?, Settings::new(PORTS[1], http)?, Settings::new(PORTS[2], admin)?])
    }
}

impl Settings {
    fn new(port: &'static str, values: [Option<PathBuf>; 4]) -> anyhow::Result<Option<Self>> {
        match values {
            [None, None, None, None] => Ok(None),
            [Some(_), Some(_), None, Some(_)] => bail!("--{port}-client-name needs --{port}-client-ca"),
            [Some(cert), Some(key), client_ca, name] => {
                let parse = |name: PathBuf| {
                    let name = name.to_string_lossy();
                    ServerName::try_from(name.trim().to_owned()).map_err(|_| {
                        anyhow!("--{port}-client-name must be one DNS name or IP address, got {}", quoted(&name))
                    })
                };
                Ok(Some(Self { port, cert, key, client_ca, client_name: name.map(parse).transpose()? }))
            }
            _ => bail!("TLS on the {port} port needs both --{port}-tls-cert and --{port}-tls-key"),
        }
    }

    pub(crate) fn checks_clients(&self) -> bool {
        self.client_ca.is_some()
    }
}

impl clap::Args for Options {
    fn augment_args(command: Command) -> Command {
        let flags = PORTS.into_iter().flat_map(|port| FLAGS.map(|flag| (port, flag)));
        command.after_long_help(BOUNDS).args(flags.map(|(port, (end, value, help))| {
            let name = format!("{port}-{end}");
            let variable = format!("PEERLIMIT_SERVER_{}", name.to_uppercase().replace('-', "_"));
            let arg = Arg::new(&name).long(name).env(variable).value_parser(value_parser!(PathBuf));
            arg.value_name(value).help(help).help_heading("TLS")
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Options {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(PORTS.map(|port| FLAGS.map(|(end, ..)| matches.get_one(&format!("{port}-{end}")).cloned()))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|options| *self = options)
    }
}

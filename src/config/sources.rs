//! The sources of settings: text, files and environment variables.

use std::{collections::HashMap, env, path::PathBuf};

use config::{Environment, File, FileFormat, builder::DefaultState};

use super::{Config, ConfigError};

type Sources = config::ConfigBuilder<DefaultState>;

impl Config {
    /// Reads settings from TOML text.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that names the position of a syntax error, or the invalid field. Bounds are checked
    /// later, by [`into_builder`](Self::into_builder).
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        read(sources().add_source(File::from_str(text, FileFormat::Toml)))
    }

    /// Reads settings from YAML text.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`from_toml`](Self::from_toml).
    pub fn from_yaml(text: &str) -> Result<Self, ConfigError> {
        read(sources().add_source(File::from_str(text, FileFormat::Yaml)))
    }

    /// Reads settings from the environment variables whose names start with `prefix` and an underscore. Variables that
    /// Kubernetes sets for services are ignored, such as `PEERLIMIT_SERVICE_HOST`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`from_toml`](Self::from_toml).
    pub fn from_env(prefix: &str) -> Result<Self, ConfigError> {
        Self::from_vars(prefix, env_vars())
    }

    /// Like [`from_env`](Self::from_env), but reads the given variables instead of the environment.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`from_toml`](Self::from_toml).
    pub fn from_vars(prefix: &str, vars: impl IntoIterator<Item = (String, String)>) -> Result<Self, ConfigError> {
        let settings = read(sources().add_source(variables(prefix, vars)));
        settings.map_err(|error| match error {
            ConfigError::Field { path, reason } => {
                let name = format!("{prefix}_{}", path.replace('.', "__").to_uppercase());
                ConfigError::Field { path: name, reason }
            }
            error => error,
        })
    }

    /// Reads settings from a file and from environment variables. The variables have the same names as for
    /// [`from_env`](Self::from_env), and take precedence over the file. The file's extension determines its format:
    /// `.toml`, `.yaml` or `.yml`, in upper or lower case.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`from_toml`](Self::from_toml), and an error if the file cannot be read.
    pub fn from_file_and_env(file: impl Into<PathBuf>, prefix: &str) -> Result<Self, ConfigError> {
        let path = file.into();
        let extension = path.extension().map(|extension| extension.to_ascii_lowercase());
        let file = match extension.as_ref().and_then(|extension| extension.to_str()) {
            Some("toml") => File::from(path).format(FileFormat::Toml),
            Some("yaml" | "yml") => File::from(path).format(FileFormat::Yaml),
            _ => File::from(path),
        };
        read(sources().add_source(file).add_source(variables(prefix, env_vars())))
    }
}

fn sources() -> Sources {
    config::Config::builder()
}

/// Returns the environment variables, skipping any that are not valid Unicode.
fn env_vars() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

pub(super) fn variables(prefix: &str, vars: impl IntoIterator<Item = (String, String)>) -> Environment {
    // `Environment` ignores the case of the prefix, and Kubernetes sets only upper-case names.
    let start = format!("{}_", prefix.to_uppercase());
    let is_setting = |(name, value): &(String, String)| {
        !name.strip_prefix(&start).is_some_and(|setting| is_set_by_kubernetes(setting, value))
    };
    let vars: HashMap<String, String> = vars.into_iter().filter(is_setting).collect();
    Environment::with_prefix(prefix).prefix_separator("_").separator("__").source(Some(vars))
}

/// Returns whether Kubernetes sets this variable for a service. For a service `peerlimit`, Kubernetes sets
/// `PEERLIMIT_SERVICE_HOST`, `PEERLIMIT_SERVICE_PORT`, `PEERLIMIT_PORT=tcp://10.0.0.11:80`,
/// `PEERLIMIT_PORT_80_TCP_ADDR` and others.
fn is_set_by_kubernetes(setting: &str, value: &str) -> bool {
    let has_port = |rest: &str| rest.split('_').next().is_some_and(|port| port.parse::<u16>().is_ok());
    // Never ignore a scope's setting, even if its name looks like a Kubernetes variable, as `SCOPES__PORT_2` does.
    !setting.starts_with("SCOPES__")
        && (setting.ends_with("SERVICE_HOST")
            || setting.contains("SERVICE_PORT")
            || (setting.ends_with("PORT") && value.contains("://"))
            || setting.rsplit_once("PORT_").is_some_and(|(_, rest)| has_port(rest))
            || setting.split_once("PORT_").is_some_and(|(_, rest)| has_port(rest)))
}

pub(super) fn read(sources: Sources) -> Result<Config, ConfigError> {
    let built = sources.build().map_err(|error| ConfigError::Source { reason: error.to_string() })?;
    serde_path_to_error::deserialize(built).map_err(|error| {
        let (path, reason) = (error.path().to_string(), error.into_inner().to_string());
        match reason.strip_prefix("missing configuration field \"").and_then(|rest| rest.strip_suffix('"')) {
            Some(field) => ConfigError::Field { path: field.to_owned(), reason: "missing".to_owned() },
            None => ConfigError::Field { path, reason },
        }
    })
}

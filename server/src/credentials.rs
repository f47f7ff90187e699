//! Files with certificates, keys and tokens.

use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::ensure;
use parking_lot::RwLock;

use crate::follow::{self, Source};

/// The most bytes in a file. A bundle of all public authorities has a quarter of that.
const MAX_FILE_LEN: u64 = 1 << 20;

/// A value that is parsed from a set of files.
pub(crate) trait Credentials: Send + Sync + 'static {
    /// The name in the log and in metrics.
    const KIND: &'static str;

    /// Sets the gauges that describe the value. The recorder drops those that are not set regularly.
    fn record(&self, _port: &'static str) {}
}

/// The text of a file. It has no `Debug`, because it may be a secret.
#[derive(PartialEq)]
pub(crate) struct Text {
    pub(crate) path: PathBuf,
    /// Without byte order marks, and without white space around its lines.
    pub(crate) content: String,
}

impl Text {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        // Opening a pipe would block.
        ensure!(fs::metadata(path)?.is_file(), "not a regular file");
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_FILE_LEN + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= MAX_FILE_LEN, "the file must have at most {MAX_FILE_LEN} bytes");
        // Joined files may have a byte order mark in the middle.
        let content = encoding_rs::UTF_8.decode(&bytes).0.replace('\u{feff}', "");
        ensure!(!content.contains('\0'), "the file must be text, but is binary, or UTF-16 without a byte order mark");
        let lines: Vec<_> = content.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty()).collect();
        Ok(Self { path: path.to_owned(), content: lines.join("\n") })
    }
}

fn read_all(paths: &[PathBuf]) -> Result<Vec<Text>, String> {
    paths.iter().map(|path| Text::read(path).map_err(|error| format!("cannot read {path:?}: {error}"))).collect()
}

/// The last valid value of some files.
pub(crate) struct Current<T>(RwLock<Arc<T>>);

impl<T: Credentials> Current<T> {
    /// Parses the files, and follows them until the process ends. `parse` gets one text for each path.
    pub(crate) fn follow(
        port: &'static str,
        paths: Vec<PathBuf>,
        parse: impl Fn(&[Text]) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<Arc<Self>> {
        let in_force = read_all(&paths).map_err(anyhow::Error::msg)?;
        let current = Arc::new(Self(RwLock::new(Arc::new(parse(&in_force)?))));
        follow::spawn(port, Files { paths, parse, current: Arc::clone(&current) }, in_force)?;
        Ok(current)
    }

    pub(crate) fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read())
    }
}

struct Files<T, P> {
    paths: Vec<PathBuf>,
    parse: P,
    current: Arc<Current<T>>,
}

impl<T: Credentials, P: Fn(&[Text]) -> anyhow::Result<T> + Send + 'static> Source for Files<T, P> {
    const KIND: &'static str = T::KIND;

    type Content = Vec<Text>;

    fn read(&self) -> Result<Vec<Text>, String> {
        read_all(&self.paths)
    }

    fn replace(&self, _in_force: &Vec<Text>, new: &Vec<Text>) -> anyhow::Result<()> {
        let value = (self.parse)(new)?;
        *self.current.0.write() = Arc::new(value);
        Ok(())
    }

    fn record(&self, port: &'static str) {
        self.current.get().record(port);
    }
}

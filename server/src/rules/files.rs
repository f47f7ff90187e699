//! The rule files on disk.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Dialect, LoadError, RuleSet, parse::Parser};

/// The size of all files together, in bytes.
const MAX_BYTES: usize = 8 << 20;
/// The most files and folders, including those that are skipped.
const MAX_ENTRIES: usize = 2_000;
/// The most levels of folders. It also ends a cycle of symbolic links.
const MAX_FOLDER_DEPTH: usize = 8;

/// The contents of rule files at one time.
#[derive(Debug, Default)]
pub struct Files {
    contents: Vec<(PathBuf, Vec<u8>)>,
    /// The visible files in folders whose names do not end in `.yaml` or `.yml`.
    pub skipped: Vec<PathBuf>,
    bytes: usize,
    entries: usize,
}

/// Compares only the rule files, so that other files that come and go delay no reload.
impl PartialEq for Files {
    fn eq(&self, other: &Self) -> bool {
        self.contents == other.contents
    }
}

impl Files {
    /// Reads files, and the YAML files in and below folders. Follows symbolic links, and skips names that start with a
    /// dot, such as the `..data` of Kubernetes.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be read, a folder has no rule file, or a size limit is exceeded.
    pub fn read(paths: &[PathBuf]) -> Result<Self, LoadError> {
        let mut files = Self::default();
        for path in paths {
            let before = files.contents.len();
            files.visit(path, 0)?;
            if files.contents.len() == before {
                return Err(error(path, "the folder has no file whose name ends in .yaml or .yml"));
            }
        }
        Ok(files)
    }

    /// Returns a 48-bit hash of the contents, which a gauge can hold exactly.
    pub fn fingerprint(&self) -> u64 {
        self.contents.iter().fold(0, |hash, (_, bytes)| xxh3_64_with_seed(bytes, hash)) >> 16
    }

    /// Returns the rules of all files.
    ///
    /// # Errors
    ///
    /// Returns the errors of all files, each with its file, line and rule.
    pub fn parse(&self, dialect: Dialect) -> Result<RuleSet, LoadError> {
        let mut parser = Parser::new(dialect);
        for (path, bytes) in &self.contents {
            // Invalid bytes become U+FFFD, which is harmless in a comment.
            parser.add(&shown(path), &encoding_rs::UTF_8.decode(bytes).0);
        }
        Ok(RuleSet { fingerprint: self.fingerprint(), ..parser.finish()? })
    }

    fn visit(&mut self, path: &Path, depth: usize) -> Result<(), LoadError> {
        let failed = |cause: io::Error| error(path, cause);
        let is_yaml = path.extension().is_some_and(|end| ["yaml", "yml"].iter().any(|e| end.eq_ignore_ascii_case(e)));
        if path.is_dir() {
            if depth == MAX_FOLDER_DEPTH {
                return Err(error(path, format!("more than {MAX_FOLDER_DEPTH} levels of folders")));
            }
            self.list(path).map_err(failed)?.iter().try_for_each(|path| self.visit(path, depth + 1))
        } else if is_yaml || depth == 0 {
            self.read_file(path).map_err(failed)
        } else {
            self.skipped.push(path.to_owned());
            Ok(())
        }
    }

    /// Returns the visible entries of a folder, sorted, because the order of wildcards must be the same on all hosts.
    fn list(&mut self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(folder)? {
            self.entries += 1;
            if self.entries > MAX_ENTRIES {
                return Err(io::Error::other(format!("more than {MAX_ENTRIES} files and folders")));
            }
            let entry = entry?;
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                paths.push(entry.path());
            }
        }
        paths.sort();
        Ok(paths)
    }

    fn read_file(&mut self, path: &Path) -> io::Result<()> {
        // Opening a named pipe would block.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let mut bytes = Vec::new();
        self.bytes += File::open(path)?.take((MAX_BYTES - self.bytes + 1) as u64).read_to_end(&mut bytes)?;
        if self.bytes > MAX_BYTES {
            return Err(io::Error::other(format!("the rule files have more than {} MiB together", MAX_BYTES >> 20)));
        }
        self.contents.push((path.to_owned(), bytes));
        Ok(())
    }
}

fn shown(path: &Path) -> String {
    path.to_string_lossy().replace(char::is_control, "?")
}

fn error(path: &Path, cause: impl ToString) -> LoadError {
    LoadError(vec![format!("{}: {}", shown(path), cause.to_string())])
}

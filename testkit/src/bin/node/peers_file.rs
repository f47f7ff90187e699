//! Discovery from a file that a test keeps up to date.

use std::{fs, net::SocketAddr, path::PathBuf};

use peerlimit::{DiscoverError, Discoverer};

pub(crate) struct PeersFile(pub(crate) PathBuf);

impl Discoverer for PeersFile {
    async fn discover(&self) -> Result<Vec<SocketAddr>, DiscoverError> {
        let text = fs::read_to_string(&self.0).map_err(DiscoverError::new)?;
        text.lines().map(|line| line.parse().map_err(DiscoverError::new)).collect()
    }
}

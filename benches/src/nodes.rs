//! Real nodes on loopback, with a secret and the system's clock.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use peerlimit::{Builder, Limiter, Secrets, StaticDiscoverer};

pub async fn start(builder: Builder) -> Limiter {
    let secrets = Secrets::new([[7; 32]]).expect("a valid secret");
    builder.bind(SocketAddr::from(([127, 0, 0, 1], 0))).secret(secrets).start().await.expect("a node on loopback")
}

/// Returns a node and its peer.
pub async fn pair(builder: impl Fn() -> Builder) -> [Limiter; 2] {
    let node = start(builder()).await;
    let peer = start(builder().discover(StaticDiscoverer::new(node.local_addr().map(|addr| addr.to_string())))).await;
    let deadline = Instant::now() + Duration::from_secs(30);
    while node.members().len() < 2 {
        assert!(Instant::now() < deadline, "the peer did not join in time");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    [node, peer]
}

/// Passes on a node with one idle peer. The tasks of the nodes do not run meanwhile.
pub fn with_peer<T>(work: impl FnOnce(&Limiter) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let [node, _peer] = runtime.block_on(pair(|| Limiter::builder(crate::calls::AMPLE)));
    runtime.block_on(node.ready());
    work(&node)
}

//! Three nodes in virtual time, each of which serves the guide's handler for axum behind one proxy.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use axum::{Router, body::Body, extract::ConnectInfo, http::Request};
use peerlimit::{Limiter, Quota};
use peerlimit_testkit::virtual_net::{Network, Process, network};
use tokio::task::JoinHandle;
use tower::ServiceExt as _;

pub(super) use page::logins::KnownDevice;

#[allow(dead_code, unreachable_pub, reason = "the guide prints a program")]
mod page {
    pub mod logins {
        include!("printed/logins.rs");
        include!("printed/reset.rs");

        /// Takes as long as a password hash. The password `outage` finds no database.
        async fn verify(_name: &str, password: &str) -> Option<bool> {
            tokio::time::sleep(std::time::Duration::from_millis(250)).await;
            (password != "outage").then_some(password == "secret")
        }

        mod closed {
            include!("printed/closed.rs");

            impl super::Logins {
                pub fn with_closed_accounts(limiter: &Limiter) -> Self {
                    Self { accounts: accounts(limiter), ..Self::new(limiter) }
                }
            }
        }
    }

    include!("printed/axum.rs");

    pub fn app(logins: Logins) -> Router {
        Router::new().route("/login", post(login)).with_state((logins, 1))
    }
}

use page::logins::Logins;

/// Clones share the nodes.
#[derive(Clone)]
pub(super) struct Fleet {
    pub(super) network: Network,
    nodes: Arc<[Node; 3]>,
    /// The load balancer chooses among this many nodes in turn.
    serving: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
}

struct Node {
    app: Router,
    process: Process,
    limiter: Limiter,
}

pub(super) struct Answer {
    pub(super) status: u16,
    /// In seconds; 0 without the header.
    pub(super) retry_after: u64,
}

/// Returns a login as the proxy forwards it. Its client has forged another address.
pub(super) fn login(client: IpAddr, name: &str, password: &str) -> Request<Body> {
    let request = Request::post("/login").extension(ConnectInfo(SocketAddr::from(([10, 0, 0, 1], 4_000))));
    let request = request.header("x-forwarded-for", format!("203.0.113.9, {client}"));
    request.body(format!("{name}:{password}").into()).unwrap()
}

impl Fleet {
    pub(super) async fn start() -> Self {
        Self::serving(Logins::new).await
    }

    pub(super) async fn with_closed_accounts() -> Self {
        Self::serving(Logins::with_closed_accounts).await
    }

    async fn serving(logins: fn(&Limiter) -> Logins) -> Self {
        let network = network();
        let (limiters, processes) = network.settled_cluster::<3>(|| Limiter::builder(Quota::per_second(1))).await;
        let nodes = std::array::from_fn(|at| Node {
            app: page::app(logins(&limiters[at])),
            process: processes[at].clone(),
            limiter: limiters[at].clone(),
        });
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        Self { network, nodes: Arc::new(nodes), serving: Arc::new(3.into()), requests: Arc::default() }
    }

    /// Sends a request to the next node. Aborting the task hangs up.
    pub(super) fn begin(&self, request: Request<Body>) -> JoinHandle<Answer> {
        let node = &self.nodes[self.requests.fetch_add(1, Relaxed) % self.serving.load(Relaxed)];
        let response = node.app.clone().oneshot(request);
        node.process.spawn(async {
            let response = response.await.unwrap();
            let wait = response.headers().get("retry-after");
            let retry_after = wait.map_or(0, |wait| wait.to_str().unwrap().parse().unwrap());
            Answer { status: response.status().as_u16(), retry_after }
        })
    }

    pub(super) async fn status(&self, request: Request<Body>) -> u16 {
        self.begin(request).await.unwrap().status
    }

    pub(super) async fn reset(&self, client: IpAddr, name: &str) {
        Logins::new(&self.nodes[0].limiter).reset(client, name).await.unwrap();
    }

    pub(super) fn last_process(&self) -> &Process {
        &self.nodes[2].process
    }

    /// Kills the last node, which then gets no more requests.
    pub(super) fn crash(&self) {
        self.last_process().kill();
        self.serving.store(2, Relaxed);
    }
}

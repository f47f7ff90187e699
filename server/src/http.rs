//! HTTP/1 connections, and the routes of the HTTP port.
//!
//! `axum::serve` has no timeout, and rejects a request with more than 100 header fields.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use axum::{
    Router,
    http::{HeaderValue, Request, header::CACHE_CONTROL},
    response::Response,
};
use hyper::{body::Incoming, server::conn::http1};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::watch;
use tokio_io_timeout::TimeoutWriter;
use tower::ServiceExt as _;

use crate::{decide::Decider, envoy, forward_auth, json, listener::Listener};

/// The most header fields in a request. A proxy passes on all fields of its client.
const MAX_FIELDS: usize = 1_024;
/// How long a connection may wait for the whole head of its next request. Proxies close idle connections sooner, so
/// they never send a request just as the server closes.
const HEAD_TIMEOUT: Duration = Duration::from_mins(3);
/// How long a response may wait for a client that does not read. Hyper has no such limit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The requests that a port answers.
pub trait Routes: Send + Sync + 'static {
    /// Returns the response to a request.
    fn answer(&self, request: Request<Incoming>) -> impl Future<Output = Response> + Send;
}

impl Routes for Router {
    async fn answer(&self, request: Request<Incoming>) -> Response {
        let Ok(response) = self.clone().oneshot(request).await;
        response
    }
}

/// The routes of the HTTP port. Decisions are not in the router, which would take a sixth of their instructions.
pub(crate) struct Decisions {
    pub(crate) envoy: Arc<envoy::Service>,
    pub(crate) forward_auth: forward_auth::Service,
    pub(crate) others: Router,
}

impl Routes for Decisions {
    async fn answer(&self, request: Request<Incoming>) -> Response {
        let path = request.uri().path();
        if path == "/json" {
            json::call(&self.envoy, request).await
        } else if let Some(route) = self.forward_auth.route(path) {
            self.forward_auth.call(route, request).await
        } else {
            self.others.answer(request).await
        }
    }
}

/// Serves connections until `stop` changes, and then waits for the requests in progress.
pub async fn serve(listener: Listener, routes: impl Routes, decider: Arc<Decider>, stop: watch::Receiver<()>) {
    let routes = Arc::new(routes);
    let mut settings = http1::Builder::new();
    settings.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_headers(MAX_FIELDS);
    let connect = move |stream, mut stop: watch::Receiver<()>| {
        let service = hyper::service::service_fn(move |request| {
            let routes = Arc::clone(&routes);
            async move { Ok::<_, Infallible>(uncacheable(routes.answer(request).await)) }
        });
        let mut stream = TimeoutWriter::new(stream);
        stream.set_timeout(Some(WRITE_TIMEOUT));
        let connection = settings.serve_connection(TokioIo::new(Box::pin(stream)), service);
        async move {
            let mut connection = pin!(connection);
            let result = tokio::select! {
                // Hyper's shutdown drops a request that has arrived, but is still unread.
                biased;
                result = connection.as_mut() => result,
                _ = stop.changed() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            match result {
                Err(error) if error.is_parse() => decider.note_invalid(&error),
                Err(error) => tracing::debug!(%error, "connection closed"),
                Ok(()) => {}
            }
        }
    };
    listener.serve(stop, connect).await;
}

/// A proxy that caches one admission would admit all further requests.
fn uncacheable(mut response: Response) -> Response {
    response.headers_mut().insert(CACHE_CONTROL, const { HeaderValue::from_static("no-store") });
    response
}

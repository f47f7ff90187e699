//! HTTP/1 connections. `axum::serve` has no timeout, and rejects a request with more than 100 header fields.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, header::CACHE_CONTROL},
    response::Response,
};
use hyper::{body::Incoming, server::conn::http1};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::watch;
use tower::{Service as _, ServiceExt as _};

use crate::{decide::Decider, listener::Listener};

/// The most header fields in a request. A proxy passes on all fields of its client.
const MAX_FIELDS: usize = 1_024;
/// How long a connection may wait for the whole head of its next request. Proxies close idle connections sooner, so
/// they never send a request just as the server closes.
const HEAD_TIMEOUT: Duration = Duration::from_secs(180);

/// Serves connections until `stop` changes, and then waits for the requests in progress.
pub async fn serve<S>(listener: Listener, routes: S, decider: Arc<Decider>, stop: watch::Receiver<()>)
where
    S: tower::Service<Request, Response = Response, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let mut settings = http1::Builder::new();
    settings.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_headers(MAX_FIELDS);
    let connect = move |stream, mut stop: watch::Receiver<()>| {
        // All routes are always ready.
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            routes.clone().map_response(uncacheable).call(request.map(Body::new))
        });
        let connection = settings.serve_connection(TokioIo::new(stream), service);
        async move {
            let mut connection = pin!(connection);
            let result = tokio::select! {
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

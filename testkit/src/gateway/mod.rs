//! A service in axum that sells the tokens of a model, and its clients. They talk through streams in memory, so a test
//! can run in virtual time.

mod endings;

use std::{future::pending, io, panic::resume_unwind, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::Path,
    response::{
        IntoResponse,
        sse::{Event, KeepAlive, Sse},
    },
    routing::get,
    serve::Listener,
};
use http::{HeaderName, StatusCode};
use peerlimit::{
    Configured, Limiter, Quota, RateLimiter, Reservation, Window,
    http::{Limit, Limits, RateLimitLayer, key, key::KeyExtractor},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::{Stream, StreamExt as _};

use crate::virtual_net::{DELIVERY_TIME, ready_nodes};

pub use endings::check_endings;

/// The permits that a metered request holds at first.
pub const MAXIMUM: u64 = 500;
pub const QUOTA: Quota = Quota::per_calendar(1_000_000, Window::Year);
/// The time between two tokens.
pub const PACE: Duration = Duration::from_millis(5);

pub type Taken = Extension<Reservation>;

/// The kinds of scopes that need no store.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Approximate,
    Exact,
    MostlyLocal,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Approximate, Self::Exact, Self::MostlyLocal];

    /// Returns a handle for the node's scope of this kind.
    pub fn handle(self, node: &Limiter) -> Configured {
        let scope = node.scope(&format!("{self:?}"), QUOTA);
        let exact = || scope.exact().timeout(Duration::from_secs(5)).unwrap();
        match self {
            Self::Approximate => scope.into(),
            Self::Exact => exact().into(),
            Self::MostlyLocal => exact().mostly_local().into(),
        }
    }

    /// Starts two nodes in virtual time. Returns the first node, its handle, and the handle of its peer.
    pub async fn cluster(self) -> (Limiter, Configured, Configured) {
        let nodes = ready_nodes::<2>(|| Limiter::builder(QUOTA)).await;
        let [own, peer] = nodes.each_ref().map(|node| self.handle(node));
        sleep(DELIVERY_TIME).await;
        (nodes[0].clone(), own, peer)
    }
}

/// Returns a limit whose key is the header field `customer`.
pub fn by_customer<L>(limiter: L) -> Limit<L, impl KeyExtractor + use<L>>
where
    L: RateLimiter + Clone + Send + Sync + 'static,
{
    Limit::new(limiter, key::header(HeaderName::from_static("customer")))
}

/// Returns a layer that meters each customer's requests.
pub fn metering<L>(limiter: L) -> RateLimitLayer<impl Limits<Limiter = L> + use<L>>
where
    L: RateLimiter + Clone + Send + Sync + 'static,
{
    RateLimitLayer::limits(by_customer(limiter).meter(|_| MAXIMUM))
}

/// Returns a stream of `count` tokens, which then `ends`, `ends_later`, `stalls`, `breaks` or `panics`.
pub fn tokens(count: usize, end: String) -> impl Stream<Item = io::Result<&'static str>> + Send + use<> {
    let tokens = tokio_stream::iter(std::iter::repeat_n("token", count)).throttle(PACE).map(Ok);
    let end = tokio_stream::once(end).then(async |end| match &*end {
        "ends" => None,
        "ends_later" => {
            sleep(PACE).await;
            None
        }
        "stalls" => pending().await,
        "breaks" => Some(Err(io::Error::other("the model has failed"))),
        "panics" => panic_silently(),
        _ => panic!("unknown end: {end}"),
    });
    tokens.chain(end.filter_map(|error| error))
}

/// Like [`tokens`], but adds each token to the cost.
pub fn metered_tokens(
    reservation: Reservation,
    count: usize,
    end: String,
) -> impl Stream<Item = io::Result<&'static str>> + Send + use<> {
    tokens(count, end).map(move |token| token.inspect(|_| reservation.add_cost(1)))
}

/// Streams [`tokens`], and spends each before it is sent. A failure breaks the stream.
async fn spends(Extension(budget): Taken, Path((count, end)): Path<(usize, String)>) -> Body {
    Body::from_stream(tokens(count, end).then(move |token| {
        let budget = budget.clone();
        async move {
            let token = token?;
            budget.spend(1).await.map(|()| token).map_err(io::Error::other)
        }
    }))
}

/// Returns a body of two [`tokens`] that holds the reservation, but adds no cost.
pub fn forgetful(reservation: Taken, end: &str) -> Body {
    Body::from_stream(tokens(2, end.into()).map(move |token| {
        let _held = &reservation;
        token
    }))
}

/// Panics without a message in the test's output.
pub fn panic_silently() -> ! {
    resume_unwind(Box::new("a fault of the service"))
}

/// Streams [`metered_tokens`] as events. With the end `queues` or `is_down`, the model does not even begin.
pub async fn answer(Extension(reservation): Taken, Path((count, end)): Path<(usize, String)>) -> impl IntoResponse {
    match &*end {
        "queues" => pending().await,
        "is_down" => return Err(StatusCode::BAD_GATEWAY),
        _ => {}
    }
    let events = metered_tokens(reservation, count, end).map(|token| token.map(|token| Event::default().data(token)));
    Ok(Sse::new(events).keep_alive(KeepAlive::new()))
}

/// Returns a router with [`answer`] at paths such as `/40/ends`. The stream of `/spends/40/ends` uses `spend`.
pub fn model() -> Router {
    Router::new().route("/{count}/{end}", get(answer)).route("/spends/{count}/{end}", get(spends))
}

/// Waits until the customer's count is `expected`. Panics if that takes more than 30 seconds.
pub async fn assert_count(handle: &Configured, customer: &str, expected: u64) {
    // Before this time, a peer may count 0 only because it lacks the request.
    sleep(DELIVERY_TIME).await;
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let used = handle.usage(customer).await.unwrap().used;
        if used == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{customer}: the count is {used}, not {expected}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// A running server.
#[derive(Clone)]
pub struct Gateway(mpsc::UnboundedSender<DuplexStream>);

struct Connections(mpsc::UnboundedReceiver<DuplexStream>);

impl Listener for Connections {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        let Some(connection) = self.0.recv().await else { return pending().await };
        (connection, ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Gateway {
    pub fn serve(app: Router) -> Self {
        let (connect, connections) = mpsc::unbounded_channel();
        tokio::spawn(async { axum::serve(Connections(connections), app).await });
        Self(connect)
    }

    /// Opens a connection, whose buffer no answer fills.
    pub fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(1 << 24);
        self.0.send(server).unwrap();
        client
    }

    /// Sends a request such as `GET /40/ends` in HTTP/1.1.
    pub async fn send(&self, request: &str, customer: &str) -> Client {
        self.send_with(request, customer, "connection: close").await
    }

    /// Like [`send`](Self::send), with other header fields.
    pub async fn send_with(&self, request: &str, customer: &str, fields: &str) -> Client {
        let mut connection = self.connect();
        let head = format!("{request} HTTP/1.1\r\nhost: gateway\r\ncustomer: {customer}\r\n{fields}\r\n\r\n");
        connection.write_all(head.as_bytes()).await.unwrap();
        Client { connection, received: Vec::new() }
    }
}

/// A connection with one request.
pub struct Client {
    pub connection: DuplexStream,
    received: Vec<u8>,
}

impl Client {
    /// Returns all that the client has read, including the head.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.received).into_owned()
    }

    pub fn tokens(&self) -> u64 {
        self.text().split_once("\r\n\r\n").map_or(0, |(_head, body)| body.matches("token").count() as u64)
    }

    /// Reads until the client has at least `count` tokens.
    pub async fn read_tokens(&mut self, count: u64) {
        while self.tokens() < count {
            assert_ne!(self.connection.read_buf(&mut self.received).await.unwrap(), 0, "closed: {}", self.text());
        }
    }

    /// Reads until the server closes the connection.
    pub async fn read_to_end(mut self) -> Self {
        self.connection.read_to_end(&mut self.received).await.unwrap();
        self
    }

    /// Disconnects, and reads what the server has sent until then.
    pub async fn hang_up(mut self) -> Self {
        self.connection.shutdown().await.unwrap();
        self.read_to_end().await
    }
}

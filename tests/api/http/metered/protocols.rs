//! Metered answers in HTTP/2, a WebSocket, a gRPC stream, and a compressed body.

use std::{
    io::{self, Write as _},
    pin::{Pin, pin},
};

use axum::{
    Router,
    body::Body,
    extract::{
        Path, WebSocketUpgrade,
        ws::{Message, WebSocket},
    },
    routing::get,
};
use flate2::write::GzDecoder;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::{
    body::Incoming,
    client::conn::http2::{SendRequest, handshake},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use peerlimit::{Configured, Reservation};
use peerlimit_testkit::gateway::{
    Client, Gateway, MAXIMUM, Taken, assert_count, forgetful, metered_tokens, metering, model, tokens,
};
use tokio::{
    io::{AsyncWriteExt as _, copy_bidirectional, duplex},
    task::AbortHandle,
    time::timeout,
};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, Endpoint, Server},
};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_client::HealthClient,
    health_server::{Health, HealthServer},
};
use tower::service_fn;
use tower_http::compression::CompressionLayer;

use super::{SECOND, local};

/// A connection in HTTP/2.
struct Http2 {
    requests: SendRequest<Body>,
    /// The task that carries the bytes.
    link: AbortHandle,
}

impl Http2 {
    async fn connect(app: Router) -> Self {
        let (mut server, (client, mut relayed)) = (Gateway::serve(app).connect(), duplex(1 << 16));
        let link = tokio::spawn(async move { copy_bidirectional(&mut relayed, &mut server).await }).abort_handle();
        let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
        tokio::spawn(connection);
        Self { requests, link }
    }

    /// Sends a request, whose path is also the name of its customer.
    fn get(&mut self, path: &str) -> impl Future<Output = hyper::Result<Response<Incoming>>> + use<> {
        let request = Request::get(format!("http://gateway{path}")).header("customer", path);
        self.requests.send_request(request.header("accept-encoding", "gzip").body(Body::empty()).unwrap())
    }
}

/// Reads until the body ends, fails or stalls.
async fn read(body: &mut Incoming) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Ok(Some(Ok(frame))) = timeout(SECOND, body.frame()).await {
        bytes.extend(frame.into_data().unwrap());
    }
    bytes
}

fn count_tokens(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).matches("token").count() as u64
}

#[tokio::test(start_paused = true)]
async fn http2_stream_that_ends_or_fails_costs_its_tokens() {
    let limit = local();
    let mut client = Http2::connect(model().layer(metering(limit.clone()))).await;
    for (path, cost) in [("/40/ends", 40), ("/0/ends", 0), ("/40/breaks", 40), ("/40/panics", 40)] {
        let mut response = client.get(path).await.unwrap();
        assert_eq!(count_tokens(&read(response.body_mut()).await), cost, "{path}");
        assert_count(&limit, path, cost).await;
    }
}

#[tokio::test(start_paused = true)]
async fn http2_reset_ends_one_stream_and_the_loss_of_the_connection_ends_all() {
    let limit = local();
    let mut client = Http2::connect(model().layer(metering(limit.clone()))).await;
    let [reset_early, _lost_early] = ["/1/queues", "/2/queues"].map(|path| client.get(path));
    let mut reset = client.get("/30/stalls").await.unwrap();
    let mut lost = client.get("/40/stalls").await.unwrap();
    assert_eq!([read(reset.body_mut()).await, read(lost.body_mut()).await].map(|bytes| count_tokens(&bytes)), [30, 40]);

    drop((reset_early, reset));
    for (path, cost) in [("/1/queues", 0), ("/30/stalls", 30), ("/2/queues", MAXIMUM), ("/40/stalls", MAXIMUM)] {
        assert_count(&limit, path, cost).await;
    }
    client.link.abort();
    assert_count(&limit, "/2/queues", 0).await;
    assert_count(&limit, "/40/stalls", 40).await;
}

/// Returns a service that compresses its plain text inside the limit, and one that does so outside.
fn compressing(limits: [&Configured; 2]) -> [Router; 2] {
    let text = async |reservation: Taken, Path((count, end)): Path<(usize, String)>| {
        Body::from_stream(metered_tokens(reservation.0, count, end))
    };
    let app = Router::new()
        .route("/{count}/{end}", get(text))
        .route("/forgets", get(async |taken: Taken| forgetful(taken, "ends")));
    [
        app.clone().layer(CompressionLayer::new()).layer(metering(limits[0].clone())),
        app.layer(metering(limits[1].clone())).layer(CompressionLayer::new()),
    ]
}

#[tokio::test(start_paused = true)]
async fn compressed_stream_costs_its_tokens() {
    let limits = [local(), local()];
    for (app, limit) in compressing(limits.each_ref()).into_iter().zip(&limits) {
        let mut client = Http2::connect(app).await;
        for (path, delivered, cost) in [
            ("/40/ends", 40, 40),
            ("/0/ends", 0, 0),
            ("/0/ends_later", 0, 0),
            ("/40/breaks", 40, 40),
            ("/40/stalls", 40, 40),
            ("/0/stalls", 0, 0),
            ("/forgets", 2, 0),
        ] {
            let mut response = client.get(path).await.unwrap();
            assert_eq!(response.headers()["content-encoding"], "gzip");
            let mut text = GzDecoder::new(Vec::new());
            text.write_all(&read(response.body_mut()).await).and_then(|()| text.flush()).unwrap();
            assert_eq!(count_tokens(text.get_ref()), delivered, "{path}");
            drop(response);
            assert_count(limit, path, cost).await;
        }
    }
}

/// A message without text. A client must mask it.
const PROMPT: [u8; 6] = [0x81, 0x80, 0, 0, 0, 0];
const CLOSE: [u8; 6] = [0x88, 0x80, 0, 0, 0, 0];

async fn open_socket(gateway: &Gateway, customer: &str) -> Client {
    let fields = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: a2V5";
    let client = gateway.send_with("GET /", customer, fields).await;
    tokio::time::sleep(SECOND).await;
    client
}

/// Sends 40 tokens, unless the client leaves.
async fn reply(socket: &mut WebSocket, reservation: &Reservation) {
    let mut tokens = pin!(tokens(40, "ends".into()));
    while let Some(Ok(token)) = tokens.next().await
        && socket.send(Message::text(token)).await.is_ok()
    {
        reservation.add_cost(1);
    }
}

#[tokio::test(start_paused = true)]
async fn websocket_holds_the_reservation_of_the_layer_until_it_ends() {
    let chat = async |reservation: Taken, upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async move |mut socket| {
            while let Some(Ok(Message::Text(_))) = socket.recv().await {
                reply(&mut socket, &reservation).await;
            }
        })
    };
    let limit = local();
    let gateway = Gateway::serve(Router::new().route("/", get(chat)).layer(metering(limit.clone())));

    let mut client = open_socket(&gateway, "closes").await;
    client.connection.write_all(&[PROMPT, PROMPT].concat()).await.unwrap();
    client.read_tokens(80).await;
    assert_count(&limit, "closes", MAXIMUM).await;
    client.connection.write_all(&CLOSE).await.unwrap();
    assert_count(&limit, "closes", 80).await;

    let mut client = open_socket(&gateway, "leaves").await;
    client.connection.write_all(&PROMPT).await.unwrap();
    client.read_tokens(10).await;
    drop(client);
    assert_count(&limit, "leaves", 10).await;

    drop(open_socket(&gateway, "never asks").await);
    assert_count(&limit, "never asks", 0).await;
}

#[tokio::test(start_paused = true)]
async fn websocket_meters_each_reply_on_its_own() {
    let limit = local();
    let handle = limit.clone();
    let chat = async |upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async move |mut socket| {
            while let Some(Ok(Message::Text(_))) = socket.recv().await {
                let (_, reservation) = handle.meter("ann", MAXIMUM).await.unwrap();
                reply(&mut socket, &reservation).await;
            }
        })
    };
    let mut client = open_socket(&Gateway::serve(Router::new().route("/", get(chat))), "ann").await;
    client.connection.write_all(&PROMPT).await.unwrap();
    assert_count(&limit, "ann", 40).await;

    client.connection.write_all(&PROMPT).await.unwrap();
    client.read_tokens(50).await;
    assert_eq!(limit.scope().usage("ann").used, 40 + MAXIMUM);
    drop(client);
    assert_count(&limit, "ann", 50).await;
}

/// A gRPC service with a server stream. The request has its count and its end, as in `40 ends`, and can add `forgets`.
struct Model;

#[tonic::async_trait]
impl Health for Model {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        _: tonic::Request<HealthCheckRequest>,
    ) -> tonic::Result<tonic::Response<HealthCheckResponse>> {
        Err(Status::unavailable("the model is down"))
    }

    async fn watch(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> tonic::Result<tonic::Response<Self::WatchStream>> {
        let reservation: Reservation = request.extensions().get().cloned().unwrap();
        let words = Vec::from_iter(request.get_ref().service.split(' '));
        let forgets = words.contains(&"forgets");
        let messages = tokens(words[0].parse().unwrap(), words[1].into()).map(move |token| {
            token?;
            if !forgets {
                reservation.add_cost(1);
            }
            Ok(HealthCheckResponse::default())
        });
        Ok(tonic::Response::new(Box::pin(messages)))
    }
}

async fn connect_to_tonic(limit: &Configured) -> HealthClient<Channel> {
    let (client, server) = duplex(1 << 16);
    let incoming = tokio_stream::once(io::Result::Ok(server)).chain(tokio_stream::pending());
    let service = Server::builder().layer(metering(limit.clone())).add_service(HealthServer::new(Model));
    tokio::spawn(service.serve_with_incoming(incoming));
    let mut client = Some(TokioIo::new(client));
    let connector = service_fn(move |_| std::future::ready(client.take().ok_or("only one connection")));
    HealthClient::new(Endpoint::from_static("http://gateway").connect_with_connector(connector).await.unwrap())
}

/// Returns a request whose text is also the name of its customer.
fn call(text: &str) -> tonic::Request<HealthCheckRequest> {
    let mut request = tonic::Request::new(HealthCheckRequest { service: text.into() });
    request.metadata_mut().insert("customer", text.parse().unwrap());
    request
}

/// Returns the number of messages, and the status. The client cancels a call that stalls.
async fn receive(mut stream: Streaming<HealthCheckResponse>) -> (u64, Code) {
    let mut messages = 0;
    loop {
        match timeout(SECOND, stream.message()).await {
            Ok(Ok(Some(_))) => messages += 1,
            Ok(Ok(None)) => return (messages, Code::Ok),
            Ok(Err(status)) => return (messages, status.code()),
            Err(_) => return (messages, Code::Cancelled),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tonic_stream_costs_its_messages() {
    let limit = local();
    let mut client = connect_to_tonic(&limit).await;
    for (text, received, cost) in [
        ("40 ends", (40, Code::Ok), 40),
        ("0 ends", (0, Code::Ok), 0),
        ("40 breaks", (40, Code::Unknown), 40),
        ("0 breaks", (0, Code::Unknown), 0),
        ("40 stalls", (40, Code::Cancelled), 40),
        ("0 stalls", (0, Code::Cancelled), 0),
        ("2 ends forgets", (2, Code::Ok), 0),
        ("2 breaks forgets", (2, Code::Unknown), 0),
    ] {
        assert_eq!(receive(client.watch(call(text)).await.unwrap().into_inner()).await, received, "{text}");
        assert_count(&limit, text, cost).await;
    }
    assert_eq!(client.check(call("fails at once")).await.unwrap_err().code(), Code::Unavailable);
    assert_count(&limit, "fails at once", 0).await;
}

//! A service that records what it receives, over HTTP and `FastCGI`.

use std::{
    mem,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use axum::{
    Router,
    body::to_bytes,
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use xxhash_rust::xxh3::xxh3_64;

use super::programs::Service;

/// The message that a WebSocket expects: `Hi`, in a text frame with a mask of zeros.
pub(super) const CLIENT_FRAME: &[u8; 8] = b"\x81\x82\0\0\0\0Hi";

type Records = Arc<Mutex<Vec<String>>>;

/// `/password` demands `ann:secret`, `/gone` does not exist, and `/socket` is a WebSocket that echoes one message.
/// The script `/private.php` answers with 403.
pub(super) struct Recorder {
    pub(super) service: Service,
    pub(super) fastcgi: SocketAddr,
    records: Records,
}

impl Recorder {
    pub(super) fn start() -> Self {
        let records = Records::default();
        let service = Service::with_routes(Router::new().fallback(answer_http).with_state(Arc::clone(&records)));
        let listener = service.runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).unwrap();
        let fastcgi = listener.local_addr().unwrap();
        let shared = Arc::clone(&records);
        service.runtime.spawn(async move {
            loop {
                answer_fastcgi(listener.accept().await.unwrap().0, &shared).await;
            }
        });
        Self { service, fastcgi, records }
    }

    /// Returns the requests since the last call.
    pub(super) fn take(&self) -> Vec<String> {
        mem::take(&mut self.records.lock())
    }
}

async fn answer_http(State(records): State<Records>, mut request: Request) -> Response {
    let upgrade = hyper::upgrade::on(&mut request);
    let (head, body) = request.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let mut fields: Vec<_> = head.headers.iter().map(|(name, value)| format!("{name}: {value:?}")).collect();
    fields.sort();
    records.lock().push(format!("{} {} {fields:?} {:x}", head.method, head.uri, xxh3_64(&body)));
    let has_password = head.headers.get("authorization").is_some_and(|value| value == "Basic YW5uOnNlY3JldA==");
    match head.uri.path() {
        "/password" if !has_password => StatusCode::UNAUTHORIZED.into_response(),
        "/gone" => StatusCode::NOT_FOUND.into_response(),
        "/socket" => {
            tokio::spawn(async move {
                let mut socket = TokioIo::new(upgrade.await.unwrap());
                let mut frame = [0; CLIENT_FRAME.len()];
                socket.read_exact(&mut frame).await.unwrap();
                socket.write_all(&[0x81, 2, frame[6], frame[7]]).await.unwrap();
            });
            (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "websocket")]).into_response()
        }
        _ => format!("received {} bytes", body.len()).into_response(),
    }
}

async fn answer_fastcgi(mut stream: TcpStream, records: &Records) {
    const END_REQUEST: u8 = 3;
    const PARAMS: u8 = 4;
    const STDIN: u8 = 5;
    const STDOUT: u8 = 6;

    let (mut params, mut body) = (Vec::new(), Vec::new());
    loop {
        let [_, kind, _, _, high, low, padding, _] = stream.read_u64().await.unwrap().to_be_bytes();
        let len = usize::from(u16::from_be_bytes([high, low]));
        let mut content = vec![0; len + usize::from(padding)];
        stream.read_exact(&mut content).await.unwrap();
        match kind {
            PARAMS => params.extend_from_slice(&content[..len]),
            STDIN if len == 0 => break,
            STDIN => body.extend_from_slice(&content[..len]),
            _ => {}
        }
    }
    let params = stable_params(&params);
    records.lock().push(format!("{params:?} {body:?}"));
    let record =
        |kind, content: &[u8]| [&[1, kind, 0, 1, 0, content.len().try_into().unwrap(), 0, 0], content].concat();
    let status =
        if params.iter().any(|param| param == "SCRIPT_NAME=/private.php") { "403 Forbidden" } else { "200 OK" };
    let output = format!("Status: {status}\r\nContent-Type: text/plain\r\n\r\nreceived by PHP");
    let output = record(STDOUT, output.as_bytes());
    stream.write_all(&[output, record(STDOUT, b""), record(END_REQUEST, &[0; 8])].concat()).await.unwrap();
}

/// Returns the parameters that are the same in each run. All names and values must be shorter than 128 bytes.
fn stable_params(mut bytes: &[u8]) -> Vec<String> {
    let mut params = Vec::new();
    while let [name_len, value_len, rest @ ..] = bytes {
        let (name, rest) = rest.split_at(usize::from(*name_len));
        let (value, rest) = rest.split_at(usize::from(*value_len));
        if !matches!(name, b"REMOTE_PORT" | b"DOCUMENT_ROOT" | b"SCRIPT_FILENAME") {
            params.push(format!("{}={}", name.escape_ascii(), value.escape_ascii()));
        }
        bytes = rest;
    }
    params.sort();
    params
}

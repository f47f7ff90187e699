//! Tests of the server: invalid requests, and shutdown. They need no browser.

use axum::http::StatusCode;
use serde_json::json;

use super::{http::Http, process::Playground};

#[tokio::test]
async fn command_errors_name_the_field_and_its_valid_range() {
    let playground = Playground::start(&["--nodes", "11"]).await;
    let http = Http::new(&playground.addr);
    for (command, expected) in [
        (json!({ "do": "load", "node": null, "rate": 2001 }), "rate must be at most 2000, got 2001"),
        (json!({ "do": "load", "node": 12, "rate": 1 }), "node must be between 1 and 11, got 12"),
        (json!({ "do": "loss", "percent": 101 }), "percent must be at most 100, got 101"),
        (json!({ "do": "delay", "ms": 26 }), "delay must be at most 25 ms, got 26"),
        (json!({ "do": "kill", "node": 0 }), "node must be between 1 and 11, got 0"),
        (json!({ "do": "restart", "node": 1 }), "node 1 is up"),
    ] {
        let (status, answer) = http.json("POST", "/command", &command).await;
        assert_eq!((status, answer), (StatusCode::UNPROCESSABLE_ENTITY, json!({ "error": expected })), "{command}");
    }
    for command in [
        json!({ "do": "dance" }),
        json!({ "do": "cut" }),
        json!({ "do": "limit", "kind": "loose" }),
        json!({ "do": "add", "more": 1 }),
        json!([]),
    ] {
        let (status, answer) = http.json("POST", "/command", &command).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{command}: {answer}");
        assert!(answer["error"].is_string(), "{command}: {answer}");
    }
    let long = json!({ "do": "a".repeat(2000) });
    assert_eq!(http.json("POST", "/command", &long).await.0, StatusCode::PAYLOAD_TOO_LARGE);

    // Twelve nodes are the maximum.
    assert_eq!(http.json("POST", "/command", &json!({ "do": "add" })).await.0, StatusCode::NO_CONTENT);
    let (status, answer) = http.json("POST", "/command", &json!({ "do": "add" })).await;
    let expected = json!({ "error": "there are already 12 nodes, the maximum" });
    assert_eq!((status, answer), (StatusCode::UNPROCESSABLE_ENTITY, expected));
    assert_eq!(http.json("POST", "/command", &json!({ "do": "kill", "node": 12 })).await.0, StatusCode::NO_CONTENT);
    let (_, answer) = http.json("POST", "/command", &json!({ "do": "kill", "node": 12 })).await;
    assert_eq!(answer, json!({ "error": "node 12 is down" }));
}

#[tokio::test]
async fn requests_from_other_websites_are_refused() {
    let playground = Playground::start(&["--nodes", "1"]).await;
    let http = Http::new(&playground.addr);
    let cut = || json!({ "do": "cut", "on": true }).to_string();
    // A cross-origin `text/plain` POST needs no CORS preflight, so the server itself must reject it.
    let (status, _) = http.send("POST", "/command", &[("content-type", "text/plain")], cut()).await;
    assert_eq!(status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    // A cross-origin JSON POST needs a CORS preflight. Rejecting the preflight stops the browser from sending the POST.
    let (status, _) =
        http.send("OPTIONS", "/command", &[("access-control-request-method", "POST")], String::new()).await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    // DNS rebinding: a website can bypass CORS by pointing its own domain at loopback. The server must therefore reject
    // unknown `Host` headers.
    let foreign = [("host", "rebound.example"), ("content-type", "application/json")];
    assert_eq!(http.send("POST", "/command", &foreign, cut()).await.0, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(http.send("GET", "/", &foreign, String::new()).await.0, StatusCode::MISDIRECTED_REQUEST);
    let own = [("host", "localhost:1")];
    assert_eq!(http.send("GET", "/", &own, String::new()).await.0, StatusCode::OK);
}

#[cfg(unix)]
#[tokio::test]
async fn program_exits_successfully_after_sigint_and_sigterm() {
    for signal in ["INT", "TERM"] {
        let mut playground = Playground::start(&["--nodes", "3"]).await;
        let http = Http::new(&playground.addr);
        assert_eq!(http.send("GET", "/", &[], String::new()).await.0, StatusCode::OK);
        // Keep a connection open during the shutdown, as a browser does while it shows the page.
        let open = tokio::net::TcpStream::connect(&playground.addr).await.unwrap();
        open.writable().await.unwrap();
        open.try_write(b"GET /states HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        open.readable().await.unwrap();
        playground.signal(signal);
        let status = playground.wait().await;
        assert!(status.success(), "{signal}: {status}");
    }
}

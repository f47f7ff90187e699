//! A minimal HTTP client, which sends any target and any header field as it is given.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
};

use crate::support::PATIENCE;

#[derive(Debug)]
pub(crate) struct Reply {
    /// 0 if no response arrived.
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Reply {
    pub(crate) fn parse(response: &[u8]) -> Self {
        let response = String::from_utf8_lossy(response);
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        let status = head.split(' ').nth(1).map_or(0, |status| status.parse().unwrap());
        Self { status, head: head.into(), body: body.into() }
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.head.lines().filter_map(|line| line.split_once(": "))
    }

    /// Returns the value of a header field. Panics if the field is repeated.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let mut values = self.fields().filter(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        let first = values.next();
        assert_eq!(values.next(), None, "{name} is repeated");
        first
    }

    pub(crate) fn retry_after(&self) -> u64 {
        self.field("retry-after").unwrap_or_else(|| panic!("no Retry-After: {self:?}")).parse().unwrap()
    }
}

/// Sends one request. If the body is not empty, `fields` must state its length or encoding.
pub(crate) fn send(address: SocketAddr, method: &str, target: &str, fields: &[&str], body: &str) -> Reply {
    let fields: String = fields.iter().map(|field| format!("{field}\r\n")).collect();
    exchange(address, &format!("{method} {target} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n{fields}\r\n{body}"))
}

/// Sends a whole request, which must close the connection.
pub(crate) fn exchange(address: SocketAddr, request: &str) -> Reply {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    Reply::parse(&response)
}

pub(crate) fn get(address: SocketAddr, target: &str, fields: &[&str]) -> Reply {
    send(address, "GET", target, fields, "")
}

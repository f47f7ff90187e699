//! Requests through curl, which sends any path and any header field as it is given.

use std::{net::SocketAddr, process::Command};

#[derive(Debug)]
pub(crate) struct Reply {
    /// 0 if no response arrived.
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Reply {
    /// Returns the value of a header field. Panics if the field is repeated.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let fields = self.head.lines().filter_map(|line| line.split_once(": "));
        let mut values = fields.filter(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        let first = values.next();
        assert_eq!(values.next(), None, "{name} is repeated");
        first
    }

    pub(crate) fn retry_after(&self) -> u64 {
        self.field("retry-after").unwrap_or_else(|| panic!("no Retry-After: {self:?}")).parse().unwrap()
    }
}

pub(crate) fn curl(address: SocketAddr, target: &str, options: &[&str]) -> Reply {
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--silent", "--include", "--noproxy", "*", "--max-time", "60", "--request-target", target]);
    let output = curl.args(options).arg(format!("http://{address}")).output().expect("cannot run curl");
    let output = String::from_utf8_lossy(&output.stdout);
    let (head, body) = output.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).map_or(0, |status| status.parse().unwrap());
    Reply { status, head: head.into(), body: body.into() }
}

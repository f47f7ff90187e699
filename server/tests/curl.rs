//! Requests to proxies through curl, which can choose its source address.

use std::{net::SocketAddr, process::Command};

use crate::client::Reply;

pub(crate) fn curl(address: SocketAddr, target: &str, options: &[&str]) -> Reply {
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--silent", "--include", "--noproxy", "*", "--max-time", "60", "--request-target", target]);
    let output = curl.args(options).arg(format!("http://{address}")).output().expect("cannot run curl");
    Reply::parse(&output.stdout)
}

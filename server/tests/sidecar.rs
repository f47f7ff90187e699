//! The sidecar of the Kubernetes example, as a process on loopback.

use std::net::UdpSocket;

use crate::{
    client::get,
    support::{Folder, Server, http, program, sidecar_manifest},
};

#[test]
fn sidecar_starts_with_the_arguments_of_its_manifest() {
    let documents = sidecar_manifest();
    let sidecar = &documents[1]["spec"]["template"]["spec"]["initContainers"][0];
    let folder = Folder::new();
    folder.write("rules/web.yaml", documents[0]["data"]["web.yaml"].as_str().unwrap());
    folder.write("secret/keys", "0123456789abcdef".repeat(4) + "\n");
    // It never answers, so the server finds no peers.
    let name_server = UdpSocket::bind("127.0.0.1:0").unwrap();

    let mut command = program();
    command.env("PEERLIMIT_NAME_SERVERS", name_server.local_addr().unwrap().to_string());
    for argument in sidecar["args"].as_array().unwrap() {
        let changes = [
            ("--gossip=[$(POD_IP)]:7946", "--gossip=[127.0.0.1]:0"),
            ("$(POD_IP)", "127.0.0.1"),
            ("$(POD_NAMESPACE)", "default"),
            ("6070", "0"),
            ("/etc/peerlimit", folder.path().to_str().unwrap()),
        ];
        command
            .arg(changes.iter().fold(argument.as_str().unwrap().to_owned(), |text, (old, new)| text.replace(old, new)));
    }
    let server = Server::spawn(&mut command).ready();

    for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
        assert_eq!(
            http(server.address("debug"), "GET", sidecar[probe]["httpGet"]["path"].as_str().unwrap(), "").0,
            200
        );
    }
    let ask = |port| get(server.address(port), "/forward_auth/web/remote_address", &["x-forwarded-for: 192.0.2.1"]);
    assert_eq!(ask("http").field("ratelimit-policy"), Some(r#""remote_address";q=100;w=60"#));
    assert_eq!(ask("debug").status, 404);
}

#[test]
fn network_policy_follows_the_port_of_the_proxy() {
    let documents = sidecar_manifest();
    let name = documents[1]["spec"]["template"]["spec"]["containers"][0]["ports"][0]["name"].as_str().unwrap();
    assert_eq!(documents[3]["spec"]["ingress"][0]["ports"][0]["port"].as_str(), Some(name));
}

//! The five steps of each page, with the commands as they are printed.

use std::{fs, path::Path, process::Command};

use super::{
    DAY,
    configs::{file, page, printed, replaced, split},
    programs::{Kind, Port, Proxy, Service, command, config},
};
use crate::{
    curl::curl,
    support::{Folder, Server, avoid_the_end_of, eventually, program},
};

/// Runs a script in the root of the repository, and returns its output.
fn shell(script: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let output = Command::new("sh").args(["-ec", script]).current_dir(root).env("no_proxy", "*").output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a script of a page, with `folder` in place of the proxy's folder in `/etc`.
pub(super) fn shell_in(kind: Kind, folder: &Folder, script: &str) {
    shell(&replaced(script, &format!("/etc/{kind:?}").to_lowercase(), &format!("'{}'", folder.path().display())));
}

/// Changes the server's port in a file.
pub(super) fn set_port(file: &Path, port: &Port) {
    fs::write(file, replaced(&fs::read_to_string(file).unwrap(), "8080", &port.number())).unwrap();
}

/// Runs a printed subcommand against a server, and returns its output.
pub(super) fn subcommand(server: &Server, title: &str) -> String {
    run_line(server, printed(title))
}

fn run_line(server: &Server, line: &str) -> String {
    let words = line.split_whitespace().take_while(|word| *word != "--admin");
    server.command(&words.skip(1).collect::<Vec<_>>())
}

/// Returns the rules of step 1.
fn rules(kind: Kind) -> &'static str {
    printed(if kind == Kind::Envoy { "envoy-rules.yaml" } else { "rules.yaml" })
}

/// A host with a service, the rules of step 1 and the secret of step 2.
struct Host {
    kind: Kind,
    folder: Folder,
    /// Has the port that stands for the server's defaults, 8080 and 8081.
    service: Service,
    /// The free ports that the user chooses instead.
    http: Port,
    grpc: Port,
}

impl Host {
    fn new(kind: Kind) -> Self {
        let folder = Folder::new();
        folder.write("rules.yaml", rules(kind));
        shell(&format!("cd '{}'; {}", folder.path().display(), printed("secret.sh")));
        Self { kind, folder, service: Service::start(), http: Port::reserve(), grpc: Port::reserve() }
    }

    /// Runs the page's command for the server, with `http` for 8080 and `grpc` for 8081.
    fn spawn_server(&self, title: &str, http: &str, grpc: &str) -> Server {
        let args = printed(title).split_whitespace().skip(1).map(|word| match word {
            "8080" => http,
            "8081" => grpc,
            "127.0.0.1:8082" => "127.0.0.1:0",
            other => other,
        });
        let default_port = self.service.address.port().to_string();
        Server::spawn(program().args(args).env("PORT", default_port).current_dir(self.folder.path()))
    }

    fn start_server(&self, title: &str) -> Server {
        self.spawn_server(title, &self.http.number(), &self.grpc.number()).ready()
    }

    /// Follows step 3, and changes the server's port only in the file that this step names.
    fn start_proxy(&self) -> Proxy {
        let (kind, folder, port) = (self.kind, Folder::new(), Port::reserve());
        let page = page(kind);
        let default_port = if kind == Kind::Envoy { 8081 } else { 8080 };
        let (_, rest) = page.split_once(&format!("replace {default_port} in `")).expect("the page names no file");
        let (name, _) = rest.split_once('`').unwrap();
        if kind == Kind::Envoy {
            assert_eq!(name, "envoy.yaml");
        } else {
            shell_in(kind, &folder, printed(&format!("{kind:?}-copy.sh").to_lowercase()));
            let copy = if kind == Kind::Traefik { "dynamic" } else { "peerlimit" };
            set_port(&folder.path().join(copy).join(name), &self.http);
        }
        let config = config(kind, port.address(), self.grpc.address(), self.service.address, &str::to_owned);
        let mut site = split(&config).0.to_owned();
        if kind == Kind::Traefik {
            site += &file("static.yaml", printed("traefik-static.yaml"));
        }
        Proxy::spawn(kind, command(kind, &folder, port.address(), &site), folder, port)
    }
}

#[test]
#[cfg(unix)]
fn copying_our_files_again_replaces_the_copies() {
    for (kind, copy) in [
        (Kind::Nginx, "peerlimit/nginx-login-server.conf"),
        (Kind::Caddy, "peerlimit/peerlimit.caddy"),
        (Kind::Traefik, "dynamic/peerlimit.yaml"),
    ] {
        let folder = Folder::new();
        let path = folder.path().join(copy);
        let [first, second] = [(); 2].map(|()| {
            shell_in(kind, &folder, printed(&format!("{kind:?}-copy.sh").to_lowercase()));
            let content = fs::read_to_string(&path).unwrap();
            fs::write(&path, "outdated").unwrap();
            content
        });
        assert_eq!(second, first, "{kind:?}");
    }
}

/// Returns the statuses of the page's eleven searches.
fn search(proxy: &Proxy) -> String {
    shell(&replaced(printed("search.sh"), "127.0.0.1:8000", &proxy.address().to_string()))
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn a_site_whose_service_has_the_default_port_gets_its_limit() {
    for kind in Kind::ALL {
        avoid_the_end_of(DAY);
        let host = Host::new(kind);
        let mut clashing = host.spawn_server("server.sh", &host.service.address.port().to_string(), "0");
        assert!(!clashing.wait_for_exit().success() && clashing.log().contains("cannot bind"), "{kind:?}");

        let server = host.start_server("server.sh");
        let proxy = host.start_proxy();
        assert_eq!(curl(proxy.address(), "/search", &[]).body, "hello", "{kind:?}");
        assert!(subcommand(&server, "top.sh").contains("path=/search"), "{kind:?}");
    }
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn a_live_site_refuses_nothing_until_the_check_is_done() {
    for kind in Kind::ALL {
        // `top` starts again in each hour.
        avoid_the_end_of(3_600);
        let host = Host::new(kind);
        let server = host.start_server("server.sh");
        let proxy = host.start_proxy();
        assert_eq!(search(&proxy), "200 ".repeat(11), "{kind:?}");
        assert_eq!(curl(proxy.address(), "/search", &["--interface", "127.0.0.2"]).status, 200);

        let top = subcommand(&server, "top.sh");
        let (permits, refusals) = top.split_once("REFUSALS").expect(&top);
        let searches = |list: &str, client: &str| {
            let row = list.lines().find(|row| row.contains(client) && row.contains("path=/search"))?;
            assert!(row.contains("10 per day"), "{top}");
            row.split_whitespace().next()?.parse::<u32>().ok()
        };
        let clients = ["=127.0.0.1", "=127.0.0.2"];
        assert_eq!(clients.map(|client| searches(permits, client)), [Some(11), Some(1)], "{kind:?}: {top}");
        assert_eq!(clients.map(|client| searches(refusals, client)), [Some(1), None], "{kind:?}: {top}");

        // The minute of the address becomes a day, which no test sees end.
        let daily = host.folder.write("new-rules", replaced(rules(kind), "unit: minute", "unit: day"));
        fs::rename(daily, host.folder.path().join("rules.yaml")).unwrap();
        let entry = if kind == Kind::Envoy { "masked_remote_address=127.0.0.1/32" } else { "remote_address=127.0.0.1" };
        let usage = || run_line(&server, &replaced(printed("usage.sh"), "remote_address=127.0.0.1", entry));
        eventually("the new rules", || usage().contains("100 per day"));
        assert!(usage().contains(" 0 of 100"), "{}", usage());
        assert_eq!(curl(proxy.address(), "/", &[]).status, 200);
        assert!(usage().contains(" 1 of 100"), "{}", usage());

        drop(server);
        assert_eq!(curl(proxy.address(), "/", &[]).status, if kind == Kind::Caddy { 502 } else { 500 });
        let _server = host.start_server("enforce.sh");
        assert_eq!(search(&proxy), "200 ".repeat(10) + "429 ", "{kind:?}");
    }
}

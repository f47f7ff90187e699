//! Real proxies on loopback, which run the configurations of the guide.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr},
    process::{Child, Command, Output, Stdio},
    thread,
};

use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
    routing::any,
};
use socket2::{Domain, Socket, Type};
use tokio::{net::TcpListener, runtime::Runtime};

use super::configs::{replaced, split, standard};
use crate::{
    curl::curl,
    support::{Folder, eventually},
};

/// The address from which a load balancer connects.
pub(super) const BALANCER: &str = "127.0.0.8";

/// A loopback port that belongs to one test, also while no program listens on it.
///
/// The socket does not listen, so a program that also sets `SO_REUSEADDR` can bind the same port.
pub(super) struct Port(Socket);

impl Port {
    pub(super) fn reserve() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
        Self(socket)
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap().as_socket().unwrap()
    }

    pub(super) fn number(&self) -> String {
        self.address().port().to_string()
    }
}

/// The service behind the proxies. It answers with `hello` and the request's body, and with 403 under `/private`.
/// `/session` is a login service, `/gone` does not exist, and `/answer` has the cost 600. `/stream` sends events.
pub(super) struct Service {
    pub(super) address: SocketAddr,
    pub(super) runtime: Runtime,
}

impl Service {
    pub(super) fn start() -> Self {
        let routes = Router::new()
            .route("/private", any(StatusCode::FORBIDDEN))
            .route("/gone", any(StatusCode::NOT_FOUND))
            .route("/session", any(session))
            // Envoy appends the path of the request.
            .route("/session/", any(session))
            .route("/answer", any([("x-cost", "600")]))
            .route("/stream", any(super::streams::respond))
            .fallback(async |body: String| format!("hello{body}"));
        Self::with_routes(routes)
    }

    /// Starts another service.
    pub(super) fn with_routes(routes: Router) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).unwrap();
        let address = listener.local_addr().unwrap();
        runtime.spawn(axum::serve(listener, routes.into_make_service_with_connect_info::<SocketAddr>()).into_future());
        Self { address, runtime }
    }
}

/// Demands a cookie, and names it as the user. The cookie `guest` passes without a name.
async fn session(fields: HeaderMap) -> Response {
    match fields.get("cookie") {
        None => StatusCode::UNAUTHORIZED.into_response(),
        Some(cookie) if cookie == "guest" => StatusCode::OK.into_response(),
        Some(cookie) => [("x-user", cookie.clone())].into_response(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Nginx,
    Caddy,
    Traefik,
    Envoy,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [Self::Nginx, Self::Caddy, Self::Traefik, Self::Envoy];

    /// Returns the key under which the proxy sends the client's address.
    pub(super) fn address_key(self) -> &'static str {
        if self == Self::Envoy { "masked_remote_address" } else { "remote_address" }
    }
}

/// A running proxy. Dropping it kills the process.
pub(super) struct Proxy {
    child: Child,
    port: Port,
    folder: Folder,
}

impl Proxy {
    /// Starts a proxy that asks the server on `limiter`, and waits until it has admitted one request.
    pub(super) fn start(kind: Kind, limiter: &Port, service: &Service) -> Self {
        Self::start_edited(kind, limiter, service, str::to_owned)
    }

    /// Like [`Self::start`], but changes the guide's configuration first.
    pub(super) fn start_edited(kind: Kind, limiter: &Port, service: &Service, edit: impl Fn(&str) -> String) -> Self {
        Self::start_with(kind, |listen| config(kind, listen, limiter.address(), service.address, &edit))
    }

    /// Starts a proxy with any configuration. `config` gets the address at which the proxy must listen.
    pub(super) fn start_with(kind: Kind, config: impl FnOnce(SocketAddr) -> String) -> Self {
        let (folder, port) = (Folder::new(), Port::reserve());
        let command = command(kind, &folder, port.address(), &config(port.address()));
        Self::spawn(kind, command, folder, port)
    }

    /// Runs a proxy in a folder that already has its configuration, and waits until it has admitted one request.
    pub(super) fn spawn(kind: Kind, mut command: Command, folder: Folder, port: Port) -> Self {
        let log = File::create(folder.path().join("log")).unwrap();
        // Caddy writes to these folders.
        command.envs(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, folder.path())));
        // Caddy and Traefik would send their requests to a proxy of the environment.
        command.envs([("NO_PROXY", "*"), ("no_proxy", "*")]);
        command.current_dir(folder.path()).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {kind:?}; see .ci/proxies: {error}"));
        let mut proxy = Self { child, port, folder };
        eventually("the proxy passes a request", || {
            assert_eq!(proxy.child.try_wait().unwrap(), None, "{kind:?} has exited");
            // From an address that no test counts.
            matches!(curl(proxy.address(), "/", &["--interface", "127.0.0.9"]).status, 200 | 401)
        });
        proxy
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Returns a file that the proxy has written.
    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path().join(name)).unwrap()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _exited = self.child.kill().and_then(|()| self.child.wait());
        if thread::panicking() {
            println!("log of the proxy:\n{}", fs::read_to_string(self.folder.path().join("log")).unwrap_or_default());
        }
    }
}

/// Returns the guide's configuration after `edit`, with the addresses of this test.
pub(super) fn config(
    kind: Kind,
    listen: SocketAddr,
    limiter: SocketAddr,
    service: SocketAddr,
    edit: &dyn Fn(&str) -> String,
) -> String {
    let adapt = |changes: &[(&str, String)]| {
        changes.iter().fold(edit(&standard(kind)), |text, (old, new)| replaced(&text, old, new))
    };
    let [limiter_at, service_at] = [("127.0.0.1:8080", limiter.to_string()), ("127.0.0.1:3000", service.to_string())];
    match kind {
        Kind::Nginx => adapt(&[("listen 8000", format!("listen {listen}")), limiter_at, service_at]),
        Kind::Caddy => adapt(&[(":8000", format!(":{}", listen.port())), limiter_at, service_at]),
        Kind::Traefik => adapt(&[limiter_at, service_at]),
        Kind::Envoy => {
            let at = |address: SocketAddr| format!("{}, port_value: {}", address.ip(), address.port());
            let changes = [
                ("0.0.0.0, port_value: 8000", at(listen)),
                ("127.0.0.1, port_value: 8081", at(limiter)),
                ("127.0.0.1, port_value: 3000", at(service)),
            ];
            adapt(&changes)
        }
    }
}

/// Runs a shell command, in which `nginx` has the given configuration.
pub(super) fn shell_with_nginx(config: &str, script: &str) -> Output {
    let (folder, port) = (Folder::new(), Port::reserve());
    let config = replaced(config, "listen 8000", &format!("listen {}", port.address()));
    let nginx = command(Kind::Nginx, &folder, port.address(), &config);
    let script = replaced(script, "nginx -", r#"nginx "$@" -"#);
    Command::new("sh").args(["-c", &script, "-"]).args(nginx.get_args()).output().unwrap()
}

/// Writes a configuration, and returns the command that runs it. Turns off all that would contact other hosts.
pub(super) fn command(kind: Kind, folder: &Folder, listen: SocketAddr, config: &str) -> Command {
    let (site, files) = split(config);
    for (name, content) in files {
        folder.write(name, content);
    }
    let mut command = Command::new(format!("{kind:?}").to_lowercase());
    match kind {
        Kind::Nginx => {
            let folders =
                ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};"));
            let main = "daemon off; master_process off; pid nginx.pid; events {}";
            let file = folder
                .write("nginx.conf", format!("{main} http {{ access_log access.log; {} {site} }}", folders.concat()));
            command.args(["-e", "stderr", "-p"]).arg(folder.path()).arg("-c").arg(file)
        }
        Kind::Caddy => {
            let options = "admin off\nauto_https off\ndefault_bind 127.0.0.1\nservers {\nprotocols h1 h2 h2c\n}";
            folder.write("Caddyfile", format!("{{\n{options}\n}}\n{site}"));
            command.args(["run", "--config", "Caddyfile"])
        }
        Kind::Traefik => {
            folder.write("dynamic/routes.yaml", site);
            let settings = fs::read_to_string(folder.path().join("static.yaml")).unwrap();
            let settings = replaced(&settings, ":8000", &listen.to_string()).replace("/etc/traefik", ".")
                + "global: { checkNewVersion: false, sendAnonymousUsage: false }\n";
            // Without this option, Traefik would prefer a file of the host.
            command.arg("--configFile").arg(folder.write("static.yaml", settings))
        }
        Kind::Envoy => {
            folder.write("envoy.yaml", site);
            command.args(["-c", "envoy.yaml", "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"])
        }
    };
    command
}

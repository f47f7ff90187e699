//! Tests with servers that require TLS. The program `openssl` creates their certificates.

use std::{env, fs, path::PathBuf, process::Command};

use peerlimit::{
    Quota,
    stores::redis::{Builder, Redis},
};
use peerlimit_testkit::{log::Log, ports::free_port, process::in_own_process_on, servers::Server};

use super::{
    cluster,
    support::{self, Raw, assert_fails},
};

use crate::conformance::Answers as _;

/// A certificate authority, and a certificate that it has signed. Dropping it removes the files.
pub struct Authority(PathBuf);

impl Authority {
    pub fn new() -> Self {
        Self::for_names("IP:127.0.0.1")
    }

    fn for_names(names: &str) -> Self {
        const CONFIG: &str = "[req]\ndistinguished_name=name\n[name]\n[ca]\nbasicConstraints=critical,CA:true\n\
                              [leaf]\nsubjectAltName=";
        let dir = env::temp_dir().join(format!("peerlimit-tls-{}-{}", std::process::id(), free_port()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("config"), format!("{CONFIG}{names}\n")).unwrap();
        for command in [
            "ecparam -genkey -noout -name prime256v1 -out ca.key",
            "ecparam -genkey -noout -name prime256v1 -out leaf.key",
            &format!(
                "req -config config -new -x509 -sha256 -key ca.key -subj /CN=ca-{names} -extensions ca -out ca.pem"
            ),
            "req -config config -new -sha256 -key leaf.key -subj /CN=leaf -out leaf.csr",
            "x509 -req -sha256 -in leaf.csr -CA ca.pem -CAkey ca.key -set_serial 1 -extfile config -extensions leaf \
             -out leaf.pem",
        ] {
            let output = Command::new("openssl").args(command.split(' ')).current_dir(&dir).output().unwrap();
            assert!(output.status.success(), "openssl {command}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Self(dir)
    }

    fn read(&self, file: &str) -> Vec<u8> {
        fs::read(self.0.join(file)).unwrap()
    }

    /// Returns the settings of a server that accepts TLS at `port`.
    fn settings(&self, port: u16) -> [(&'static str, String); 4] {
        let path = |file| self.0.join(file).display().to_string();
        [
            ("tls-port", port.to_string()),
            ("tls-cert-file", path("leaf.pem")),
            ("tls-key-file", path("leaf.key")),
            ("tls-ca-cert-file", path("ca.pem")),
        ]
    }

    /// Starts a server, and returns it with its TLS port. It also has a plain port, for [`Raw`].
    fn start(&self, more: &[&str]) -> (Server, u16) {
        let port = free_port();
        let args: Vec<_> =
            self.settings(port).into_iter().flat_map(|(name, value)| [format!("--{name}"), value]).collect();
        let args: Vec<_> = args.iter().map(String::as_str).chain(more.iter().copied()).collect();
        (support::start_with(&args), port)
    }

    /// Starts a server in cluster mode, without slots, which announces the address `ip`.
    pub fn start_member(&self, ip: &str, more: &[&str]) -> (Server, u16) {
        let bus = free_port();
        let args = format!("--cluster-enabled yes --tls-cluster yes --cluster-port {bus} --cluster-announce-ip {ip}");
        self.start(&args.split(' ').chain(more.iter().copied()).collect::<Vec<_>>())
    }

    pub fn mutual(&self, builder: Builder) -> Builder {
        builder.ca_certificate(self.read("ca.pem")).client_certificate(self.read("leaf.pem"), self.read("leaf.key"))
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn url(port: u16) -> String {
    format!("rediss://127.0.0.1:{port}/")
}

async fn assert_limits(builder: Builder) {
    let redis = support::with_long_timeouts(builder).build().unwrap();
    redis.ping().await.unwrap();
    assert_eq!(redis.token_bucket("a", Quota::per_hour(3)).passes(b"k").await, 3);
    crate::stored::model::compare_windows(&redis, 100).await;
}

#[tokio::test]
async fn server_must_be_signed_by_the_authority_for_its_name() {
    let authority = Authority::new();
    let (_server, port) = authority.start(&["--tls-auth-clients", "no"]);
    assert_limits(Redis::builder(url(port)).ca_certificate(authority.read("ca.pem"))).await;
    assert_fails(Redis::builder(url(port)), "UnknownIssuer").await;
    assert_fails(Redis::builder(url(port)).ca_certificate(Authority::new().read("ca.pem")), "peer certificate").await;
    let by_name = Redis::builder(format!("rediss://localhost:{port}/"));
    assert_fails(by_name.ca_certificate(authority.read("ca.pem")), "not valid for name").await;
}

#[tokio::test]
async fn client_presents_its_certificate() {
    let authority = Authority::new();
    let (_server, port) = authority.start(&["--tls-protocols", "TLSv1.2"]);
    assert_limits(authority.mutual(Redis::builder(url(port)))).await;
    assert_fails(Redis::builder(url(port)).ca_certificate(authority.read("ca.pem")), "no connection").await;
}

#[tokio::test]
async fn certificates_apply_to_the_servers_of_a_cluster() {
    let (authority, bus) = (Authority::new(), free_port().to_string());
    let (server, port) = authority.start(&["--cluster-enabled", "yes", "--tls-cluster", "yes", "--cluster-port", &bus]);
    cluster::assign_all_slots(&mut Raw::connect(&server).await).await;
    assert_limits(authority.mutual(Redis::cluster([url(port)]))).await;
}

#[tokio::test]
async fn cluster_that_announces_addresses_needs_only_the_name_of_its_url() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let authority = Authority::for_names("DNS:localhost");
    let (servers, ports): (Vec<_>, Vec<_>) = (0..3).map(|_| authority.start_member("127.0.0.1", &[])).unzip();
    let servers = cluster::form(servers).await;
    let builder = authority.mutual(Redis::cluster([format!("rediss://localhost:{}/", ports[0])]));
    let redis = support::with_long_timeouts(builder).build().unwrap();
    let bucket = redis.token_bucket("a", Quota::per_hour(3));
    for key in 0..12 {
        assert_eq!(bucket.passes(&[key]).await, 3);
    }
    for server in &servers {
        let _ok: String = Raw::connect(server).await.ask("ACL SETUSER app on >hush ~* +@all").await;
    }
    redis.set_credentials("app", "hush").await.unwrap();
    assert!(!log.text().contains("WARN"), "{}", log.text());
    for server in &servers {
        assert!(Raw::connect(server).await.ask::<u32>("CLIENT KILL USER app").await > 0);
    }
    for key in 0..12 {
        assert!(!bucket.decided(&[key], 1).await.allowed);
    }
}

/// Starts a cluster whose URL has the host `localhost`. Its only master has another certificate, for `names`.
async fn cluster_with_a_master_at(ip: &str, names: &str) -> ([Server; 2], Builder) {
    let [of_seed, of_master] = ["DNS:localhost,DNS:seed.invalid", names].map(Authority::for_names);
    let both = [of_seed.read("ca.pem"), of_master.read("ca.pem")].concat();
    for authority in [&of_seed, &of_master] {
        fs::write(authority.0.join("ca.pem"), &both).unwrap();
    }
    let (seed, port) = of_seed.start_member("127.0.0.1", &[]);
    let bind: &[_] = if ip == "127.0.0.1" { &[] } else { &["--bind", "127.0.0.1", ip] };
    let (master, master_port) = of_master.start_member(ip, bind);
    let mut raw = Raw::connect(&master).await;
    let [_, bus]: [String; 2] = raw.ask("CONFIG GET cluster-port").await;
    cluster::assign_all_slots(&mut raw).await;
    let mut raw = Raw::connect(&seed).await;
    let _ok: String = raw.ask(&format!("CLUSTER MEET {ip} {master_port} {bus}")).await;
    support::eventually("the slots", async || raw.has("CLUSTER INFO", "cluster_state:ok").await).await;
    ([seed, master], of_seed.mutual(Redis::cluster([format!("rediss://localhost:{port}/")])))
}

#[tokio::test]
async fn server_of_a_cluster_may_have_a_certificate_for_its_address_only() {
    let (_servers, builder) = cluster_with_a_master_at("127.0.0.1", "IP:127.0.0.1").await;
    assert_limits(builder).await;
}

#[tokio::test]
async fn server_of_a_cluster_with_another_name_is_rejected() {
    let (_servers, builder) = cluster_with_a_master_at("127.0.0.1", "DNS:other.invalid").await;
    assert_fails(builder, "not valid for name").await;
}

#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs a second loopback address")]
async fn name_of_the_url_covers_only_its_own_addresses() {
    let (_servers, builder) = cluster_with_a_master_at("127.0.0.2", "DNS:localhost").await;
    assert_fails(builder, r#"not valid for name "127.0.0.2""#).await;
}

#[tokio::test]
async fn error_names_a_missing_scheme_or_client_certificate() {
    let authority = Authority::new();
    let (_server, port) = authority.start(&[]);
    let plain = format!("redis://127.0.0.1:{port}/");
    for builder in [Redis::builder(&plain), Redis::cluster([&plain]), Redis::sentinel("redis://main", [&plain])] {
        assert_fails(builder, "rediss://").await;
    }
    // The server's alert can get lost with the connection. The error then suggests a client certificate.
    assert_fails(Redis::builder(url(port)).ca_certificate(authority.read("ca.pem")), "ertificate").await;
}

#[tokio::test]
async fn error_suggests_the_limit_of_clients() {
    let authority = Authority::new();
    let (server, port) = authority.start(&[]);
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask("CONFIG SET maxclients 1").await;
    assert_fails(authority.mutual(Redis::builder(url(port))), "maxclients").await;
}

#[tokio::test]
async fn certificates_apply_to_sentinels_and_their_master() {
    let (authority, port) = (Authority::new(), free_port());
    let (_master, master_port) = authority.start(&[]);
    let settings = authority.settings(port).map(|(name, value)| format!("{name} {value:?}\n"));
    let monitor = format!("tls-replication yes\nsentinel monitor main 127.0.0.1 {master_port} 1");
    let _sentinel = support::start_sentinel(&(settings.concat() + &monitor));
    assert_limits(authority.mutual(Redis::sentinel("rediss://main", [url(port)]))).await;
}

#[test]
fn unusable_certificates_are_rejected_at_startup() {
    let authority = Authority::new();
    let [ca, ca_key, leaf, leaf_key] = ["ca.pem", "ca.key", "leaf.pem", "leaf.key"].map(|file| authority.read(file));
    let tls = || Redis::builder("rediss://host/");
    for (builder, field) in [
        (tls().ca_certificate("/etc/ca.pem"), "ca_certificate"),
        (tls().ca_certificate(&leaf_key[..]), "ca_certificate"),
        (tls().ca_certificate("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"), "ca_certificate"),
        (tls().client_certificate(&leaf_key[..], &leaf[..]), "client_certificate"),
        (tls().client_certificate(&leaf[..], ""), "client_certificate"),
        (tls().client_certificate(&leaf[..], ca_key), "client_certificate"),
        (tls().or("redis://host/").ca_certificate(ca), "URL 1"),
    ] {
        let error = builder.build().unwrap_err();
        assert_eq!(error.field, field, "{error}");
        assert!(!error.to_string().contains("-----"), "{error}");
    }
}

#[test]
fn client_uses_the_provider_that_the_service_has_installed() {
    in_own_process_on(tokio::runtime::Builder::new_current_thread(), async {
        #[allow(deprecated, reason = "another provider would need a second C library")]
        let mut provider = rustls::crypto::ring::default_provider();
        provider.cipher_suites.retain(|suite| suite.version() == &rustls::version::TLS12);
        provider.install_default().unwrap();

        let authority = Authority::new();
        let (_server, port) = authority.start(&[]);
        assert_limits(authority.mutual(Redis::builder(url(port)))).await;
        let (_newer, port) = authority.start(&["--tls-protocols", "TLSv1.3"]);
        assert_fails(authority.mutual(Redis::builder(url(port))), "ProtocolVersion").await;
    });
}

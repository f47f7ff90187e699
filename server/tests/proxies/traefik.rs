//! Step 3 in the ways in which Traefik is set up.

use std::{fs, path::Path, process::Command};

use super::{
    DAY, Site,
    configs::{file, printed, read, replaced},
    daily,
    first_steps::{set_port, shell_in},
    programs::{Kind, Port, Proxy, Service, command},
};
use crate::{
    curl::curl,
    support::{Folder, Server, avoid_the_end_of},
};

/// Checks the limit of a site with the given static configuration.
///
/// `install` gets Traefik's folder, with `static.yaml` and `dynamic/routes.yaml`, and Traefik's command. It returns the
/// command to run. The copy of our file must then be in the folder `provider`.
fn assert_limited(settings: &str, provider: &str, install: impl FnOnce(&Folder, Command) -> Command) {
    avoid_the_end_of(DAY);
    let (rules, limiter, service) = (Folder::new(), Port::reserve(), Service::start());
    let _server = Server::start(&rules.write("rules.yaml", daily("remote_address", 2)), &["--port", &limiter.number()]);
    let (folder, port) = (Folder::new(), Port::reserve());
    let routes = read("tests/proxies/sites/traefik-routes.yaml");
    let config = replaced(&routes, "127.0.0.1:3000", &service.address.to_string()) + &file("static.yaml", settings);
    let command = install(&folder, command(Kind::Traefik, &folder, port.address(), &config));
    let (_, name) = printed("traefik-copy.sh").trim_end().rsplit_once('/').unwrap();
    set_port(&folder.path().join(provider).join(name), &limiter);
    let proxy = Proxy::spawn(Kind::Traefik, command, folder, port);
    assert_eq!([(); 3].map(|()| curl(proxy.address(), "/", &[]).status), [200, 200, 429]);
}

#[test]
#[ignore = "needs traefik"]
fn a_provider_with_a_filename_keeps_its_routers() {
    assert_limited(printed("traefik-static.yaml"), "dynamic", |folder, command| {
        fs::rename(folder.path().join("dynamic/routes.yaml"), folder.path().join("routes.yml")).unwrap();
        fs::remove_dir(folder.path().join("dynamic")).unwrap();
        shell_in(Kind::Traefik, folder, &[printed("traefik-copy.sh"), printed("traefik-move.sh")].concat());
        command
    });
}

#[test]
#[ignore = "needs traefik"]
fn our_file_beside_the_static_configuration_does_not_replace_it() {
    assert!(!Path::new("/etc/traefik").exists(), "Traefik would prefer the configuration of this host");
    assert_limited(&replaced(printed("traefik-static.yaml"), "/dynamic", ""), ".", |folder, _| {
        fs::rename(folder.path().join("static.yaml"), folder.path().join("traefik.yml")).unwrap();
        shell_in(Kind::Traefik, folder, &replaced(printed("traefik-copy.sh"), "/dynamic", ""));
        // Without `--configFile`, Traefik searches for its static configuration.
        Command::new("traefik")
    });
}

#[test]
#[ignore = "needs traefik"]
fn a_health_check_on_its_own_entry_point_is_never_refused() {
    let rules = daily("remote_address", 2);
    let shared = Site::start(Kind::Traefik, &rules, |text| format!("{text}ping: {{ entryPoint: web }}\n"));
    assert_eq!(shared.statuses("/ping", &[]), [200, 200, 429]);

    let health = Port::reserve();
    let lines = replaced(printed("traefik-ping.yaml"), ":8090", &health.address().to_string());
    let (entry_points, ping) = lines.split_at(lines.find("ping:").unwrap());
    let site = Site::start(Kind::Traefik, &rules, |text| replaced(text, "entryPoints:\n", entry_points) + ping);
    assert_eq!(site.statuses("/", &[]), [200, 200, 429]);
    assert_eq!([(); 5].map(|()| curl(health.address(), "/ping", &[]).status), [200; 5]);
    assert_eq!(curl(health.address(), "/", &[]).status, 404, "the site must not be open on that port");
}

//! Sets `cfg(no_nginx)` and the like for each proxy that is not installed, so that its tests are reported as ignored.
//! Sets `cfg(no_mounts)` if this user cannot create a mount namespace.

use std::{env, process::Command};

/// If this environment variable is set, no test is ignored, so a missing proxy fails its tests.
const REQUIRE: &str = "PEERLIMIT_REQUIRE_SERVICES";

fn main() {
    println!("cargo::rustc-check-cfg=cfg(no_nginx, no_caddy, no_traefik, no_envoy, no_mounts)");
    println!("cargo::rerun-if-env-changed={REQUIRE}");
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success()) {
        println!("cargo::rustc-cfg=no_mounts");
    }
    if env::var_os(REQUIRE).is_some() {
        return;
    }
    println!("cargo::rerun-if-env-changed=PATH");
    let path = env::var_os("PATH").unwrap_or_default();
    let folders: Vec<_> = env::split_paths(&path).filter(|folder| folder.is_absolute() && folder.is_dir()).collect();
    // The tests use client addresses such as 127.0.0.2, which only Linux has by default.
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    for proxy in ["nginx", "caddy", "traefik", "envoy"] {
        if !is_linux || !folders.iter().any(|folder| folder.join(proxy).is_file()) {
            println!("cargo::rustc-cfg=no_{proxy}");
            // Run again when the proxy is installed.
            for folder in folders.iter().filter(|_| is_linux) {
                println!("cargo::rerun-if-changed={}", folder.display());
            }
        }
    }
}

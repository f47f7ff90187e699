//! Sets `cfg(no_redis)` and `cfg(no_memcached)` if these servers are not installed.
//!
//! A test cannot skip itself while it runs: it can only pass or fail. So each test that needs a server has an attribute
//! such as `#[cfg_attr(no_redis, ignore = "needs redis-server")]`.

use std::env;

/// If this environment variable is set, no test is ignored, so a missing server fails its tests.
const REQUIRE: &str = "PEERLIMIT_REQUIRE_SERVICES";

fn main() {
    println!("cargo::rerun-if-env-changed={REQUIRE}");
    let folders: Vec<_> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    for (program, cfg) in [("redis-server", "no_redis"), ("memcached", "no_memcached")] {
        println!("cargo::rustc-check-cfg=cfg({cfg})");
        if let Some(path) = folders.iter().map(|folder| folder.join(program)).find(|path| path.is_file()) {
            println!("cargo::rerun-if-changed={}", path.display());
        } else if env::var_os(REQUIRE).is_none() {
            println!("cargo::rustc-cfg={cfg}");
            println!("cargo::warning={program} is not installed, so its tests are ignored");
            // Run again when the program is installed. Cargo scans each folder with all its subfolders. That takes too
            // long on Windows, where the path contains the system's folders.
            println!("cargo::rerun-if-env-changed=PATH");
            for folder in folders.iter().filter(|folder| cfg!(unix) && folder.is_absolute() && folder.is_dir()) {
                println!("cargo::rerun-if-changed={}", folder.display());
            }
        }
    }
}

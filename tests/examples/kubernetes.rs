//! The manifests and files of the example `kubernetes`. The tests in `testkit/tests/processes` run its pods.

#[cfg(unix)]
#[path = "../../examples/kubernetes/mounted.rs"]
mod mounted;

use peerlimit::{Limiter, config::Config};

#[test]
fn limits_of_the_manifest_are_valid() {
    let manifest = include_str!("../../examples/kubernetes/manifests/configmap.yaml");
    let config = Config::from_toml(manifest.split_once("limits.toml: |").unwrap().1).unwrap();
    let limiter = Limiter::local(config.quota);
    limiter.apply(&config).unwrap();
    assert_eq!(["ann", "acme", "bigco"].map(|key| limiter.check(key).limit), [50, 1_000, 5_000]);
}

#[cfg(unix)]
#[test]
fn swap_during_a_poll_is_one_change() {
    use std::{fs, os::unix::fs::symlink, time::Duration};

    use peerlimit_testkit::scratch::Scratch;
    use tokio::{runtime::Builder, task::spawn_blocking, time::timeout};

    let folder = Scratch::new();
    let [link, next] = [("link", "old"), ("next", "longer")].map(|(link, version)| {
        fs::write(folder.0.join(version), version).unwrap();
        symlink(version, folder.0.join(link)).unwrap();
        folder.0.join(link)
    });
    // With one thread for files, the swap runs right after the poll's first access.
    let runtime = Builder::new_current_thread().max_blocking_threads(1).enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let mut file = mounted::MountedFile::new(link.clone());
        file.changed().await;
        let swap = async { spawn_blocking(|| fs::rename(next, link)).await.unwrap().unwrap() };
        tokio::join!(file.changed(), swap);
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "longer");
        assert!(timeout(Duration::from_secs(10), file.changed()).await.is_err(), "the swap was reported twice");
    });
}

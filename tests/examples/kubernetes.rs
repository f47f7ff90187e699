//! The manifests of the example `kubernetes`. The tests in `testkit/tests/processes` run its pods.

use peerlimit::{Limiter, config::Config};

#[test]
fn limits_of_the_manifest_are_valid() {
    let manifest = include_str!("../../examples/kubernetes/manifests/configmap.yaml");
    let config = Config::from_toml(manifest.split_once("limits.toml: |").unwrap().1).unwrap();
    let limiter = Limiter::local(config.quota);
    limiter.apply(&config).unwrap();
    assert_eq!(["ann", "acme", "bigco"].map(|key| limiter.check(key).limit), [50, 1_000, 5_000]);
}

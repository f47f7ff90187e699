//! Tests of the example `kubernetes`. Each process runs like a pod: as an unprivileged user, on a read-only file
//! system, and with its own network namespace and address. The tests replace the pods' files atomically, as the
//! kubelet does.
//!
//! The tests need root, `ip`, `mount` and `setpriv`.

mod pod;
mod volume;

use std::{
    process::Command,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use peerlimit_testkit::{examples::example, wait::eventually};
use pod::{Connection, Network, Pod};
use volume::Volume;

/// The burst of the pods' quota. The rate is one permit per second.
const BURST: usize = 5;

const OLD: &str = "8f1c4b1c6d5f8a0e5b1d3c7a9e2f4b6d8f1c4b1c6d5f8a0e5b1d3c7a9e2f4b6d";
const NEW: &str = "0d2e9d3f1b7a4c58961e0f3a5c7b2d4e8f6a1c3e5d7b9a0c2e4f6a8b0d1c3e5f";

/// Starts two pods, and waits until they are members of one cluster.
fn two_pods(network: &mut Network, volumes: [&Volume; 2]) -> [Pod; 2] {
    // The first pod must become ready even though DNS lists no other pods yet.
    let first = network.pod(1, volumes[0]);
    eventually("a pod without peers is ready", || first.probe("/ready/counts").0 == 200);
    let second = network.pod(2, volumes[1]);
    let pods = [first, second];
    pods.iter().for_each(|pod| eventually("the pod is ready", || pod.probe("/ready") == (200, "ready\n".into())));
    are_peers(&pods);
    pods
}

fn are_peers(pods: &[Pod; 2]) {
    for pod in pods {
        eventually("the pod has a peer", || pod.probe("/health").1.split([',', '\n']).take(2).eq(["ready", " 1 peer"]));
    }
}

/// Spends the whole burst of a key at one pod, and checks that the other pod refuses its first request for that key.
/// Each attempt uses a new key, because repeated requests would empty the second pod's bucket even without sharing.
fn share(pods: &[Pod; 2], case: &str) {
    static NEXT_CUSTOMER: AtomicU32 = AtomicU32::new(0);
    eventually("the other pod refuses", || {
        let key = NEXT_CUSTOMER.fetch_add(1, Relaxed).to_string();
        for request in 0..BURST {
            assert_eq!(pods[0].ask(&key), 200, "{case}: request {request} of {key}");
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
        pods[1].ask(&key) == 429
    });
}

#[test]
fn pods_share_one_limit_and_report_their_state() {
    let mut network = Network::start();
    let volume = Volume::new(&[OLD]);
    let pods = two_pods(&mut network, [&volume, &volume]);
    assert!(pods.iter().all(Pod::is_restricted));
    share(&pods, "ann");
    assert_eq!(pods[1].ask(""), 401, "a request without a key");
    assert_eq!(pods[0].probe("/live").0, 200);
    eventually("the metrics count two members", || {
        let (status, metrics) = pods[1].probe("/metrics");
        status == 200 && metrics.contains("peerlimit_members{node=\"pod-2\"} 2\n")
    });
}

#[test]
fn sigterm_finishes_pending_requests_and_publishes_admissions() {
    let mut network = Network::start();
    let volume = Volume::new(&[OLD]);
    // No permit may refill before the last count.
    let limits = Volume::with_file("limits.toml", &[&format!("quota = '{BURST}/d'")]);
    network.limits = Some(limits.file());
    let [mut leaving, staying] = two_pods(&mut network, [&volume, &volume]);
    // Send the first half of a request.
    let mut pending = leaving.connect(8080);
    pending.send("GET / HTTP/1.1\r\nhost: hello\r\n");
    // Complete another request first, to give the pod time to read the unfinished one.
    assert_eq!(leaving.ask("bob"), 200);
    let mut probes = leaving.connect(9090);
    assert_eq!(probes.get("/ready", "").0, 200);

    leaving.signal("TERM");
    eventually("the pod is not ready any more", || probes.get("/ready", "") == (503, "shutting down\n".into()));
    pending.send("x-api-key: bob\r\n\r\n");
    assert_eq!(pending.answer().0, 200);
    assert!(leaving.wait().success());
    assert!(leaving.has_logged("closed"), "the pod ended without closing its limiter");

    eventually("the pod has left the cluster", || staying.probe("/health").1.starts_with("ready, 0 peers"));
    let admitted = (0..BURST).filter(|_| staying.ask("bob") == 200).count();
    assert_eq!(admitted, BURST - 2, "the last two admissions were lost or counted twice");
}

#[test]
fn key_ring_is_replaced_without_losing_peers() {
    let mut network = Network::start();
    let volumes = [Volume::new(&[OLD]), Volume::new(&[OLD])];
    let pods = two_pods(&mut network, [&volumes[0], &volumes[1]]);
    for (step, ring) in [vec![OLD, NEW], vec![NEW, OLD], vec![NEW]].into_iter().enumerate() {
        for (pod, volume) in pods.iter().zip(&volumes) {
            let before = pod.count("key ring loaded");
            volume.replace(&ring);
            eventually("the pod uses the new key ring", || pod.count("key ring loaded") > before);
            // The pods count separately while only one of them hashes keys with the new secret.
            if step != 1 || pod.name == pods[1].name {
                share(&pods, &format!("{}, step {step}", pod.name));
            }
        }
        are_peers(&pods);
    }
    for pod in &pods {
        let metrics = pod.probe("/metrics").1;
        let dropped =
            metrics.lines().filter(|line| line.starts_with("peerlimit_drops_total") && line.contains("secret"));
        let dropped: Vec<_> = dropped.collect();
        assert!(!dropped.is_empty() && dropped.iter().all(|line| line.ends_with(" 0")), "{dropped:?}");
    }

    // If the new key ring is invalid, the pod logs one error and keeps the previous key ring.
    volumes[0].replace(&["nonsense"]);
    eventually("the pod logs an error", || pods[0].has_logged("cannot load the key ring"));
    share(&pods, "with an invalid key ring");
    assert_eq!(pods[0].count("cannot load the key ring"), 1);

    // A pod that has only the removed secret cannot join.
    let late = network.waiting_pod(3, &Volume::new(&[OLD]));
    eventually("the pod is ready without peers", || late.probe("/ready").0 == 200);
    assert!(late.probe("/health").1.starts_with("ready, 0 peers"), "{}", late.probe("/health").1);
    are_peers(&pods);
}

/// Returns how many of `requests` are admitted, one after the other.
fn admitted(pod: &Pod, key: &str, requests: usize) -> usize {
    let mut connection = pod.connect(8080);
    (0..requests).filter(|_| connection.get("/", key).0 == 200).count()
}

fn fingerprint(pod: &Pod) -> String {
    let metrics = pod.probe("/metrics").1;
    let line = metrics.lines().find(|line| line.starts_with("peerlimit_rules_fingerprint"));
    line.and_then(|line| line.rsplit(' ').next()).unwrap_or_default().to_owned()
}

#[test]
fn limits_are_reloaded_when_the_link_is_swapped() {
    let mut network = Network::start();
    let ring = Volume::new(&[OLD]);
    // By default, a pod would decide on its own if the owner stalled for 50 ms, and the counts would not be exact.
    let exact = "{ timeout = '10s', on_timeout = 'refuse' }";
    // The first two versions have the same length.
    let file = |quota: &str, blocked: &str| {
        format!("quota = '200/d'\nexact = {exact}\nblock = ['{blocked}']\nquotas = {{ 'Acme.io' = '{quota}' }}")
    };
    let limits = Volume::with_file("limits.toml", &[&file("200/d", "ann")]);
    network.limits = Some(limits.file());
    let pods = two_pods(&mut network, [&ring, &ring]);
    assert_eq!((admitted(&pods[0], "ann", 1), admitted(&pods[0], "Acme.io", 205)), (0, 200));
    eventually("the pods report their rules", || pods.iter().all(|pod| !fingerprint(pod).is_empty()));
    let before = fingerprint(&pods[0]);

    limits.replace(&[&file("210/d", "bob")]);
    eventually("the pods have the new rules", || pods.iter().all(|pod| pod.count("limits loaded") == 2));
    assert_eq!(admitted(&pods[1], "Acme.io", 20), 10);
    assert_eq!((admitted(&pods[0], "ann", 1), admitted(&pods[0], "bob", 1)), (1, 0));
    eventually("the fingerprints show the change", || {
        fingerprint(&pods[0]) != before && fingerprint(&pods[0]) == fingerprint(&pods[1])
    });

    // A new pod has the rules and the counts.
    let late = network.pod(3, &ring);
    eventually("the pod is ready", || late.probe("/ready").0 == 200);
    assert_eq!((admitted(&late, "bob", 1), admitted(&late, "Acme.io", 5)), (0, 0));

    // An invalid file changes nothing, and stops a new pod.
    limits.replace(&["quota = '1/d'", "assign = { sk-secret = 'gold' }"]);
    eventually("the pod logs an error", || pods[0].has_logged("assign: entry 1: unknown plan"));
    assert_eq!((admitted(&pods[0], "bob", 1), admitted(&pods[0], "eve", 5)), (0, 5));
    assert_eq!((pods[0].count("cannot load the limits"), pods[0].count("sk-secret")), (1, 0));
    network.fails(&ring, "BURST", "5", "assign: entry 1: unknown plan");
}

#[test]
fn invalid_settings_are_reported_at_startup() {
    let mut network = Network::start();
    let volume = Volume::new(&[OLD]);
    for (name, value, expected) in [
        ("POD_IP", "", "POD_IP is not set"),
        ("POD_IP", "here", "POD_IP must be an IP address, got \"here\""),
        ("BURST", "0", "BURST must be a positive whole number, got \"0\""),
        ("MEMORY_MIB", "0", "max_memory is 0, must be from 1048576"),
        ("KEY_RING", "/nowhere", "cannot read the secrets file \"/nowhere\": No such file"),
    ] {
        network.fails(&volume, name, value, expected);
    }
}

#[test]
fn image_has_all_libraries_that_the_program_needs() {
    // The image `distroless/cc` provides the libraries of the packages libc6 and libgcc-s1.
    const AVAILABLE: [&str; 7] = ["linux-vdso.", "ld-linux-", "libc.", "libm.", "libdl.", "libpthread.", "libgcc_s."];
    let listed = Command::new("ldd").arg(example("kubernetes")).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let files = listed.lines().filter_map(|line| line.split_whitespace().next()?.rsplit('/').next());
    let files: Vec<_> = files.collect();
    assert!(files.iter().any(|file| file.starts_with("libc.")), "{listed}");
    let missing = files.iter().find(|file| !AVAILABLE.iter().any(|available| file.starts_with(available)));
    assert_eq!(missing, None, "{listed}");
}

#[test]
fn incomplete_request_does_not_block_the_shutdown() {
    let mut network = Network::start();
    let mut pod = network.pod(1, &Volume::new(&[OLD]));
    let mut stuck: Connection = pod.connect(8080);
    stuck.send("GET / HTTP/1.1\r\n");
    assert_eq!(pod.ask("bob"), 200);
    pod.signal("TERM");
    assert!(pod.wait().success());
    assert!(pod.has_logged("requests are still open") && pod.has_logged("closed"));
}

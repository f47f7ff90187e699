//! Starts and stops the programs that users copy, as a platform does: without an input, and with signals.

mod forms;
mod gateway;
mod host;
mod run;

use std::thread;

use host::Host;

const CURL: &str = "curl -sSN -H 'authorization: Bearer ann' -H 'x-api-key: ann'";
const STATUS: &str = "curl -sS -o /dev/null -w '%{http_code}'";

/// Runs `test` for each case and each signal, all at the same time, and each on a new host.
fn with_each_signal<C: Sync>(cases: &[(&str, C)], test: impl Fn(&Host, &str, &C, &str) + Sync) {
    thread::scope(|threads| {
        for (name, case) in cases {
            for signal in ["INT", "TERM"] {
                let thread = thread::Builder::new().name(format!("{name}, SIG{signal}"));
                thread.spawn_scoped(threads, || test(&Host::new(), name, case, signal)).unwrap();
            }
        }
    });
}

/// Returns a script that sends `bytes` to a port, prints `sent`, and keeps the connection open.
fn connection(port: u16, bytes: &str) -> String {
    format!("exec 3<>/dev/tcp/127.0.0.1/{port}; printf '{bytes}' >&3; echo sent; exec sleep 600")
}

#[test]
fn each_service_runs_until_a_signal_and_then_exits_despite_an_open_connection() {
    let unfinished = r"GET / HTTP/1.1\r\n";
    let services = [
        ("axum", (8080, "--http1.1", unfinished)),
        ("tokens", (8080, "--http1.1", unfinished)),
        ("paid_plan", (8080, "--http1.1", unfinished)),
        ("failover --redis redis://127.0.0.1/", (8080, "--http1.1", unfinished)),
        ("playground --nodes 1 --load 1", (7900, "--http1.1", unfinished)),
        ("tonic", (50051, "--http2-prior-knowledge", r"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")),
        // This connection is idle, because an unfinished request would add 15 seconds to the test.
        ("kubernetes", (8080, "--http1.1", r"GET / HTTP/1.1\r\nhost: a\r\n\r\n")),
    ];
    with_each_signal(&services, |host, command, &(port, protocol, bytes), signal| {
        for has_connection in [false, true] {
            let mut service =
                host.serve(&format!("POD_IP=127.0.0.1 API_KEYS=ann=ann exec \"$EXAMPLES\"/{command}"), port);
            let client = has_connection.then(|| host.start(&connection(port, bytes)));
            if let Some(client) = &client {
                client.wait_for_output("sent");
            }
            host.run(&format!("sleep 0.2; {CURL} {protocol} localhost:{port}"));
            service.stop(signal);
        }
    });
}

#[test]
fn kubernetes_example_serves_only_its_customers() {
    let manifest = include_str!("../../../examples/kubernetes/manifests/configmap.yaml");
    let limits = manifest.split_once("limits.toml: |").unwrap().1.replace("100/s burst 50", "2/d");
    let host = Host::new();
    host.run(&format!("echo '{limits}' >limits.toml"));
    let script = |keys| format!("POD_IP=127.0.0.1 LIMITS=limits.toml API_KEYS='{keys}' exec \"$EXAMPLES\"/kubernetes");
    let _service = host.serve(&script("ann=sk-1, ann=sk-2\nacme=sk-3 abuser=sk-4\n"), 8080);
    let status = |api_key| host.run(&format!("{STATUS} -H 'x-api-key: {api_key}' localhost:8080"));
    assert_eq!(["probe", "invented", "acme", ""].map(status), ["401"; 4]);
    assert_eq!(["sk-1", "sk-2", "sk-1", "sk-4"].map(status), ["200", "200", "429", "429"]);
    assert_eq!(["sk-3"; 3].map(status), ["200"; 3]);

    for (keys, error) in [("", "is not set"), ("sk-1", "entry 1"), ("ann=", "entry 1"), ("a=sk-1 b=sk-1", "entry 2")] {
        let mut service = host.start(&script(keys));
        assert!(!service.wait().success());
        assert!(service.output().contains(error) && !service.output().contains("sk-1"), "{}", service.output());
    }
}

#[test]
fn stream_that_a_stop_cuts_off_costs_the_tokens_that_were_sent() {
    with_each_signal(&[("tokens", "exec \"$EXAMPLES\"/tokens --snapshot ./counts")], |host, _, script, signal| {
        let mut service = host.serve(script, 8080);
        let mut stream = host.start(&format!("exec {CURL} 'localhost:8080/answer?tokens=9000'"));
        stream.wait_for_output("token 1\n");
        service.stop(signal);
        stream.wait();
        let received = stream.output().matches("data: token").count();

        let _restarted = host.serve(script, 8080);
        let left: usize = host.run(&format!("{CURL} localhost:8080/left")).trim().parse().unwrap();
        assert_eq!(10_000 - left, received);
    });
}

#[test]
fn embedded_example_decides_without_the_counts_and_refuses_a_cost_above_the_burst() {
    let host = Host::new();
    // The listed peer accepts connections, but is no node. `wait_for_counts` would wait for 15 minutes.
    let _peer = host.serve("exec \"$EXAMPLES\"/tokens --listen 127.0.0.1:7946", 7946);
    let output = host.run("exec \"$EXAMPLES\"/embedded");
    for line in ["upload 5 allowed", "upload 6 refused, retry in", "a batch of 80 refused"] {
        assert!(output.contains(line), "{output}");
    }
}

#[test]
fn commands_of_the_tonic_example_show_a_refusal() {
    let block = include_str!("../../../examples/tonic.rs").split("```").nth(1).unwrap().replace("//!", "");
    let host = Host::new();
    let _service = host.serve("exec \"$EXAMPLES\"/tonic", 50051);
    let output = host.run(block.strip_prefix("sh").unwrap());
    assert!(output.starts_with(&"grpc-status: 0\r\n".repeat(5)), "{output}");
    assert!(output.contains("grpc-status: 8") && output.contains("grpc-retry-pushback-ms: "), "{output}");
}

//! `Limiter::run`, in the program of the guide's page "Deploying".

use std::{env, thread};

use super::{CURL, STATUS, host::Host, with_each_signal};

/// The program, with the two lines of "Keeping counts", and with two more routes.
mod deploying {
    include!("deploying.rs");

    /// `/events` never ends. `/slow` ends a second after it has begun.
    fn event_stream() -> Router {
        use axum::response::sse::{Event, Sse};
        use tokio_stream::{StreamExt as _, iter, pending};

        let events = |texts: &'static [&str]| iter(texts).map(|text| std::io::Result::Ok(Event::default().data(text)));
        let endless = async move || Sse::new(events(&["open"]).chain(pending()));
        let slow = async move || Sse::new(events(&["open", "done"]).throttle(Duration::from_secs(1)));
        Router::new().route("/events", get(endless)).route("/slow", get(slow))
    }

    pub(super) fn run() {
        main().unwrap();
    }
}

/// Runs a test with each signal. The test gets a function that returns the script for node 0, 1 or 2, with its `PEERS`.
fn with_the_program(test: impl Fn(&Host, &dyn Fn(u16, &str) -> String, &str) + Sync) {
    // The test program starts itself as the service.
    if env::var_os("PEERLIMIT_IS_SERVICE").is_some() {
        return deploying::run();
    }
    let name = thread::current().name().unwrap().to_owned();
    let script = |node: u16, peers: &str| {
        format!(
            "export SECRET=$(cat secret) DIGEST_SECRET=$(cat digest) SNAPSHOT={node}.counts PEERS={peers}
            export GOSSIP=10.0.0.1:794{node} HTTP=0.0.0.0:808{node} PEERLIMIT_IS_SERVICE=1
            exec /proc/{}/exe --exact --nocapture {name}",
            std::process::id(),
        )
    };
    with_each_signal(&[("deploying", ())], |host, _, (), signal| {
        host.run("openssl rand -hex 32 >digest; openssl rand -hex 32 >secret");
        test(host, &script, signal);
    });
}

const ALONE: &str = "10.0.0.1:7940";

#[test]
fn tested_program_is_that_of_the_guide() {
    let block = |page: &'static str, at| page.split("```").nth(at).unwrap().split_once('\n').unwrap().1;
    let diff = block(include_str!("../../../src/guide/keeping.md"), 1);
    let changed: String = diff.split_inclusive('\n').map(|line| &line[1..]).collect();
    let program = block(include_str!("../../../src/guide/deploying.md"), 3).replace("Router::new()", "event_stream()");
    let program = program.replace("        .start_on_thread()?;\n", &changed);
    assert!(program == include_str!("deploying.rs"), "deploying.rs must be:\n{program}");
}

#[test]
fn counts_survive_a_stop_of_all_nodes() {
    with_the_program(|host, script, signal| {
        let peers = "10.0.0.1:7940,10.0.0.1:7941,10.0.0.1:7942";
        let start = || [0, 1, 2].map(|node| host.serve(&script(node, peers), 8080 + node));
        let statuses = || host.run(&format!("{STATUS} 'localhost:808[0-2]'"));
        let mut nodes = start();
        assert_eq!(statuses(), "200200200");
        for node in &mut nodes {
            node.signal(signal);
        }
        assert!(nodes.iter_mut().all(|node| node.wait().success()));

        let _restarted = start();
        assert_eq!(host.run(&format!("{STATUS} localhost:8082")), "429");
    });
}

#[test]
fn counts_survive_a_stop_with_an_endless_request() {
    with_the_program(|host, script, signal| {
        let two_statuses = || host.run(&format!("{STATUS} 'localhost:8080/?[1-2]'"));
        let mut service = host.serve(&script(0, ALONE), 8080);
        assert_eq!(two_statuses(), "200200");
        let stream = host.start(&format!("exec {CURL} localhost:8080/events"));
        stream.wait_for_output("data: open");
        service.stop(signal);
        assert!(service.output().contains("the end of the grace period"), "{}", service.output());

        host.run("openssl rand -hex 32 >secret");
        let _restarted = host.serve(&script(0, ALONE), 8080);
        assert_eq!(two_statuses(), "200429");
    });
}

#[test]
fn short_request_ends_before_the_stop() {
    with_the_program(|host, script, signal| {
        let mut service = host.serve(&script(0, ALONE), 8080);
        let mut stream = host.start(&format!("exec {CURL} localhost:8080/slow"));
        stream.wait_for_output("data: open");
        service.stop(signal);
        assert!(stream.wait().success() && stream.output().contains("data: done"), "{}", stream.output());
        assert!(!service.output().contains("requests are still open"), "{}", service.output());
    });
}

#[test]
fn second_signal_ends_the_grace_period() {
    with_the_program(|host, script, signal| {
        let mut service = host.serve(&script(0, ALONE), 8080);
        let stream = host.start(&format!("exec {CURL} localhost:8080/events"));
        stream.wait_for_output("data: open");
        service.signal(signal);
        service.wait_for_output("asked to stop");
        service.stop(signal);
        assert!(service.output().contains("a second signal"), "{}", service.output());
    });
}

#[test]
fn signal_during_the_wait_ends_the_program_before_it_serves() {
    with_the_program(|host, script, signal| {
        // The listed peer accepts connections, but is no node.
        let _peer = host.serve("exec \"$EXAMPLES\"/tokens --listen 10.0.0.1:7946", 7946);
        let mut service = host.start(&script(0, "10.0.0.1:7946"));
        service.wait_for_output("WARN");
        host.run("! curl -s localhost:8080");
        service.stop(signal);
        assert!(service.output().contains("while waiting for the counts; closing"), "{}", service.output());
    });
}

#[test]
fn port_in_use_is_an_error_and_the_node_still_closes() {
    with_the_program(|host, script, _| {
        let _other = host.serve("exec \"$EXAMPLES\"/tokens", 8080);
        let mut service = host.start(&script(0, ALONE));
        assert!(!service.wait().success() && service.output().contains("AddrInUse"), "{}", service.output());
        // Without `close`, a node that has counted nothing saves nothing.
        host.run("test -s 0.counts");
    });
}

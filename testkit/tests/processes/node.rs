//! Tests of the program `node`, with one process for each node.

use crate::node_process::{Node, eventually};

fn start(args: &[&str]) -> Node {
    let mut settings = vec!["--rate", "50/d", "--discover-interval", "500ms", "--sync-interval", "100ms"];
    settings.extend_from_slice(args);
    Node::start(&settings)
}

#[test]
fn two_processes_share_one_limit() {
    let mut first = start(&["--name", "first"]);
    let mut second = start(&["--name", "second", "--peer", &first.addr]);
    eventually("both nodes see two members", || first.members().len() == 2 && second.members().len() == 2);
    assert_eq!(second.ask("ready"), "ready");

    let spent = first.ask("check user 50");
    assert!(spent.starts_with("check user allowed=true remaining=0 limit=50 "), "{spent:?}");
    eventually("the second node knows that no permits are left", || {
        second.ask("peek user").starts_with("peek user allowed=false remaining=0 ")
    });
    let refused = second.ask("check user");
    assert!(refused.starts_with("check user allowed=false "), "{refused:?}");

    first.send_command("quit");
    assert!(first.wait().success());
    eventually("the first node has left the cluster", || second.members().len() == 1);
    second.send_command("quit");
    assert!(second.wait().success());
}

#[test]
fn invalid_command_gets_a_one_line_error() {
    let mut node = start(&[]);
    for command in [
        "nonsense",
        "check",
        "check user many",
        "peek",
        // The syntax is `load KEY RATE SECONDS [MS]`.
        "load user",
        "load user invalid-rate 1",
        "load user 1 1 0",
        "members now",
    ] {
        let answer = node.ask(command);
        assert!(answer.starts_with("error: "), "{command:?} was answered {answer:?}");
    }
    node.bytes(b"\n  \n\xff\xfe\n");
    assert!(node.line().starts_with("error: "), "invalid UTF-8");
    let impossible = node.ask("check user 51");
    assert!(impossible.ends_with(" retry_ms=never"), "{impossible:?}");
    assert_eq!(node.ask("load user 1000 0.2"), "load user second=1 offered=200 admitted=50 refused=150");
    assert_eq!(node.line(), "load user total offered=200 admitted=50 refused=150");
    node.offer("other", 1000, 0.2);
    let load = node.offered();
    assert_eq!((load.offered(), load.admitted()), (200, 50));
    assert!(load.seconds() > 0.1 && load.seconds() < 10.0, "{} s", load.seconds());
    let excess = load.excess(0.0, 40.0);
    assert!(
        (9.9..=10.1).contains(&excess),
        "expected an excess of 10 permits (50 admitted, burst of 40, no refill), got {excess}"
    );
    node.send_command("quit");
    assert!(node.wait().success());
}

#[test]
fn end_of_input_stops_the_node() {
    let mut node = start(&[]);
    node.end_input();
    assert!(node.wait().success());
}

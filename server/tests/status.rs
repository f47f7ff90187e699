//! The state of the cluster on the admin port.

use std::fs;

use serde_json::{Value, json};

use crate::support::{Folder, Server, avoid_the_end_of, eventually, yearly};

/// Returns what `observer` knows about another instance.
fn report(observer: &Server, of: &Server) -> Value {
    let (status, address) = (observer.admin("/status"), of.address("gossip").to_string());
    let member = status["members"].as_array().unwrap().iter().find(|member| member["address"] == address);
    member.map_or(Value::Null, |member| member["report"].clone())
}

#[test]
fn status_shows_other_rules_stale_rules_and_failing_snapshots() {
    let folder = Folder::new();
    let replace = |text: &str| fs::rename(folder.write("new", text), folder.path().join("b.yaml")).unwrap();
    let first = Server::start(&folder.write("a.yaml", yearly(5)), &["--admin=:0"]);
    let (peers, snapshot) = (format!("--peers={}", first.address("gossip")), folder.write("volume/x", ""));
    let snapshot = snapshot.with_file_name("counts");
    let env = [("PEERLIMIT_SNAPSHOT_FILE", snapshot.to_str().unwrap()), ("PEERLIMIT_SNAPSHOT_INTERVAL", "1s")];
    let second = Server::start_with(&folder.write("b.yaml", yearly(5)), &["--admin=:0", &peers], &env);
    let becomes = |same: bool, stale: bool, failing: bool| {
        let expected = json!({ "same_rules": same, "stale_rules": stale, "snapshot_failing": failing });
        eventually(&expected.to_string(), || report(&first, &second) == expected);
    };
    becomes(true, false, false);
    replace(&yearly(6));
    becomes(false, false, false);

    replace("domain: [");
    fs::rename(folder.path().join("volume"), folder.path().join("gone")).unwrap();
    folder.write("volume", "not a folder");
    second.ask("user", "ann", 1);
    becomes(false, true, true);
    eventually("the table", || first.command(&["status"]).contains(" other  stale rules, snapshot failing\n"));
    let own = second.command(&["status"]);
    assert!(own.contains("\nstale     ") && own.contains("b.yaml:") && own.contains("\nsnapshot  failing"), "{own}");
    assert!(own.contains("\nproblem   snapshot_failing: "), "{own}");
    second.wait_for_log(r#"problem="snapshot_failing""#, 1);

    replace(&yearly(5));
    becomes(true, false, true);
    let in_shadow_mode = Server::start(&folder.path().join("a.yaml"), &["--shadow-mode", &peers]);
    eventually("its report", || report(&first, &in_shadow_mode)["same_rules"] == false);
}

/// Returns for each subcommand on a descriptor whether it warns of missing members.
#[cfg(unix)]
fn warn_of_missing_members(server: &Server) -> [bool; 4] {
    [&["usage"][..], &["reset"], &["ban", "--duration=1h"], &["unban"]]
        .map(|command| server.command(&[command, &["d", "user=ann"]].concat()).contains("members are missing (1,"))
}

#[cfg(unix)]
#[test]
fn a_member_is_missing_after_a_crash_but_not_after_a_stop() {
    avoid_the_end_of(3_600);
    let folder = Folder::new();
    let [first, mut stopped, crashed] = crate::costs::cluster(&folder.write("a.yaml", yearly(5)), &["--admin=:0"]);
    eventually("all have reported", || [&stopped, &crashed].iter().all(|peer| report(&first, peer).is_object()));
    let address = crashed.address("gossip").to_string();
    assert_eq!(warn_of_missing_members(&first), [false; 4]);
    stopped.signal("TERM");
    assert!(stopped.wait_for_exit().success());
    drop(crashed);
    eventually("one member is missing", || {
        let status = first.admin("/status");
        let missing = status["missing"].as_array().unwrap().iter().map(|member| &member["address"]);
        missing.eq([&json!(address)]) && status["members"].as_array().unwrap().len() == 1
    });
    assert!(first.command(&["status"]).lines().any(|line| line.starts_with(&address) && line.contains("missing for")));
    assert_eq!(warn_of_missing_members(&first), [true; 4]);

    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let peers = format!("--peers={}", silent.local_addr().unwrap());
    let alone = Server::spawn(crate::support::program().arg(folder.path().join("a.yaml")).args(["--admin=:0", &peers]));
    eventually("the address is reported", || alone.command(&["status"]).contains("no answer  1 of the addresses"));
    assert_eq!(warn_of_missing_members(&alone), [true; 4]);
}

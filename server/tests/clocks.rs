//! An instance whose host has a wrong wall clock.

use std::{path::Path, process::Command};

use serde_json::{Value, json};

use crate::{
    client::get,
    support::{Folder, Server, avoid_the_end_of, eventually, unix_time},
};

const DAY: u64 = 24 * 60 * 60;
const RULES: &str = "domain: d\ndescriptors:\n- {key: user, rate_limit: {unit: day, requests_per_unit: 5}}\n";
/// Sets the wall clock of a process ahead by `SECONDS`, while the file `SWITCH` exists.
const SHIFTED_CLOCK: &str = "
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    int error = errno;
    if (clock == CLOCK_REALTIME && access(SWITCH, F_OK) == 0) {
        time->tv_sec += SECONDS;
    }
    errno = error;
    return result;
}
";
/// The file that turns the shift on.
const SWITCH: &str = "shifted";

/// Starts an instance whose clock is ahead by `seconds`, while the folder has the file [`SWITCH`].
fn shifted(folder: &Folder, rules: &Path, args: &[&str], seconds: u64) -> Server {
    let library = folder.path().join("clock.so");
    let mut compiler = Command::new("cc");
    compiler.args([format!("-DSECONDS={seconds}"), format!("-DSWITCH={:?}", folder.path().join(SWITCH))]);
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(folder.write("clock.c", SHIFTED_CLOCK));
    assert!(compiler.status().unwrap().success());
    Server::start_with(rules, args, &[("LD_PRELOAD", library.to_str().unwrap())])
}

/// Starts three instances. The last one is [`shifted`].
fn cluster(folder: &Folder, seconds: u64) -> [Server; 3] {
    let rules = folder.write("rules.yaml", RULES);
    let first = Server::start(&rules, &["--admin=:0"]);
    let args = ["--admin=:0", &format!("--peers={}", first.address("gossip"))];
    let second = Server::start(&rules, &args);
    let last = shifted(folder, &rules, &args, seconds);
    [first, second, last]
}

/// Checks that `ask` returns the seconds until midnight. The time of an outvoted instance can be wrong by a round trip
/// on a busy machine, whereas its host's clock is wrong by six hours of the day.
#[track_caller]
fn assert_until_midnight(ask: impl FnOnce() -> f64) {
    let left = (DAY - unix_time().as_secs() % DAY) as f64;
    let told = ask();
    assert!((told - left).abs() < 600.0, "{told} s instead of {left} s");
}

#[test]
#[ignore = "needs a C compiler"]
fn outvoted_instance_answers_by_the_window_of_its_peers() {
    avoid_the_end_of(DAY);
    let folder = Folder::new();
    folder.write(SWITCH, "");
    let [right, _second, wrong] = cluster(&folder, 30 * 60 * 60);
    wrong.wait_for_log("this host's wall clock differs", 1);

    assert_eq!(wrong.ask("user", "ann", 3), (200, 2));
    let usage = |server: &Server| server.admin("/counts/d/user=ann")["usage"].clone();
    eventually("the count to arrive", || usage(&right)["used"] == 3);
    assert_eq!(right.ask("user", "ann", 2), (200, 0));
    eventually("the count to return", || usage(&wrong)["used"] == 5);
    assert_eq!(usage(&wrong)["window"], usage(&right)["window"]);

    assert_until_midnight(|| {
        let request = json!({ "domain": "d", "descriptors": [{ "entries": [{ "key": "user", "value": "ann" }] }] });
        let answer: Value = serde_json::from_str(&wrong.post("/json", &request.to_string()).1).unwrap();
        answer["statuses"][0]["durationUntilReset"].as_str().unwrap().trim_end_matches('s').parse().unwrap()
    });
    assert_until_midnight(|| {
        let reply = get(wrong.address("http"), "/forward_auth/d/user=value:ann", &[]);
        reply.field("retry-after").unwrap().parse().unwrap()
    });
}

/// Returns whether the table of `observer` blames the clock of `member`.
fn blames(observer: &Server, member: &Server) -> bool {
    let address = format!("{} ", member.address("gossip"));
    observer.command(&["status"]).lines().any(|row| row.starts_with(&address) && row.contains("clock differs"))
}

#[test]
#[ignore = "needs a C compiler"]
fn status_blames_the_outvoted_host_and_not_its_peers() {
    let folder = Folder::new();
    folder.write(SWITCH, "");
    let [right, second, wrong] = cluster(&folder, DAY);
    wrong.wait_for_log("this host's wall clock differs", 1);
    eventually("a right instance blames the wrong one", || blames(&right, &wrong));
    let table = wrong.command(&["status"]);
    assert!(table.contains("this host is outvoted by ") && !table.contains("the hosts of peers"), "{table}");
    assert!(table.contains("synchronise the clock of this host"), "{table}");
    eventually("only its own row", || [&wrong, &right, &second].map(|it| blames(&wrong, it)) == [true, false, false]);
    assert!(!right.command(&["status"]).contains("outvoted") && !blames(&right, &right) && !blames(&right, &second));
}

#[test]
#[ignore = "needs a C compiler"]
fn status_shows_a_small_step_while_it_lasts() {
    let folder = Folder::new();
    let [_first, _second, stepped] = cluster(&folder, 3);
    let is_outvoted = || stepped.command(&["status"]).contains("this host is outvoted by ");
    assert!(!is_outvoted());
    let switch = folder.write(SWITCH, "");
    eventually("the vote", is_outvoted);
    stepped.wait_for_log("this host's wall clock differs", 1);
    let millis = stepped.admin("/status")["clock_outvoted_by_millis"].as_u64().unwrap();
    assert!((100..=3_100).contains(&millis), "{millis}");

    std::fs::remove_file(switch).unwrap();
    eventually("the end of the correction", || !is_outvoted());
}

/// The instance is alone, because a vote can correct a step before any window is chosen by it. That is no jump.
#[test]
#[ignore = "needs a C compiler"]
fn warning_about_a_jump_names_no_quota() {
    let folder = Folder::new();
    let stepped = shifted(&folder, &folder.write("rules.yaml", RULES), &[], 3);
    assert_eq!(stepped.ask("user", "ann", 1), (200, 4));
    folder.write(SWITCH, "");
    eventually("a request after the jump", || {
        stepped.ask("user", "ann", 1);
        stepped.log().contains("wall clock jumped")
    });
    assert!(!stepped.log().contains("quota="));
}

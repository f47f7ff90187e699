//! An instance whose host has a wrong wall clock.

use std::process::Command;

use serde_json::{Value, json};

use crate::{
    client::get,
    support::{Folder, Server, avoid_the_end_of, eventually, unix_time},
};

const DAY: u64 = 24 * 60 * 60;
const RULES: &str = "domain: d\ndescriptors:\n- {key: user, rate_limit: {unit: day, requests_per_unit: 5}}\n";
/// Sets the wall clock of a process 30 hours ahead.
const SHIFTED_CLOCK: &str = "
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) {
        time->tv_sec += 30 * 60 * 60;
    }
    return result;
}
";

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
    let library = folder.path().join("clock.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(folder.write("clock.c", SHIFTED_CLOCK));
    assert!(compiler.status().unwrap().success());
    let rules = folder.write("rules.yaml", RULES);
    let start = |peers: &[&Server], env| {
        let peers: Vec<_> = peers.iter().map(|peer| format!("--peers={}", peer.address("gossip"))).collect();
        let args: Vec<_> = peers.iter().map(String::as_str).chain(["--admin=:0"]).collect();
        Server::start_with(&rules, &args, env)
    };
    let right = start(&[], &[]);
    let _second = start(&[&right], &[]);
    let preload = [("LD_PRELOAD", library.to_str().unwrap())];
    let wrong = start(&[&right], &preload);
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

//! A million users with daily or monthly quotas on real nodes, each node in a process of its own.

use std::{
    env, fs,
    io::{self, BufRead as _, BufReader, Lines, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{Limiter, Quota, Scope, StaticDiscoverer, Window};
use peerlimit_testkit::{
    process::{own_address, resident},
    scratch::Scratch,
    wait::eventually,
};

/// The environment variable of a node's process: its `max_memory`, and the addresses of its seeds.
pub(crate) const NODE: &str = "PEERLIMIT_MILLION_NODE";
/// The environment variable with the path of a node's snapshot, if it has one.
pub(crate) const SNAPSHOT: &str = "PEERLIMIT_MILLION_SNAPSHOT";
pub(crate) const MIB: u64 = 1 << 20;
const NODES: u64 = 3;
const USERS: u64 = 1_000_000;
/// While a node is replaced, one in this many users makes a second request.
const AGAIN_EVERY: u64 = 100;

/// Runs a node that answers the commands of [`Node::ask`], if this process was started as one. Returns whether it was.
fn ran_as_node() -> bool {
    let Ok(settings) = env::var(NODE) else { return false };
    let mut settings = settings.split(' ');
    let memory = settings.next().unwrap().parse().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (before, started) = (resident(), cpu_millis());
    let builder = Limiter::builder(Quota::per_second(1)).bind(own_address()).max_memory(memory);
    let seeds: Vec<_> = settings.collect();
    let builder = if seeds.is_empty() { builder } else { builder.discover(StaticDiscoverer::new(seeds)) };
    let builder = if let Some(path) = env::var_os(SNAPSHOT) { builder.snapshot_file(path) } else { builder };
    let limiter = runtime.block_on(builder.start()).unwrap();
    runtime.block_on(limiter.ready());
    let (cpu, bytes) = (cpu_millis() - started, limiter.stats().bytes_in);
    let paid = limiter.scope("paid", Quota::per_day(100));
    let monthly = limiter.scope("monthly", Quota::per_calendar(1, Window::Month));
    println!("\nanswer {} {cpu} {bytes}", limiter.advertised_addr().unwrap());
    for line in io::stdin().lines() {
        let line = line.unwrap();
        let words: Vec<&str> = line.split(' ').collect();
        let number = |at: usize| words[at].parse::<u64>().unwrap();
        let answer = match words[0] {
            "spend" => refusals((number(1)..number(2)).step_by(NODES as usize), |user| {
                paid.check_n(user.to_le_bytes(), 50).allowed
            }),
            "bill" => refusals((number(1)..USERS).step_by(number(2) as usize), |user| {
                contract(&monthly, user).check_n(user.to_le_bytes(), cost_of(user)).allowed
            }),
            "miscounted" => {
                let expected = |user| cost_of(user) * (1 + u64::from(user % AGAIN_EVERY < number(1)));
                let used = |user: u64| contract(&monthly, user).usage(user.to_le_bytes()).used;
                (0..USERS).filter(|user| used(*user) != expected(*user)).count() as u64
            }
            "close" => {
                runtime.block_on(limiter.close());
                0
            }
            "wrong" => (0..number(1)).filter(|user| paid.peek(user.to_le_bytes()).remaining != 50).count() as u64,
            "cpu" => cpu_millis(),
            "keys" => limiter.stats().keys,
            "complaints" => u64::from(limiter.health().short_of_memory),
            _ => peak_resident() - before,
        };
        println!("answer {answer}");
    }
    true
}

/// Makes a request for each user, at most 20,000 a second. Returns the number of refusals.
fn refusals(users: impl Iterator<Item = u64>, is_allowed: impl Fn(u64) -> bool) -> u64 {
    let refused = users.enumerate().filter(|(done, user)| {
        if done % 1_000 == 0 {
            thread::sleep(Duration::from_millis(50));
        }
        !is_allowed(*user)
    });
    refused.count() as u64
}

/// Returns the handle with a user's start day and limit.
fn contract(monthly: &Scope, user: u64) -> Scope {
    monthly.with_limit(1_000 + user % 10_000).unwrap().starting_on((1 + user % 31) as u8).unwrap()
}

fn cost_of(user: u64) -> u64 {
    1 + user % 97
}

pub(crate) fn peak_resident() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    1024 * kilobytes.unwrap().parse::<u64>().unwrap()
}

/// Returns the CPU time of this process, which Linux counts in units of 10 ms.
fn cpu_millis() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit(')').next().unwrap().split_whitespace();
    fields.skip(11).take(2).map(|ticks| 10 * ticks.parse::<u64>().unwrap()).sum()
}

/// A node's process. It ends when this value is dropped.
pub(crate) struct Node {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    /// The node's address, and the CPU time in milliseconds and the bytes that it needed to become ready.
    joined: Vec<String>,
}

impl Node {
    /// Starts a node, and waits until it is ready.
    pub(crate) fn start(memory: u64, seeds: &[Self], snapshot: Option<&Path>) -> Self {
        let settings = seeds.iter().fold(memory.to_string(), |settings, seed| settings + " " + &seed.joined[0]);
        let mut process = Command::new(env::current_exe().unwrap())
            .args([thread::current().name().unwrap(), "--exact", "--include-ignored", "--nocapture"])
            .env(NODE, settings)
            .envs(snapshot.map(|path| (SNAPSHOT, path)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut node = Self { process, output, joined: Vec::new() };
        node.joined = node.answer().split(' ').map(String::from).collect();
        node
    }

    pub(crate) fn send(&mut self, command: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    pub(crate) fn answer(&mut self) -> String {
        self.output.find_map(|line| line.unwrap().strip_prefix("answer ").map(String::from)).expect("the node runs")
    }

    pub(crate) fn ask(&mut self, command: &str) -> u64 {
        self.send(command);
        self.answer().parse().unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Lets each user spend half of a daily quota on one of three nodes, and then adds a fourth node. Checks all counts on
/// all nodes, and their memory. Returns the bytes that the fourth node received until it was ready.
fn half_used(users: u64, memory: u64) -> u64 {
    let mut nodes = Vec::new();
    for _ in 0..NODES {
        nodes.push(Node::start(memory, &nodes, None));
    }
    for (first, node) in nodes.iter_mut().enumerate() {
        node.send(&format!("spend {first} {users}"));
    }
    for node in &mut nodes {
        assert_eq!(node.answer(), "0", "refused requests");
    }
    // The nodes must count as established, and should be idle while the join is measured.
    thread::sleep(Duration::from_secs(5));
    for node in &mut nodes {
        eventually("a node has all keys", || node.ask("keys") == users);
    }
    let cpu_of_all = |nodes: &mut [Node]| nodes.iter_mut().map(|node| node.ask("cpu")).sum::<u64>();
    let before = cpu_of_all(&mut nodes);
    let mut newcomer = Node::start(memory, &nodes, None);
    let of_peers = cpu_of_all(&mut nodes) - before;
    assert_eq!(newcomer.ask("keys"), users, "keys of the newcomer when it is ready");
    let (cpu, bytes) = (newcomer.joined[1].clone(), newcomer.joined[2].parse::<u64>().unwrap());
    println!("{users} users: a join sends {} bytes for each key", bytes / users);
    println!("  CPU time: {cpu} ms on the newcomer, {of_peers} ms on its peers");
    nodes.push(newcomer);
    for node in &mut nodes {
        assert_eq!((node.ask(&format!("wrong {users}")), node.ask("complaints")), (0, 0));
        let grown = node.ask("memory");
        println!("  peak resident memory: +{:.1} MiB, {} bytes for each key", grown as f64 / MIB as f64, grown / users);
        assert!(grown <= memory, "{grown} bytes");
    }
    bytes
}

#[test]
#[ignore = "takes a minute"]
fn million_keys_fit_into_80_mib_and_reach_a_newcomer() {
    if !ran_as_node() {
        let [small, large] = [100_000, 1_000_000].map(|users| half_used(users, 80 * MIB));
        assert!(large <= 10 * small, "a join takes {small} bytes with a tenth of the keys, and {large} with all");
    }
}

#[test]
#[ignore = "takes half a minute"]
fn default_memory_holds_850_000_keys() {
    if !ran_as_node() {
        half_used(850_000, 64 * MIB);
    }
}

#[test]
#[ignore = "takes minutes"]
fn million_start_days_survive_a_deploy_and_a_restart() {
    if ran_as_node() {
        return;
    }
    // Some users' windows end at each midnight.
    while UNIX_EPOCH.elapsed().unwrap().as_secs() % (24 * 3_600) > 23 * 3_600 + 1_800 {
        thread::sleep(Duration::from_secs(10));
    }
    let folder = Scratch::new();
    let start = |seeds: &[Node], file: u64| Node::start(96 * MIB, seeds, Some(&folder.0.join(file.to_string())));
    let assert_counts = |nodes: &mut [Node], when: &str| {
        for node in nodes {
            eventually(when, || node.ask(&format!("miscounted {NODES}")) == 0);
        }
    };
    let mut nodes = Vec::new();
    (0..NODES).for_each(|file| nodes.push(start(&nodes, file)));
    nodes.iter_mut().enumerate().for_each(|(first, node)| node.send(&format!("bill {first} {NODES}")));
    nodes.iter_mut().for_each(|node| assert_eq!(node.answer(), "0", "refused requests"));
    // Each new node has no snapshot, and joins while the node that it replaces has requests.
    for turn in 0..NODES {
        nodes[0].send(&format!("bill {turn} {AGAIN_EVERY}"));
        nodes.push(start(&nodes, NODES + turn));
        assert_eq!((nodes[0].answer(), nodes.remove(0).ask("close")), ("0".into(), 0));
    }
    assert_counts(&mut nodes, "all counts are right after the deploy");
    nodes.iter_mut().for_each(|node| node.send("close"));
    nodes.drain(..).for_each(|mut node| assert_eq!(node.answer(), "0"));
    (NODES..2 * NODES).for_each(|file| nodes.push(start(&nodes, file)));
    assert_counts(&mut nodes, "all counts are right after the restart");
}

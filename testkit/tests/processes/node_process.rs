//! Runs the program `node` as a child process, has it generate load, and reads the results.

use std::{
    fmt::Display,
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver},
    },
    thread,
    time::Duration,
};

use peerlimit_testkit::wait::DEADLINE;
pub(crate) use peerlimit_testkit::wait::eventually;

/// Length of a reporting interval (a step), in milliseconds. Processes report request counts per step, not individual
/// arrival times. This is precise enough, because these tests refill at most one permit per step.
const STEP_MS: u32 = 5;

/// The program in `src/bin/node`.
pub(crate) const NODE: &str = env!("CARGO_BIN_EXE_node");

/// A process of the program `node`. Dropping this value kills the process.
pub(crate) struct Node {
    child: Child,
    /// `None` after [`Node::end_input`].
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    /// The lines that the process wrote to its standard error. Empty if the standard error is not a pipe.
    log: Arc<Mutex<Vec<String>>>,
    pub(crate) addr: String,
}

impl Node {
    pub(crate) fn start(args: &[&str]) -> Self {
        Self::spawn(Command::new(NODE).args(args))
    }

    /// Spawns a command that runs the program `node`, directly or through a wrapper such as `ip netns exec`. If stderr
    /// is piped, it is captured for [`Node::logged`].
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdin = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || stdout.lines().map_while(Result::ok).all(|line| sender.send(line).is_ok()));
        let log = Arc::<Mutex<Vec<String>>>::default();
        if let Some(stderr) = child.stderr.take() {
            let kept = Arc::clone(&log);
            let keep = move |line| kept.lock().unwrap().push(line);
            thread::spawn(move || BufReader::new(stderr).lines().map_while(Result::ok).for_each(keep));
        }
        let mut node = Self { child, stdin, lines, log, addr: String::new() };
        let first = node.line();
        node.addr = first.strip_prefix("listening on ").unwrap_or_else(|| panic!("began with {first:?}")).to_owned();
        node
    }

    pub(crate) fn line(&self) -> String {
        self.lines.recv_timeout(DEADLINE).expect("a line of output in time")
    }

    /// Kills the process, and returns the lines that it has printed and that were not read yet.
    pub(crate) fn kill(&mut self) -> Vec<String> {
        self.child.kill().unwrap();
        self.lines.iter().collect()
    }

    pub(crate) fn send_command(&mut self, command: &str) {
        self.bytes(format!("{command}\n").as_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.stdin.as_mut().unwrap().write_all(bytes).unwrap();
    }

    pub(crate) fn end_input(&mut self) {
        drop(self.stdin.take());
    }

    /// Sends a command, and returns the first line of the reply.
    pub(crate) fn ask(&mut self, command: &str) -> String {
        self.send_command(command);
        self.line()
    }

    /// Returns the addresses of the members that the node sees, including its own.
    pub(crate) fn members(&mut self) -> Vec<String> {
        self.members_by("addr")
    }

    /// Returns the sorted names of the members that the node sees, including its own. Names must not contain spaces.
    #[cfg(target_os = "linux")]
    pub(crate) fn names(&mut self) -> Vec<String> {
        let mut names = self.members_by("name");
        names.sort_unstable();
        names
    }

    fn members_by(&mut self, field: &str) -> Vec<String> {
        let answer = self.ask("members");
        let count = answer.strip_prefix("members ").and_then(|count| count.parse::<usize>().ok());
        let count = count.unwrap_or_else(|| panic!("unexpected reply to `members`: {answer:?}"));
        (0..count)
            .map(|_| {
                let member = self.line();
                let value = member.split(' ').find_map(|word| word.strip_prefix(field)?.strip_prefix('='));
                value.unwrap_or_else(|| panic!("no {field} in {member:?}")).to_owned()
            })
            .collect()
    }

    /// Returns this node's estimate of how many permits the cluster admitted beyond the quota; see
    /// `peerlimit::Stats::excess`.
    pub(crate) fn excess(&mut self) -> u64 {
        self.number("stats", "excess")
    }

    /// Sends a command, and returns the value of the numeric field `name` in the reply.
    pub(crate) fn number(&mut self, command: &str, name: &str) -> u64 {
        let answer = self.ask(command);
        let value = answer.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {answer:?}"))
    }

    /// Starts to generate `rate` requests per second for `key`. [`Node::offered`] waits for the results.
    pub(crate) fn offer(&mut self, key: &str, rate: impl Display, seconds: f64) {
        self.send_command(&format!("load {key} {rate} {seconds} {STEP_MS}"));
    }

    /// Waits until the load of [`Node::offer`] has ended. Returns its results.
    pub(crate) fn offered(&self) -> Load {
        let mut load = Load::default();
        loop {
            let line = self.line();
            let number = |name: &str| {
                let value = line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
                value.and_then(|value| value.parse::<u64>().ok()).unwrap_or_else(|| panic!("no {name} in {line:?}"))
            };
            let (offered, admitted) = (number("offered"), number("admitted"));
            if line.contains(" total ") {
                assert_eq!((load.offered(), load.admitted()), (offered, admitted), "steps must sum to the total");
                load.late_us = number("late_us");
                return load;
            }
            load.steps.push(Step { first_us: number("first_us"), last_us: number("last_us"), offered, admitted });
        }
    }

    /// Returns the number of lines in the log that contain `words`.
    pub(crate) fn logged(&self, words: &str) -> usize {
        self.log.lock().unwrap().iter().filter(|line| line.contains(words)).count()
    }

    /// Sends a signal by its name, such as `STOP`.
    pub(crate) fn signal(&self, name: &str) {
        let mut kill = Command::new("kill");
        let status = kill.args(["-s", name, &self.child.id().to_string()]).status().expect("`kill` is installed");
        assert!(status.success(), "{kill:?}: {status}");
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        eventually("the process has ended", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // `kill` fails if the process has already ended.
        let _ended = self.child.kill();
        let _status = self.child.wait();
        // Print the log only if the test has failed. Do not call `unwrap` here: a second panic would abort all tests.
        if let (true, Ok(log)) = (thread::panicking(), self.log.lock()) {
            log.iter().for_each(|line| eprintln!("{} logged: {line}", self.addr));
        }
    }
}

/// Results of the load that one or more nodes generated. All nodes run on one machine, so their times are comparable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    steps: Vec<Step>,
    /// The longest delay of a timer in any process, in microseconds. It estimates the longest wait for a CPU core.
    late_us: u64,
}

/// The requests that one node got during one step of [`STEP_MS`]. Times are Unix times.
#[derive(Clone, Copy, Debug)]
struct Step {
    first_us: u64,
    last_us: u64,
    offered: u64,
    admitted: u64,
}

impl Load {
    pub(crate) fn add(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.late_us = self.late_us.max(other.late_us);
    }

    pub(crate) fn offered(&self) -> u64 {
        self.steps.iter().map(|step| step.offered).sum()
    }

    pub(crate) fn admitted(&self) -> u64 {
        self.steps.iter().map(|step| step.admitted).sum()
    }

    /// Unix time of the first request, in microseconds.
    pub(crate) fn first_us(&self) -> u64 {
        self.steps.iter().map(|step| step.first_us).min().expect("some load")
    }

    /// Unix time of the last request, in microseconds.
    pub(crate) fn last_us(&self) -> u64 {
        self.steps.iter().map(|step| step.last_us).max().expect("some load")
    }

    /// Returns the time from the first request to the last.
    pub(crate) fn seconds(&self) -> f64 {
        seconds(self.last_us() - self.first_us())
    }

    /// Keeps only the steps that started after the given Unix time, in microseconds.
    #[cfg(target_os = "linux")]
    pub(crate) fn after(mut self, us: u64) -> Self {
        self.steps.retain(|step| step.first_us > us);
        self
    }

    /// Returns how many of these requests a single central bucket would admit. `available` is its initial number of
    /// permits.
    ///
    /// Each arrival time is known only to within a few milliseconds. The calculation uses the latest possible time.
    pub(crate) fn central(&self, mut available: f64, rate: f64, burst: f64) -> f64 {
        let (mut central, mut before) = (0.0, None);
        for step in self.in_order() {
            let since = seconds(step.last_us - before.replace(step.last_us).unwrap_or(step.last_us));
            available = (available + rate * since).min(burst);
            let passed = available.floor().min(step.offered as f64);
            available -= passed;
            central += passed;
        }
        central
    }

    /// Returns the worst overshoot: how far admissions exceeded `burst + rate * t` in any time span `t`. Computed with
    /// a leaky bucket.
    ///
    /// The result is a lower bound. Arrival times are known only to within [`STEP_MS`], so the calculation assumes that
    /// requests were as far apart as possible.
    pub(crate) fn excess(&self, rate: f64, burst: f64) -> f64 {
        let (mut level, mut highest, mut before) = (0.0_f64, 0.0_f64, 0);
        for step in self.in_order() {
            // Permits also refill during a step, which is long if the process stalled in it.
            let refilled = rate * seconds(step.last_us - step.first_us);
            level = (level - rate * seconds(step.last_us - before)).max(-refilled) + step.admitted as f64;
            highest = highest.max(level);
            before = step.first_us;
        }
        highest - burst
    }

    /// Returns the extra tolerance, in permits, needed on a busy machine.
    ///
    /// While a process is stalled waiting for a CPU core, it cannot exchange updates. At worst, every request during
    /// the stall is decided wrongly; see the excess in docs/guarantees.md. The normal tolerance already covers
    /// the first 10 ms of a stall.
    pub(crate) fn unnoticed(&self) -> f64 {
        const TOLERATED_US: u64 = 10_000;
        let Some(wait) = self.late_us.checked_sub(TOLERATED_US) else { return 0.0 };
        let (steps, mut begin, mut within, mut most) = (self.in_order(), 0, 0, 0);
        for step in &steps {
            within += step.offered;
            while steps[begin].last_us + wait < step.first_us {
                within -= steps[begin].offered;
                begin += 1;
            }
            most = most.max(within);
        }
        most as f64
    }

    /// Checks that the cluster admitted as many requests as one central bucket would, within a relative tolerance.
    pub(crate) fn assert_like_one_bucket(&self, when: &str, rate: f64, burst: f64, tolerance: f64) {
        self.assert_admitted(when, self.central(burst, rate, burst), tolerance);
        self.assert_envelope(when, rate, burst);
    }

    /// Checks that the cluster admitted the expected number of requests, within a relative tolerance.
    pub(crate) fn assert_admitted(&self, when: &str, expected: f64, tolerance: f64) {
        let (admitted, offered, most) =
            (self.admitted() as f64, self.offered(), tolerance * expected + self.unnoticed());
        let ratio = admitted / expected;
        println!("{when}, {:.3} s: {admitted} of {offered} admitted, {ratio:.4} of one bucket", self.seconds());
        assert!(
            (admitted - expected).abs() <= most,
            "{admitted} of {offered} admitted, expected {expected} +- {most}: {when}"
        );
    }

    /// Checks that the nodes never admitted more than `1.5 * burst + rate * t` requests in any time span `t`. Stalls
    /// raise this bound; see [`Load::unnoticed`].
    pub(crate) fn assert_envelope(&self, when: &str, rate: f64, burst: f64) {
        let (excess, most, late) =
            (self.excess(rate, burst), 0.5 * burst + self.unnoticed(), self.late_us as f64 / 1e3);
        println!("{when}: at most {excess:.1} permits above the envelope; a process waited {late} ms for a CPU core");
        assert!(excess <= most, "{excess} permits above burst + rate * t, expected at most {most}: {when}");
    }

    /// Checks that the nodes admitted at least as many requests as a central bucket would, minus [`Load::unnoticed`].
    #[cfg(target_os = "linux")]
    pub(crate) fn assert_no_wrong_refusals(&self, when: &str, rate: f64, burst: f64) {
        let wrongly = self.central(burst, rate, burst) - self.admitted() as f64;
        let most = self.unnoticed();
        println!("{when}: {wrongly} of {} refused wrongly in {:.1} s, at most {most}", self.offered(), self.seconds());
        assert!(wrongly < 1.0 + most, "{wrongly} of {} requests refused wrongly: {when}", self.offered());
    }

    fn in_order(&self) -> Vec<Step> {
        let mut steps = self.steps.clone();
        steps.sort_by_key(|step| step.last_us);
        steps
    }
}

fn seconds(us: u64) -> f64 {
    Duration::from_micros(us).as_secs_f64()
}

#[test]
fn excess_counts_the_refill_within_a_step() {
    let excess = |last_us| {
        let steps = vec![Step { first_us: 10_000_000, last_us, offered: 60, admitted: 53 }];
        Load { steps, late_us: 0 }.excess(2.0, 50.0).round() as i64
    };
    assert_eq!([10_000_000, 11_000_000].map(excess), [3, 1]);
}

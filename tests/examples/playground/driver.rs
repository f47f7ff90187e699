//! The chromedriver process, which controls the browser.

use std::{
    env,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

/// How long the driver may take to stop its browsers and to exit.
const SHUTDOWN: Duration = Duration::from_secs(5);
/// How many times to try starting chromedriver. A start can fail: the driver picks a free IPv4 port, and then needs the
/// same port on IPv6, where it may be in use.
const TRIES: u32 = 5;

/// Fails the test with a hint if the browser or its driver is not installed.
fn assert_installed() {
    let paths = env::var_os("PATH").unwrap_or_default();
    for program in ["chromium", "chromedriver"] {
        let found = env::split_paths(&paths).any(|dir| dir.join(program).is_file());
        assert!(found, "{program} is not installed; `apt-get install chromium chromium-driver`");
    }
}

/// A running chromedriver. Dropping this value stops the process and its browsers.
#[derive(Debug)]
pub(crate) struct Driver {
    child: Child,
    pub(crate) addr: String,
}

impl Driver {
    pub(crate) fn start() -> Self {
        assert_installed();
        let mut output = Vec::new();
        (0..TRIES)
            .find_map(|_| Self::try_start(&mut output))
            .unwrap_or_else(|| panic!("chromedriver did not start: {output:#?}"))
    }

    /// Starts a driver, and appends its first lines to `output`. Returns `None` if the driver exited immediately.
    fn try_start(output: &mut Vec<String>) -> Option<Self> {
        let mut command = Command::new("chromedriver");
        let mut child = command.arg("--port=0").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let port = lines.find_map(|line| {
            let port = line
                .strip_prefix("ChromeDriver was started successfully on port ")
                .map(|rest| rest.trim_end_matches('.'));
            output.push(line.clone());
            port?.parse::<u16>().ok()
        });
        let Some(port) = port else {
            // The output was closed, so the process is ending.
            child.wait().unwrap();
            return None;
        };
        // Keep reading, so that a full pipe does not block the driver.
        thread::spawn(move || lines.for_each(drop));
        Some(Self { child, addr: format!("127.0.0.1:{port}") })
    }

    /// Asks chromedriver to exit and close its browsers. Killing it would leave the browsers running.
    fn shut_down(&self) -> std::io::Result<()> {
        let mut stream = TcpStream::connect(&self.addr)?;
        stream.set_read_timeout(Some(SHUTDOWN))?;
        write!(stream, "GET /shutdown HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", self.addr)?;
        stream.read_to_end(&mut Vec::new()).map(|_| ())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            eprintln!("chromedriver did not shut down: {error}");
        }
        let begin = Instant::now();
        while begin.elapsed() < SHUTDOWN && matches!(self.child.try_wait(), Ok(None)) {
            thread::sleep(Duration::from_millis(20));
        }
        // Ignore an error of `kill`: the process may already have ended.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}

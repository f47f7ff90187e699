//! Lookups of host names, which block a thread and cannot be cancelled.
//!
//! Each lookup gets a new thread, because tokio's blocking pool panics if the system refuses one. The first thread stays
//! as the *spare*, and runs the lookups that get no thread. Each name has a bounded number of threads, so a hanging name
//! delays no other name.

use std::{
    collections::HashMap,
    io, iter,
    net::{SocketAddr, ToSocketAddrs as _},
    panic::{UnwindSafe, catch_unwind},
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
#[cfg(unix)]
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;

/// A function that blocks until it has the addresses of a name. Their ports are 0.
pub(crate) type Resolver = fn(&str) -> io::Result<Vec<SocketAddr>>;

type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// The running lookups of one discoverer, or of one client of a store. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Lookups {
    names: Arc<Names>,
    /// The queue of the spare thread, which ends with the last clone.
    spare: Arc<OnceLock<mpsc::Sender<String>>>,
}

/// The part of [`Lookups`] that its threads hold.
#[derive(Debug)]
struct Names {
    resolver: Resolver,
    /// The last lookup of a name removes its entry.
    running: Mutex<HashMap<String, Name>>,
}

/// The running lookups of one name.
#[derive(Debug, Default)]
struct Name {
    lookups: usize,
    /// The start of the newest lookup, or `None` if all lookups have begun before the name's last answer.
    last_start: Option<Duration>,
    /// The first lookup that ends answers all callers.
    next_answer: watch::Sender<Option<Answer>>,
}

/// No code that can panic runs under the lock.
impl UnwindSafe for Lookups {}

/// A lookup, which keeps its answer for as long as this value lives.
#[derive(Clone, Debug)]
pub(crate) struct Lookup(watch::Receiver<Option<Answer>>);

/// Uses the system's resolver. An unknown name is an error.
impl Default for Lookups {
    fn default() -> Self {
        Self::new(|host| (host, 0).to_socket_addrs().map(Iterator::collect))
    }
}

impl Lookups {
    pub(crate) fn new(resolver: Resolver) -> Self {
        Self { names: Arc::new(Names { resolver, running: Mutex::default() }), spare: Arc::default() }
    }

    /// Returns the running lookup of `host`, or starts one. An IP address needs no thread.
    pub(crate) fn start(&self, host: &str) -> Lookup {
        self.start_unless(host, Duration::ZERO, |_running| true)
    }

    /// Like [`start`](Self::start), but adds lookups to a name that hangs, because a resolver repeats a lost query only
    /// after 5 s. `now` is the time since any fixed instant.
    #[cfg(any(feature = "redis", feature = "memcached"))]
    pub(crate) fn start_or_repeat(&self, host: &str, now: Duration) -> Lookup {
        /// This many lookups need no gap, so that one lost query does not delay a second connection.
        const AT_ONCE: usize = 2;
        const GAP: Duration = Duration::from_millis(300);
        /// With the gap, this covers the 10 s after which a resolver gives up.
        const MAX_LOOKUPS: usize = 32;

        self.start_unless(host, now, |name| {
            let is_recent = name.last_start.is_some_and(|start| now.saturating_sub(start) < GAP);
            name.lookups >= MAX_LOOKUPS || (name.lookups >= AT_ONCE && is_recent)
        })
    }

    fn start_unless(&self, host: &str, now: Duration, has_enough: impl FnOnce(&Name) -> bool) -> Lookup {
        if let Ok(ip) = host.parse() {
            return Lookup::answered(Ok(vec![SocketAddr::new(ip, 0)]));
        }
        // The lock keeps the new lookup from ending before it is counted.
        let mut running = self.names.running.lock();
        let name = running.get(host);
        if let Some(name) = name.filter(|name| has_enough(name)) {
            return name.subscribe();
        }
        if let Err(error) = self.spawn(host) {
            // Repeats would fill the queue of the spare thread, and delay all other names.
            if let Some(name) = name.filter(|name| name.last_start.is_some()) {
                return name.subscribe();
            }
            if self.spare.get().is_none_or(|spare| spare.send(host.to_owned()).is_err()) {
                let error = io::Error::other(format!("cannot start a thread for the lookup: {error}"));
                return Lookup::answered(Err(Arc::new(error)));
            }
        }
        let name = running.entry(host.to_owned()).or_default();
        name.lookups += 1;
        name.last_start = Some(now);
        name.subscribe()
    }

    /// Looks up `host` on a new thread.
    fn spawn(&self, host: &str) -> io::Result<()> {
        let names = Arc::clone(&self.names);
        let (queue, queued) = mpsc::channel();
        let hosts = iter::once(host.to_owned()).chain(queued);
        thread::Builder::new()
            .name("peerlimit-lookup".into())
            .spawn(move || hosts.for_each(|host| names.look_up(host)))?;
        // Each later thread loses its queue here, and so ends after its lookup.
        self.spare.get_or_init(|| queue);
        Ok(())
    }
}

impl Names {
    fn look_up(&self, host: String) {
        let answer = resolve(self.resolver, &host).map_err(Arc::new);
        let mut running = self.running.lock();
        let Some(name) = running.remove(&host) else { return };
        if name.lookups > 1 {
            running.insert(host, Name { lookups: name.lookups - 1, ..Name::default() });
        }
        drop(running);
        name.next_answer.send_replace(Some(answer));
    }
}

impl Name {
    fn subscribe(&self) -> Lookup {
        Lookup(self.next_answer.subscribe())
    }
}

fn resolve(resolver: Resolver, host: &str) -> io::Result<Vec<SocketAddr>> {
    let answer = catch_unwind(|| resolver(host)).map_err(|_reported| io::Error::other("the lookup has panicked"))?;
    if !answer.as_ref().is_ok_and(|addrs| !addrs.is_empty()) {
        // If glibc has no file descriptor to read its settings, it reports that the name does not exist. A node would
        // then assume that its cluster is new.
        #[cfg(unix)]
        check_descriptors(Socket::new(Domain::IPV4, Type::DGRAM, None).map(drop))?;
    }
    answer
}

/// Returns the error of an attempt to open a socket, if the process or the host has no file descriptor left. Other errors
/// show nothing about a lookup: a host with only IPv6 may forbid that socket.
#[cfg(unix)]
fn check_descriptors(opened: io::Result<()>) -> io::Result<()> {
    match opened {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

impl Lookup {
    fn answered(answer: Answer) -> Self {
        Self(watch::channel(Some(answer)).1)
    }

    #[cfg(feature = "memcached")]
    pub(crate) fn has_answer(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for the addresses, and gives each the `port`. A cancelled wait can be resumed.
    pub(crate) async fn addresses(&mut self, port: u16) -> io::Result<Vec<SocketAddr>> {
        loop {
            if let Some(answer) = self.0.borrow_and_update().clone() {
                let mut addrs = answer.map_err(|error| io::Error::new(error.kind(), error))?;
                addrs.iter_mut().for_each(|addr| addr.set_port(port));
                return Ok(addrs);
            }
            self.0.changed().await.map_err(io::Error::other)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Barrier,
        atomic::{AtomicU8, Ordering::Relaxed},
    };

    use super::*;

    #[tokio::test]
    async fn hanging_name_takes_one_thread_and_delays_no_other_name() {
        static STARTED: AtomicU8 = AtomicU8::new(0);
        static END: Barrier = Barrier::new(2);
        let lookups = Lookups::new(|host| {
            let number = if host == "hangs" { STARTED.fetch_add(1, Relaxed) + 1 } else { 0 };
            if number == 1 {
                END.wait();
            }
            Ok(vec![([192, 0, 2, number], 0).into()])
        });
        let address = |number, port| [SocketAddr::from(([192, 0, 2, number], port))];
        let hanging = [1, 2, 3].map(|port| (lookups.clone().start("hangs"), port));
        assert_eq!(lookups.start("healthy").addresses(9).await.unwrap(), address(0, 9));
        END.wait();
        for (mut lookup, port) in hanging {
            assert_eq!(lookup.addresses(port).await.unwrap(), address(1, port));
        }
        assert_eq!(lookups.start("hangs").addresses(4).await.unwrap(), address(2, 4), "an answer is not cached");
        assert!(lookups.names.running.lock().is_empty());
    }

    #[tokio::test]
    async fn repeats_of_a_hanging_name_have_a_gap_and_a_limit() {
        static END: OnceLock<()> = OnceLock::new();
        let lookups = Lookups::new(|_| {
            END.wait();
            Ok(vec![([192, 0, 2, 1], 0).into()])
        });
        let mut first = lookups.start_or_repeat("hangs", Duration::ZERO);
        let running_after = |millis| {
            lookups.start_or_repeat("hangs", Duration::from_millis(millis));
            lookups.names.running.lock()["hangs"].lookups
        };
        assert_eq!([0, 0, 299, 300, 599, 600].map(running_after), [2, 2, 2, 3, 3, 4]);
        assert_eq!((1..100).map(|second| running_after(second * 1_000)).max(), Some(32));
        END.set(()).unwrap();
        assert_eq!(first.addresses(1).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn caller_after_an_answer_does_not_wait_for_older_lookups() {
        static STARTED: AtomicU8 = AtomicU8::new(0);
        static END: OnceLock<()> = OnceLock::new();
        let lookups = Lookups::new(|_| {
            if STARTED.fetch_add(1, Relaxed) < 3 {
                END.wait();
            }
            Ok(vec![([192, 0, 2, 1], 0).into()])
        });
        let start = |second| lookups.start_or_repeat("cache", Duration::from_secs(second));
        let [.., mut fourth] = [0, 1, 2, 3].map(start);
        let answers = async {
            fourth.addresses(1).await.unwrap();
            start(3).addresses(1).await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(20), answers).await.unwrap();
        END.set(()).unwrap();
    }

    #[test]
    #[cfg(unix)]
    fn only_a_lack_of_descriptors_casts_doubt_on_an_unknown_name() {
        let is_doubted = |code| check_descriptors(Err(io::Error::from_raw_os_error(code))).is_err();
        assert_eq!([libc::EMFILE, libc::ENFILE].map(is_doubted), [true; 2]);
        assert_eq!([libc::EAFNOSUPPORT, libc::EPERM].map(is_doubted), [false; 2]);
    }
}

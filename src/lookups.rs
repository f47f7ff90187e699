//! Lookups of host names, which block a thread and cannot be cancelled.
//!
//! Each lookup gets a new thread, because tokio's blocking pool panics if the system refuses one. A name has at most one
//! running lookup, so a hanging name neither piles up threads nor delays other names.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    panic::{UnwindSafe, catch_unwind},
    sync::Arc,
    thread,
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
    resolver: Resolver,
    /// One entry for each thread, which removes that entry.
    running: Arc<Mutex<HashMap<String, Lookup>>>,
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
        Self { resolver, running: Arc::default() }
    }

    /// Returns the running lookup of `host`, or starts one. An IP address needs no thread.
    pub(crate) fn start(&self, host: &str) -> Lookup {
        if let Ok(ip) = host.parse() {
            return Lookup::answered(Ok(vec![SocketAddr::new(ip, 0)]));
        }
        // The lock keeps the new thread from removing its entry before that entry exists.
        let mut running = self.running.lock();
        if let Some(lookup) = running.get(host) {
            return lookup.clone();
        }
        let (sender, receiver) = watch::channel(None);
        let lookups = self.clone();
        let name = host.to_owned();
        let run = move || {
            let answer = resolve(lookups.resolver, &name);
            lookups.running.lock().remove(&name);
            sender.send_replace(Some(answer.map_err(Arc::new)));
        };
        if let Err(error) = thread::Builder::new().name("peerlimit-lookup".into()).spawn(run) {
            let error = io::Error::other(format!("cannot start a thread for the lookup: {error}"));
            return Lookup::answered(Err(Arc::new(error)));
        }
        running.insert(host.to_owned(), Lookup(receiver.clone()));
        Lookup(receiver)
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
        assert!(lookups.running.lock().is_empty());
    }

    #[test]
    #[cfg(unix)]
    fn only_a_lack_of_descriptors_casts_doubt_on_an_unknown_name() {
        let is_doubted = |code| check_descriptors(Err(io::Error::from_raw_os_error(code))).is_err();
        assert_eq!([libc::EMFILE, libc::ENFILE].map(is_doubted), [true; 2]);
        assert_eq!([libc::EAFNOSUPPORT, libc::EPERM].map(is_doubted), [false; 2]);
    }
}

//! A limiter on a hardened or exhausted host. Filters of system calls and limits concern only the test's own process.

#![allow(unsafe_code, reason = "seccomp and the limits of a process have no safe form")]

use std::{
    fs::{self, File},
    os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd},
    sync::mpsc,
    thread,
    time::Duration,
};

use peerlimit::{
    Discoverer as _, Limiter, ProblemKind, Quota, RateLimiter as _, StartError, StaticDiscoverer,
    stores::{memcached::FixedWindow, redis::Redis},
};
use peerlimit_testkit::{
    process::{in_own_process, in_own_process_on, own_address},
    scratch::Scratch,
    virtual_net::lone_node,
    wait::eventually,
    wait_async,
};
use tokio::{net::TcpListener, runtime, task::JoinSet, time::sleep};

use crate::logs::capture_log;

const DAILY: Quota = Quota::per_day(100);
const PATIENCE: Duration = Duration::from_secs(20);
const NO_THREADS: &str = "Resource temporarily unavailable";

/// Applies an action of seccomp to some system calls of this thread, and of the threads that it starts. Returns the
/// result of the call `seccomp`.
fn filter(calls: &[libc::c_long], action: u32, flags: libc::c_ulong) -> libc::c_int {
    let step =
        |code: u32, skip_unless_equal, k| libc::sock_filter { code: code as u16, jt: 0, jf: skip_unless_equal, k };
    let mut steps = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for call in calls {
        steps.extend([step(libc::BPF_JMP | libc::BPF_JEQ, 1, *call as u32), step(libc::BPF_RET, 0, action)]);
    }
    steps.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel only reads `program` and `steps`, which outlive the call.
    let result = unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
    };
    assert!(result >= 0, "{}", std::io::Error::last_os_error());
    result as libc::c_int
}

/// Fails each new thread, as the limit of processes in a container does.
fn forbid_threads() {
    filter(&[libc::SYS_clone, libc::SYS_clone3], libc::SECCOMP_RET_ERRNO | libc::EAGAIN as u32, 0);
}

/// Lowers the limit of open files, and takes all descriptors that are left.
fn take_files() -> Vec<File> {
    // SAFETY: the kernel only reads the limit.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &libc::rlimit { rlim_cur: 64, rlim_max: 64 }) }, 0);
    std::iter::from_fn(|| File::open("/dev/null").ok()).collect()
}

#[test]
fn restart_survives_a_unit_that_forbids_chown() {
    in_own_process(|| {
        filter(&[libc::SYS_fchown, libc::SYS_fchownat], libc::SECCOMP_RET_KILL_PROCESS, 0);
        let folder = Scratch::new();
        for expected in [60, 20] {
            let limiter = Limiter::builder(DAILY).snapshot_file(folder.0.join("counts")).start_local().unwrap();
            assert_eq!(limiter.check_n("ann", 40).remaining, expected);
        }
    });
}

#[test]
fn lookup_of_a_peer_fails_without_a_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        forbid_threads();
        let mut found = Vec::new();
        let error = StaticDiscoverer::new(["localhost:1", "127.0.0.1:2"]).discover_into(&mut found).await.unwrap_err();
        assert!(format!("{error:?}").contains(NO_THREADS), "{error:?}");
        assert_eq!(found, [([127, 0, 0, 1], 2).into()]);
    });
}

#[test]
fn restore_fails_without_a_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let builder = Limiter::builder(DAILY).bind(own_address()).restore(Limiter::local(DAILY).snapshot());
        forbid_threads();
        assert!(matches!(builder.start().await, Err(StartError::Thread(_))));
    });
}

/// Nothing listens at port 1, so a refused connection shows that an address needs no thread.
const HOSTS: [(&str, &str); 2] = [("localhost:1", NO_THREADS), ("127.0.0.1:1", "Connection refused")];

#[test]
fn lookup_of_redis_fails_without_a_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        forbid_threads();
        for (host, cause) in HOSTS {
            let url = format!("redis://{host}");
            for builder in [Redis::builder(&url), Redis::cluster([&url]), Redis::sentinel("redis://main", [&url])] {
                let redis = builder.timeout(Duration::from_millis(20)).build().unwrap();
                let names_cause = async {
                    while !redis.ping().await.unwrap_err().to_string().contains(cause) {
                        sleep(Duration::from_millis(10)).await;
                    }
                };
                tokio::time::timeout(PATIENCE, names_cause).await.expect(cause);
            }
        }
    });
}

#[test]
fn lookup_of_memcached_fails_without_a_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        forbid_threads();
        for (host, cause) in HOSTS {
            let limiter = FixedWindow::builder("api", DAILY).server(host).timeout(PATIENCE).build().unwrap();
            let error = limiter.decide(b"ann", 1).await.unwrap_err();
            assert!(format!("{error:?}").contains(cause), "{error:?}");
        }
    });
}

#[test]
fn later_lookups_of_peers_need_no_new_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let peers = StaticDiscoverer::new(["localhost:1"]);
        let found = peers.discover().await.unwrap();
        forbid_threads();
        for _ in 0..3 {
            assert_eq!(peers.discover().await.unwrap(), found);
        }
    });
}

/// Repeats `call` until it has opened five connections to `listener`, which closes each at once.
async fn reconnect(listener: &TcpListener, call: &impl AsyncFn()) {
    let calls = async {
        loop {
            call().await;
            sleep(Duration::from_millis(10)).await;
        }
    };
    let connections = async {
        for _ in 0..5 {
            listener.accept().await.unwrap();
        }
    };
    tokio::select! {
        _ = calls => {}
        in_time = tokio::time::timeout(PATIENCE, connections) => in_time.expect("five connections"),
    }
}

async fn listener_and_name() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("localhost:{}", listener.local_addr().unwrap().port());
    (listener, name)
}

#[test]
fn reconnects_to_redis_need_no_new_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let (listener, name) = listener_and_name().await;
        let redis = Redis::builder(format!("redis://{name}")).build().unwrap();
        let call = async || _ = redis.ping().await.unwrap_err();
        reconnect(&listener, &call).await;
        forbid_threads();
        reconnect(&listener, &call).await;
    });
}

#[test]
fn reconnects_to_memcached_need_no_new_thread() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let (listener, name) = listener_and_name().await;
        let limiter = FixedWindow::builder("api", DAILY).server(name).build().unwrap();
        let call = async || _ = limiter.decide(b"ann", 1).await.unwrap_err();
        reconnect(&listener, &call).await;
        forbid_threads();
        reconnect(&listener, &call).await;
    });
}

fn lookup_threads() -> usize {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
    names.filter(|name| name.starts_with("peerlimit-look")).count()
}

#[test]
fn client_keeps_one_thread_for_all_names_and_none_for_addresses() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let servers = [listener_and_name().await, listener_and_name().await];
        for (host, threads) in [("127.0.0.1", 0), ("localhost", 1)] {
            let names = servers.iter().map(|(_, name)| name.replace("localhost", host));
            let limiter = names.fold(FixedWindow::builder("api", DAILY), |builder, name| builder.server(name));
            let limiter = limiter.build().unwrap();
            let call = async || {
                let calls: JoinSet<_> = (0..50).map(|key| limiter.decide(&[key], 1)).collect();
                calls.join_all().await;
            };
            for (listener, _) in &servers {
                reconnect(listener, &call).await;
            }
            wait_async::eventually("idle lookups", || lookup_threads() == threads).await;
        }
        wait_async::eventually("the end of the spare thread", || lookup_threads() == 0).await;
    });
}

#[test]
fn log_names_the_lack_of_file_descriptors() {
    in_own_process(|| {
        let log = capture_log();
        let first = Limiter::builder(DAILY).bind(own_address()).start_on_thread().unwrap();
        let second = Limiter::builder(DAILY).bind(own_address()).discover(Vec::from_iter(first.local_addr()));
        second.start_on_thread().inspect(Limiter::ready_blocking).map(std::mem::forget).unwrap();
        let mut files = Vec::new();
        eventually("the warning", || {
            // The nodes free the descriptors of connections that were still open.
            files.extend(take_files());
            log.text().lines().any(|line| line.contains("WARN") && line.contains("Too many open files"))
        });
    });
}

#[test]
fn first_lookup_without_file_descriptors_is_no_unknown_name() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let (peers, files) = (StaticDiscoverer::new(["localhost:1"]), take_files());
        let found = peers.discover().await;
        drop(files);
        assert!(format!("{found:?}").contains("Too many open files"), "{found:?}");
        assert!(!peers.discover().await.unwrap().is_empty());
    });
}

/// Starts a save whose sync hangs. Dropping the descriptor fails that sync, and so ends the thread.
fn start_hanging_save(limiter: &Limiter) -> (OwnedFd, thread::JoinHandle<()>) {
    let (limiter, (sender, listener)) = (limiter.clone(), mpsc::channel());
    let saving = thread::spawn(move || {
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
        // SAFETY: with this flag, the result is a new descriptor.
        let listener = unsafe { OwnedFd::from_raw_fd(filter(&[libc::SYS_fsync], libc::SECCOMP_RET_USER_NOTIF, flags)) };
        sender.send(listener).unwrap();
        limiter.save_snapshot().unwrap_err();
    });
    let listener = listener.recv().unwrap();
    let mut sync = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer is to one valid entry.
    eventually("the sync", || unsafe { libc::poll(&raw mut sync, 1, 0) } == 1);
    (listener, saving)
}

#[test]
#[ignore = "needs the notifications of seccomp, which some containers lack"]
fn hanging_disk_is_reported() {
    in_own_process_on(crate::paused_runtime(), async {
        let (log, folder) = (capture_log(), Scratch::new());
        let node = lone_node(Limiter::builder(DAILY).snapshot_file(folder.0.join("counts"))).await;
        let is_reported = || node.health().problems.iter().any(|problem| problem.kind == ProblemKind::SnapshotFailing);
        let warnings = || log.text().matches("saving a snapshot hangs").count();
        node.save_snapshot().unwrap();
        sleep(Duration::from_secs(120)).await;
        assert_eq!((is_reported(), warnings()), (false, 0), "no save is running");

        let (hang, saving) = start_hanging_save(&node);
        sleep(Duration::from_secs(55)).await;
        assert_eq!((is_reported(), warnings()), (false, 0), "the disk may be only slow");
        sleep(Duration::from_secs(545)).await;
        assert_eq!((is_reported(), warnings(), node.allow("ann")), (true, 1, true));

        drop(hang);
        saving.join().unwrap();
        node.save_snapshot().unwrap();
        assert!(!is_reported() && log.text().contains("saving snapshots works again"));
    });
}

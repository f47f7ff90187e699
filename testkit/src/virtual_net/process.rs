//! A virtual process, which can be paused and killed, and its port.

use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    io::{self, ErrorKind},
    mem,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, mpsc},
    task::{Context, Poll, Waker, ready},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use peerlimit::{
    Builder, Clock, Limiter,
    host::{Connecting, Connection, Endpoint, Host, Readiness, VirtualClock},
};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus, seq::SliceRandom as _};
use tokio::{
    task::{self, AbortHandle, JoinHandle},
    time::{Instant, sleep},
};

use super::{Datagram, Network, connection};

tokio::task_local! {
    static IGNORES_PAUSES: ();
}

/// Runs a call as if only the thread of its node were paused. Otherwise, a pause also holds each charge and refund.
pub fn despite_pauses<F: Future>(call: F) -> impl Future<Output = F::Output> {
    IGNORES_PAUSES.scope((), call)
}

/// The tasks that a signal stops together: those of one node, and those of its callers.
#[derive(Clone)]
pub struct Process {
    pub(super) network: Network,
    addr: SocketAddr,
    clock: VirtualClock,
    state: Arc<Mutex<State>>,
}

struct State {
    random: Xoshiro256PlusPlus,
    is_stopped: bool,
    /// Whether only the `driver` is stopped.
    is_stalled: bool,
    /// The task that reads the port.
    driver: Option<task::Id>,
    /// The tasks that were woken during the pause.
    runnable: Vec<Waker>,
    /// The tasks that a kill aborts. The node's own tasks just never run again.
    aborted_by_kill: Vec<AbortHandle>,
}

impl Process {
    pub(super) fn new(network: &Network, addr: SocketAddr) -> Self {
        let random = Xoshiro256PlusPlus::seed_from_u64(network.state().random.random());
        let state = State {
            random,
            is_stopped: false,
            is_stalled: false,
            driver: None,
            runnable: Vec::new(),
            aborted_by_kill: Vec::new(),
        };
        Self {
            network: network.clone(),
            addr,
            clock: VirtualClock::new(network.date()),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Returns a new process on the same host.
    pub fn successor(&self) -> Self {
        Self::new(&self.network, self.addr)
    }

    /// Returns the address that a node of this process binds, whatever its builder names.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub async fn start(&self, builder: Builder) -> Limiter {
        builder.start_on_host(Arc::new(self.clone())).await.expect("the node starts")
    }

    /// Spawns a task that a pause holds, and that a kill aborts.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let process = self.clone();
        let handle = tokio::spawn(async move {
            let mut task = pin!(task);
            poll_fn(|context| {
                ready!(process.poll_running(context));
                task.as_mut().poll(context)
            })
            .await
        });
        self.abort_at_kill(handle.abort_handle());
        handle
    }

    /// Like SIGSTOP: the time goes on, and the port still takes datagrams and connections.
    pub fn pause(&self) {
        self.state().is_stopped = true;
    }

    /// Like SIGCONT. The tasks that have become runnable resume in a seeded order.
    pub fn resume(&self) {
        let mut state = self.state();
        (state.is_stopped, state.is_stalled) = (false, false);
        let mut runnable = mem::take(&mut state.runnable);
        runnable.shuffle(&mut state.random);
        drop(state);
        runnable.into_iter().for_each(Waker::wake);
    }

    pub async fn pause_for(&self, time: Duration) {
        self.pause();
        sleep(time).await;
        self.resume();
    }

    /// Blocks the thread of a node that has its own. Its callers and their settlements go on.
    pub async fn stall_for(&self, time: Duration) {
        self.state().is_stalled = true;
        sleep(time).await;
        self.resume();
    }

    /// Sets the wall clock of this process. [`Network::date`] is the true one.
    pub fn set_date(&self, date: SystemTime) {
        self.clock.set_date(date);
    }

    /// Lets the wall clock of this process be this many milliseconds ahead of the true time.
    pub fn set_clock_error(&self, millis: i64) {
        let (date, error) = (self.network.date(), Duration::from_millis(millis.unsigned_abs()));
        self.set_date(if millis < 0 { date - error } else { date + error });
    }

    /// Freezes the virtual machine: it receives nothing, and both its clocks stand still. The process resumes when the
    /// caller next yields, so the caller can first correct the wall clock.
    pub async fn freeze_for(&self, time: Duration) {
        let since = Instant::now();
        self.network.state().vanished.insert(self.addr, since);
        self.pause();
        sleep(time).await;
        self.clock.lose(since.elapsed());
        self.network.state().vanished.remove(&self.addr);
        self.resume();
    }

    /// Like SIGKILL: the process sends nothing more, and its host closes its port and its connections.
    pub fn kill(&self) {
        self.pause();
        self.network.state().ports.remove(&self.addr);
        let tasks = mem::take(&mut self.state().aborted_by_kill);
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// Like a power cut: no host is left to refuse or to close a connection.
    pub fn vanish(&self) {
        self.network.state().vanished.insert(self.addr, Instant::now());
        self.kill();
    }

    pub(super) fn abort_at_kill(&self, task: AbortHandle) {
        let tasks = &mut self.state().aborted_by_kill;
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Process").field(&self.addr).finish()
    }
}

impl Host for Process {
    fn bind(&self, _: SocketAddr) -> io::Result<(Arc<dyn Endpoint>, SocketAddr)> {
        if self.network.port(self.addr).is_some() {
            return Err(ErrorKind::AddrInUse.into());
        }
        let port = Arc::new(Port { process: self.clone(), inbox: Mutex::default() });
        self.network.state().ports.insert(self.addr, Arc::downgrade(&port));
        Ok((port, self.addr))
    }

    fn connect(&self, to: SocketAddr) -> Connecting {
        Box::pin(connection::open(self.clone(), to))
    }

    fn clock(&self) -> Clock {
        self.clock.clock()
    }

    fn wall_millis(&self) -> u64 {
        self.clock().wall().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
    }

    fn random_u64(&self) -> io::Result<u64> {
        Ok(self.unguessable_u64())
    }

    fn unguessable_u64(&self) -> u64 {
        self.state().random.random()
    }

    fn every(&self, period: Duration, stop: mpsc::Receiver<()>, mut work: Box<dyn FnMut() + Send>) -> io::Result<()> {
        self.spawn(async move {
            sleep(period).await;
            while stop.try_recv() == Err(mpsc::TryRecvError::Empty) {
                work();
                sleep(period).await;
            }
        });
        Ok(())
    }

    /// Runs the work at once. A thread would finish at a random place among the tasks of this instant.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        work();
        Ok(())
    }

    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        let is_stalled = state.is_stalled && task::try_id() == state.driver;
        if !(state.is_stopped || is_stalled) || IGNORES_PAUSES.try_with(|()| ()).is_ok() {
            return Poll::Ready(());
        }
        state.runnable.push(context.waker().clone());
        Poll::Pending
    }
}

#[derive(Debug)]
pub(super) struct Port {
    pub(super) process: Process,
    inbox: Mutex<Inbox>,
}

#[derive(Debug, Default)]
struct Inbox {
    datagrams: VecDeque<Datagram>,
    connections: VecDeque<connection::End>,
    driver: Option<Waker>,
}

impl Port {
    /// About as many full datagrams fit into the receive buffer that a node requests.
    const MAX_UNREAD: usize = 900;

    pub(super) fn deliver(&self, datagram: Datagram) {
        self.fill_inbox(|inbox| {
            inbox.datagrams.push_back(datagram);
            inbox.datagrams.truncate(Self::MAX_UNREAD);
        });
    }

    pub(super) fn offer(&self, connection: connection::End) {
        self.fill_inbox(|inbox| inbox.connections.push_back(connection));
    }

    fn fill_inbox(&self, put: impl FnOnce(&mut Inbox)) {
        let mut inbox = self.inbox.lock().unwrap();
        put(&mut inbox);
        inbox.driver.take().into_iter().for_each(Waker::wake);
    }

    fn poll_inbox<T>(&self, context: &Context<'_>, take: impl FnOnce(&mut Inbox) -> Option<T>) -> Poll<io::Result<T>> {
        let mut inbox = self.inbox.lock().unwrap();
        inbox.driver = Some(context.waker().clone());
        take(&mut inbox).map_or(Poll::Pending, |taken| Poll::Ready(Ok(taken)))
    }
}

impl Endpoint for Port {
    fn send_to(&self, payload: &[u8], to: SocketAddr) -> io::Result<usize> {
        // A test can still drop the limiter of a killed process.
        if !self.process.state().is_stopped {
            self.process.network.send(self.process.addr, to, payload);
        }
        Ok(payload.len())
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.process.state().driver = task::try_id();
        self.poll_inbox(context, |inbox| inbox.datagrams.front().map(|_| ()))
    }

    fn receive(&self, buffer: &mut [u8], _: Readiness) -> io::Result<(usize, SocketAddr)> {
        let datagram = self.inbox.lock().unwrap().datagrams.pop_front().ok_or(ErrorKind::WouldBlock)?;
        buffer[..datagram.payload.len()].copy_from_slice(&datagram.payload);
        Ok((datagram.payload.len(), datagram.from))
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Box<dyn Connection>>> {
        self.poll_inbox(context, |inbox| Some(Box::new(inbox.connections.pop_front()?) as _))
    }
}

//! The clients. Each visit has keys of its own, so a fault excuses only the visits that meet it.

use std::{
    net::SocketAddr,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::wait_async::eventually;

use super::{
    Fleet, Random,
    app::{Call, ESTIMATE, GUEST_ANSWERS, MEMBER_JOBS, Progress, Route, Stage, Told, WORK, WRONG_PASSWORDS},
    millis,
    streams::{GAP, LIMITS, Stream},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A customer far below the quota.
    Regular,
    /// A customer who disconnects at any point of a request.
    Impatient,
    /// A customer who reads three streams, and may leave during each.
    Reader,
    /// A `Reader` whom an operator exempts during the streams.
    Exempted,
    /// A `Reader` who buys the larger plan during the streams, and uses over twice the smaller one.
    Upgrader,
    /// A customer who sends twice the minute's quota at once.
    Burster,
    /// A customer whose month an operator resets.
    Forgiven,
    /// A guest who sends twice the quota at once.
    Guest,
    /// A spent member keeps asking, while a colleague needs the team's last permit.
    Team,
    /// A client that disconnects between the limits of `check_all`.
    Quitter,
    /// A client that sends wrong passwords at once, and one more later.
    Guesser,
    /// A client with the right password, which may leave before its attempt is refunded.
    User,
    /// A client that sends one voucher to several nodes at once, and again seconds later.
    Redeemer,
    /// A client that keeps starting reports, while its earlier ones still run.
    Reporter,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) route: Route,
    pub(super) node: SocketAddr,
    pub(super) time: Range<Duration>,
    pub(super) stage: Stage,
    pub(super) entered_stage: Duration,
    /// When the request has reached its handler.
    pub(super) admitted: Option<Duration>,
    /// The tokens that the client has received.
    pub(super) delivered: u64,
    /// When a report has got its slot.
    pub(super) got_slot: Option<Duration>,
    pub(super) told: Told,
}

#[derive(Debug)]
pub(super) struct Visit {
    pub(super) client: u64,
    pub(super) role: Role,
    pub(super) records: Vec<Record>,
}

struct Client {
    id: u64,
    fleet: Arc<Fleet>,
    /// The load balancer takes turns.
    next_pod: u32,
    records: Vec<Record>,
}

type Running = (JoinHandle<Record>, Arc<Mutex<Progress>>);

const PATIENT: Duration = millis(60_000);
const MOST_PARTS: u32 = 120;
/// Longer than the delivery time.
const THINKING: Duration = millis(350);

pub(super) async fn visit(fleet: Arc<Fleet>, id: u64, mut random: Random) -> Visit {
    use Role::{
        Burster, Exempted, Forgiven, Guesser, Guest, Impatient, Quitter, Reader, Redeemer, Regular, Reporter, Team,
        Upgrader, User,
    };

    let roles = [
        Regular, Impatient, Reader, Exempted, Upgrader, Burster, Forgiven, Guest, Team, Quitter, Guesser, User,
        Redeemer, Reporter,
    ];
    let role = *roles.choose(&mut random).expect("a role");
    let name_of_plan = if random.random() { "free" } else { "pro" };
    let plan = Some(name_of_plan);
    let whole_request = WORK + millis(6 * fleet.setup.longest_delay);
    let per_minute = fleet.setup.minute.count();
    let mut client = Client { id, fleet, next_pod: random.random_range(0..60), records: Vec::new() };
    match role {
        Regular | Impatient => {
            for _ in 0..5 {
                let patience =
                    if role == Regular { PATIENT } else { random.random_range(Duration::ZERO..whole_request) };
                client.send(&[Route::Answer { plan, tokens: random.random_range(1..ESTIMATE + 3) }], patience).await;
            }
        }
        Reader | Exempted | Upgrader => {
            client.fleet.until_open().await;
            let plan = if role == Upgrader { "free" } else { name_of_plan };
            let mut running = Vec::new();
            for _ in 0..3 {
                let estimate = *[None, None, Some(30), Some(130)].choose(&mut random).expect("a hold");
                let parts = random.random_range(0..MOST_PARTS);
                let early = random.random_range(Duration::ZERO..whole_request + GAP * parts);
                let patience = *[PATIENT, PATIENT, early, early / 200].choose(&mut random).expect("a patience");
                let stream = Stream { plan, estimate, parts: parts.into(), tokens_per_part: 1 };
                running.push(client.begin(Route::Stream(stream), patience));
            }
            sleep(millis(random.random_range(0..5_000))).await;
            let has_begun =
                |(request, progress): &Running| request.is_finished() || progress.lock().unwrap().times.is_some();
            eventually("the admissions end", || running.iter().all(has_begun)).await;
            if role == Exempted {
                client.fleet.apps().iter().for_each(|app| app.streams.exempt(id));
            } else if role == Upgrader {
                let tokens = 2 * LIMITS[0] + 100;
                let large = Stream { plan: "pro", estimate: Some(tokens), parts: 1, tokens_per_part: tokens };
                client.fleet.until_open().await;
                running.push(client.begin(Route::Stream(large), PATIENT));
            }
            client.finish(running).await;
        }
        Burster => client.burst(2 * per_minute, Route::Answer { plan, tokens: ESTIMATE / 2 }).await,
        Forgiven => {
            client.burst(2, Route::Answer { plan, tokens: ESTIMATE }).await;
            sleep(THINKING + millis(random.random_range(0..8_000))).await;
            client.burst(1, Route::Reset { plan: name_of_plan }).await;
        }
        Guest => client.burst(2 * GUEST_ANSWERS, Route::Answer { plan: None, tokens: ESTIMATE }).await,
        Team => {
            let [spent, colleague] = [0, 1].map(|member| Route::Job { member });
            client.burst(MEMBER_JOBS, spent).await;
            sleep(THINKING).await;
            client.send(&[spent, spent, spent, spent, spent, colleague], PATIENT).await;
        }
        Quitter => client.send(&[Route::Export; 5], millis(1)).await,
        Guesser => {
            client.burst(3 * WRONG_PASSWORDS, Route::Login { is_right: false }).await;
            sleep(THINKING).await;
            client.burst(1, Route::Login { is_right: false }).await;
        }
        User => {
            client.burst(2, Route::LoginForm).await;
            for patience in [PATIENT, random.random_range(WORK..whole_request)] {
                client.send(&[Route::Login { is_right: true }; 2], patience).await;
            }
        }
        Redeemer => {
            client.burst(3, Route::Voucher).await;
            sleep(millis(random.random_range(0..6_000))).await;
            client.burst(3, Route::Voucher).await;
        }
        Reporter => {
            let mut running = Vec::new();
            for _ in 0..12 {
                client.fleet.until_open().await;
                running.push(client.begin(Route::Report { length: millis(random.random_range(0..5_000)) }, PATIENT));
                sleep(millis(random.random_range(0..3) * 300)).await;
            }
            client.finish(running).await;
        }
    }
    Visit { client: id, role, records: client.records }
}

impl Client {
    async fn burst(&mut self, count: u64, route: Route) {
        self.send(&vec![route; count as usize], PATIENT).await;
    }

    /// Sends the requests at once, and waits until their nodes have finished or dropped them.
    async fn send(&mut self, routes: &[Route], patience: Duration) {
        self.fleet.until_open().await;
        let running = routes.iter().map(|route| self.begin(*route, patience)).collect();
        self.finish(running).await;
    }

    fn begin(&mut self, route: Route, patience: Duration) -> Running {
        self.next_pod += 1;
        let pod = self.fleet.pod(self.next_pod);
        let node = pod.process.addr();
        let call = Call { client: self.id, route, progress: Arc::default() };
        let fleet = self.fleet.clone();
        let start = fleet.now();
        let serving = pod.process.spawn(timeout(patience, pod.app.serve(call.clone())));
        let progress = call.progress.clone();
        let recording = tokio::spawn(async move {
            let told = match serving.await {
                Ok(Ok(told)) => told,
                Ok(Err(_)) if patience == PATIENT => panic!("{route:?} hangs"),
                Err(error) if error.is_panic() => panic!("{route:?} fails: {error}"),
                Ok(Err(_)) | Err(_) => Told::Nothing,
            };
            let Progress { stage, times, got_slot, delivered } = *call.progress.lock().unwrap();
            let since_start = |at: Instant| fleet.now() - at.elapsed();
            let [admitted, entered_stage] = [0, 1].map(|at| times.map(|times| since_start(times[at])));
            let (entered_stage, got_slot) = (entered_stage.unwrap_or(start), got_slot.map(since_start));
            Record { route, node, time: start..fleet.now(), stage, entered_stage, admitted, delivered, got_slot, told }
        });
        (recording, progress)
    }

    async fn finish(&mut self, running: Vec<Running>) {
        for (request, _) in running {
            self.records.push(request.await.expect("the request ends"));
        }
    }
}

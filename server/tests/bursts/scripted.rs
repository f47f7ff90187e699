//! Bursts in which the order of the limits, or a second refusal, could cost a client something.

use std::time::Duration;

use peerlimit::OnTimeout;
use peerlimit_server::{
    decide::{
        Counting::{self, Admitted, AdmittedOrOver, Every},
        Verdict,
    },
    proto::Descriptor,
};
use peerlimit_testkit::virtual_net::{TIMEOUT, network};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, INSTANCES, settle};
use crate::support::descriptor;

const HOUR: Duration = Duration::from_secs(3_600);
const PAUSE: Duration = Duration::from_millis(100);
/// Each test repeats its burst with this many values, so that each instance owns some of the counts.
const ROUNDS: usize = 12;

/// The instance that owns a count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    First,
    Peer,
}

async fn start(items: &[&str]) -> Cluster {
    let items: Vec<_> = items.iter().map(|item| format!("{{{item}}}")).collect();
    Cluster::start(&network(), &items, OnTimeout::Refuse).await
}

/// Returns one descriptor for each key.
fn request(keys: &[&str], value: usize, cost: u64) -> Vec<Descriptor> {
    keys.iter().map(|key| Descriptor { hits_addend: Some(cost), ..descriptor(&format!("{key}={value}")) }).collect()
}

impl Cluster {
    /// Sends requests at once to the first `instances`, and waits until the counts have spread.
    async fn burst(&self, instances: usize, requests: &[Vec<Descriptor>], counting: Counting) -> Vec<Verdict> {
        let start = |(number, request): (usize, &Vec<_>)| self.call(number % instances, request, counting);
        let calls: Vec<_> = requests.iter().enumerate().map(start).collect();
        let mut verdicts = Vec::new();
        for call in calls {
            verdicts.push(call.await.unwrap());
        }
        settle().await;
        verdicts
    }

    /// Returns the count with the longest period.
    async fn used(&self, key: &str, value: usize) -> u64 {
        self.counts(0, &request(&[key], value, 1)[0]).await[0].usage().await.used
    }

    /// Returns a value for which the counts of all these keys have such an owner.
    async fn value_owned_by(&self, owner: Owner, keys: &[&str]) -> usize {
        'values: for value in 0.. {
            for key in keys {
                let start = Instant::now();
                self.used(key, value).await;
                // An instance has its own counts without a round trip.
                if start.elapsed().is_zero() != (owner == Owner::First) {
                    continue 'values;
                }
            }
            return value;
        }
        unreachable!()
    }

    /// Returns the sum of `cost_total` over all instances and rules.
    fn charged(&self) -> u64 {
        let mut text = String::new();
        self.servers.iter().for_each(|server| server.write_metrics(&mut text));
        text.lines().filter_map(|line| line.split_once(r#"kind="charged"} "#)?.1.parse::<u64>().ok()).sum()
    }
}

fn admitted(verdicts: &[Verdict]) -> u64 {
    verdicts.iter().filter(|verdict| verdict.allowed).count() as u64
}

fn longest_wait(verdicts: &[Verdict]) -> Duration {
    verdicts.iter().filter(|verdict| !verdict.allowed).map(|verdict| verdict.retry_after().unwrap()).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn short_approximate_limit_protects_an_exact_month() {
    let cluster = start(&[
        "key: short, rate_limit: {unit: minute, unit_multiplier: 10, requests_per_unit: 5}",
        "key: month, rate_limit: {unit: month, requests_per_unit: 100, exact: true}",
    ])
    .await;
    for (value, keys) in [["short", "month"], ["month", "short"]].iter().cycle().take(ROUNDS).enumerate() {
        cluster.pause_peers(PAUSE);
        let verdicts = cluster.burst(1, &vec![request(keys, value, 3); 100], AdmittedOrOver).await;
        assert_eq!((admitted(&verdicts), cluster.used("month", value).await), (1, 3), "{keys:?}");
        // Once the admitted call holds no permits any more, a refusal uses up the rest.
        assert_eq!(admitted(&cluster.burst(1, &[request(keys, value, 3)], AdmittedOrOver).await), 0);
        assert_eq!(cluster.used("short", value).await, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn held_permits_let_no_refusal_use_up_an_approximate_limit() {
    let cluster = start(&[
        "key: team, rate_limit: {unit: month, requests_per_unit: 1800, exact: true}",
        "key: user, rate_limit: {unit: month, requests_per_unit: 1000}",
    ])
    .await;
    // The owner answers in time, and then not at all.
    for (first_user, pause, winners) in [(0, PAUSE, 3), (8, 2 * TIMEOUT, 0)] {
        let team = request(&["team"], cluster.value_owned_by(Owner::Peer, &["team"]).await, 600);
        cluster.counts(0, &team[0]).await[0].reset().await.unwrap();
        settle().await;
        let users = first_user..first_user + 8;
        let calls = users.clone().flat_map(|user| vec![[team.clone(), request(&["user"], user, 600)].concat(); 2]);
        cluster.pause_peers(pause);
        let verdicts = cluster.burst(1, &calls.collect::<Vec<_>>(), AdmittedOrOver).await;
        assert_eq!(admitted(&verdicts), winners);
        for (user, verdicts) in users.zip(verdicts.chunks(2)) {
            assert_eq!(cluster.used("user", user).await, 600 * admitted(verdicts), "{pause:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_bucket_refuses_before_a_month_with_the_same_period() {
    let bucket = "{unit: month, requests_per_unit: 720, burst: 3}";
    let month = "{unit: month, requests_per_unit: 30, exact: true}";
    let items =
        [format!("key: a, rate_limit: [{bucket}, {month}]"), format!("key: b, rate_limit: [{month}, {bucket}]")];
    let cluster = start(&[&items[0], &items[1]]).await;
    for (value, key) in ["a", "b"].into_iter().cycle().take(ROUNDS).enumerate() {
        let verdicts = cluster.burst(INSTANCES, &vec![request(&[key], value, 1); 48], Admitted).await;
        // Each instance admits the whole bucket, which leaves a debt of three hours.
        assert!(admitted(&verdicts) >= 3 && longest_wait(&verdicts) <= 4 * HOUR, "{:?}", longest_wait(&verdicts));
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_refusals_use_up_the_rest_only_once() {
    for exact in ["true", "mostly_local"] {
        let cluster =
            start(&[&format!("key: k, rate_limit: {{unit: month, requests_per_unit: 1000, exact: {exact}}}")]).await;
        for (value, counting) in [Every, AdmittedOrOver].into_iter().cycle().take(ROUNDS).enumerate() {
            let verdicts = cluster.burst(INSTANCES, &vec![request(&["k"], value, 300); 48], counting).await;
            assert_eq!((admitted(&verdicts), cluster.used("k", value).await), (3, 1_000), "{exact}, {counting:?}");
            assert_eq!(cluster.charged(), 1_000 * (value as u64 + 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_costs_neither_hide_a_large_cost_nor_multiply_it() {
    let cluster = start(&["key: k, rate_limit: {unit: month, requests_per_unit: 100000, exact: true}"]).await;
    for value in 0..ROUNDS {
        // A small cost arrives during each round trip of the large ones.
        let mut large = Vec::new();
        for millis in 0..40 {
            for instance in 0..INSTANCES {
                drop(cluster.call(instance, &request(&["k"], value, 1), Every));
                if millis == 5 {
                    large.push(cluster.call(instance, &request(&["k"], value, 200_000), Every));
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
        for call in large {
            assert!(!call.await.unwrap().allowed);
        }
        let used = cluster.used("k", value).await;
        assert!((87_500..=100_000).contains(&used), "{used}");
    }
}

#[tokio::test(start_paused = true)]
async fn lone_large_cost_takes_most_of_a_busy_count() {
    let cluster = start(&["key: k, rate_limit: {unit: month, requests_per_unit: 100000, exact: true}"]).await;
    let value = cluster.value_owned_by(Owner::Peer, &["k"]).await;
    let large = cluster.call(0, &request(&["k"], value, 200_000), Every);
    while !large.is_finished() {
        for instance in 0..INSTANCES {
            drop(cluster.call(instance, &request(&["k"], value, 1), Every));
        }
        sleep(Duration::from_millis(1)).await;
    }
    let used = cluster.used("k", value).await;
    assert!((87_500..=100_000).contains(&used), "{used}");
}

#[tokio::test(start_paused = true)]
async fn spent_list_leaves_the_last_permit_to_a_colleague() {
    let cluster = start(&[
        "key: team, rate_limit: {unit: month, requests_per_unit: 1, exact: true}",
        "key: user, rate_limit: [{unit: second, requests_per_unit: 9}, {unit: month, requests_per_unit: 1, exact: true}]",
    ])
    .await;
    for team in 0..20 {
        let [ann, bob] = [2 * team, 2 * team + 1].map(|user| request(&["user"], user, 1));
        assert_eq!(admitted(&cluster.burst(1, std::slice::from_ref(&ann), Admitted).await), 1);
        let [ann, bob] = [ann, bob].map(|user| [request(&["team"], team, 1), user].concat());
        cluster.pause_peers(PAUSE);
        let ann = cluster.call(0, &ann, Admitted);
        sleep(PAUSE / 2).await;
        let bob = cluster.call(0, &bob, Admitted);
        assert_eq!((ann.await.unwrap().allowed, bob.await.unwrap().allowed), (false, true), "{team}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_owners_of_three_descriptors_cost_three_timeouts() {
    let items =
        ["a", "b", "c"].map(|key| format!("key: {key}, rate_limit: {{unit: day, requests_per_unit: 9, exact: true}}"));
    let cluster = start(&[&items[0], &items[1], &items[2]]).await;
    let value = cluster.value_owned_by(Owner::Peer, &["a", "b", "c"]).await;
    cluster.pause_peers(4 * TIMEOUT);
    let start = Instant::now();
    let [one, three] = [&["a"][..], &["a", "b", "c"]].map(|keys| cluster.call(0, &request(keys, value, 1), Every));
    assert!(!one.await.unwrap().allowed);
    let timeout = start.elapsed();
    assert!(three.await.unwrap().statuses.iter().all(|status| status.outcome.refuses()));
    assert_eq!(start.elapsed(), 3 * timeout);
}

#[tokio::test(start_paused = true)]
async fn slow_owners_answer_for_their_own_descriptors() {
    let items = [("a", 10), ("b", 20), ("c", 30)]
        .map(|(key, size)| format!("key: {key}, rate_limit: {{unit: day, requests_per_unit: {size}, exact: true}}"));
    let cluster = start(&[&items[0], &items[1], &items[2]]).await;
    for value in 0..ROUNDS {
        cluster.pause_peers(PAUSE);
        let verdicts = cluster.burst(1, &[request(&["a", "b", "c"], value, 1)], Every).await;
        let left: Vec<_> = verdicts[0].statuses.iter().map(|status| status.decision.unwrap().remaining).collect();
        assert_eq!(left, [9, 19, 29]);
    }
}

/// If an instance asked both owners at once, each owner would admit its own calls, and the other owner refuse them.
#[tokio::test(start_paused = true)]
async fn two_owners_admit_the_same_calls_of_a_burst() {
    let items =
        ["a", "b"].map(|key| format!("{{key: {key}, rate_limit: {{unit: day, requests_per_unit: 16, exact: true}}}}"));
    let network = network();
    network.set_delay_millis(1..=1);
    let cluster = Cluster::start(&network, &items, OnTimeout::Decide).await;
    for value in 0..ROUNDS {
        let verdicts = cluster.burst(INSTANCES, &vec![request(&["a", "b"], value, 1); 48], Every).await;
        assert_eq!(admitted(&verdicts), 16);
    }
}

#[tokio::test(start_paused = true)]
async fn distant_owners_give_their_last_permits_to_the_same_call() {
    for (exact, delay) in [("true", 80), ("mostly_local", 60)] {
        let items = ["a", "b"]
            .map(|key| format!("{{key: {key}, rate_limit: {{unit: day, requests_per_unit: 1, exact: {exact}}}}}"));
        let network = network();
        let cluster = Cluster::start(&network, &items, OnTimeout::Decide).await;
        network.set_delay_millis(delay..=delay);
        for value in 0..60 {
            let verdicts = cluster.burst(INSTANCES, &vec![request(&["a", "b"], value, 1); INSTANCES], Every).await;
            assert_eq!(admitted(&verdicts), 1, "exact: {exact}, customer {value}");
        }
    }
}

/// An order by period would ask the month first.
#[tokio::test(start_paused = true)]
async fn tight_exact_year_protects_an_approximate_month() {
    let [year, month] = ["{unit: year, requests_per_unit: 3, exact: true}", "{unit: month, requests_per_unit: 20}"];
    let items = [("year", year), ("month", month), ("list", &format!("[{month}, {year}]"))]
        .map(|(key, limit)| format!("key: {key}, rate_limit: {limit}"));
    let cluster = start(&[&items[0], &items[1], &items[2]]).await;
    let requests: [&[&str]; 3] = [&["month", "year"], &["year", "month"], &["list"]];
    for (value, keys) in requests.into_iter().cycle().take(ROUNDS).enumerate() {
        let verdicts = cluster.burst(INSTANCES, &vec![request(keys, value, 3); 48], AdmittedOrOver).await;
        let key = if keys == ["list"] { "list" } else { "month" };
        let month = cluster.counts(0, &request(&[key], value, 1)[0]).await.pop().unwrap();
        assert_eq!((admitted(&verdicts), month.local_usage().used), (1, 3), "{keys:?}");
    }
}

/// An order by room alone would ask the months first.
#[tokio::test(start_paused = true)]
async fn users_of_a_spent_team_do_not_wait_a_month() {
    let cluster = start(&[
        "key: team, rate_limit: {unit: minute, unit_multiplier: 10, requests_per_unit: 8, exact: true}",
        "key: user, rate_limit: {unit: month, requests_per_unit: 5, exact: true}",
    ])
    .await;
    for team in 0..ROUNDS {
        let call = |number: usize| [request(&["team"], team, 1), request(&["user"], 4 * team + number % 4, 1)].concat();
        let verdicts = cluster.burst(INSTANCES, &(0..48).map(call).collect::<Vec<_>>(), Admitted).await;
        assert!(admitted(&verdicts) == 8 && longest_wait(&verdicts) < HOUR, "{:?}", longest_wait(&verdicts));
    }
}

#[tokio::test(start_paused = true)]
async fn caller_that_leaves_pays_for_each_limit_that_it_has_passed() {
    let items = [("approximate", 2, false), ("near", 5, true), ("far", 9, true)].map(|(key, size, exact)| {
        format!("{{key: {key}, rate_limit: {{unit: day, requests_per_unit: {size}, exact: {exact}}}}}")
    });
    let cluster = Cluster::start(&network(), &items, OnTimeout::Decide).await;
    let near = cluster.value_owned_by(Owner::First, &["near"]).await;
    let far = cluster.value_owned_by(Owner::Peer, &["far"]).await;
    cluster.pause_peers(PAUSE);
    let call =
        cluster.call(0, &[request(&["approximate", "near"], near, 1), request(&["far"], far, 1)].concat(), Admitted);
    sleep(PAUSE / 2).await;
    assert_eq!(cluster.used("near", near).await, 1);
    call.abort();
    settle().await;
    assert_eq!([cluster.used("approximate", near).await, cluster.used("near", near).await], [1, 1]);
}

/// Envoy waits for 20 ms by default, and then admits the request.
#[tokio::test(start_paused = true)]
async fn approximate_limit_holds_behind_a_proxy_that_fails_open_before_an_owner_answers() {
    let limits = "{unit: hour, requests_per_unit: 5}, {unit: month, requests_per_unit: 1000, exact: true}";
    let network = network();
    let cluster = Cluster::start(&network, &[format!("{{key: k, rate_limit: [{limits}]}}")], OnTimeout::Decide).await;
    network.set_delay_millis(15..=15);
    for value in 0..ROUNDS {
        let mut passed = 0;
        for _ in 0..20 {
            let descriptors = request(&["k"], value, 1);
            let answer = timeout(Duration::from_millis(20), cluster.servers[0].decide("d", &descriptors, 1, Every));
            passed += u64::from(answer.await.map_or(true, |verdict| verdict.unwrap().allowed));
        }
        assert_eq!(passed, 5, "{value}");
    }
}

#[tokio::test(start_paused = true)]
async fn count_that_occurs_twice_in_a_request_stops_at_its_limit() {
    for exact in ["false", "true"] {
        let cluster =
            start(&[&format!("key: k, rate_limit: {{unit: day, requests_per_unit: 5, exact: {exact}}}")]).await;
        assert_eq!(admitted(&cluster.burst(1, &[request(&["k"], 0, 2)], AdmittedOrOver).await), 1);
        assert_eq!(admitted(&cluster.burst(1, &[request(&["k", "k"], 0, 4)], AdmittedOrOver).await), 0);
        assert_eq!(cluster.used("k", 0).await, 5, "{exact}");
    }
}

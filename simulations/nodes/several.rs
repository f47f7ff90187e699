//! `Configured::check_all`: bursts and random calls under several limits.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use peerlimit::{Configured, Decision, Limiter, OnTimeout, OwnerTimeout, Quota};
use peerlimit_testkit::{
    http::send_under_both,
    several::{PATIENT, Way, assert_burst_gets_the_smallest_limit, virtual_cluster, wait_for_count},
    virtual_net::{DELIVERY_TIME, lone_node, start_date},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::{task::JoinSet, time::sleep};

const MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

fn poll_once<T>(call: &mut (impl Future<Output = T> + Unpin)) -> Poll<T> {
    pin!(call).poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns a limit on a closed node, whose calls fail.
async fn failing() -> Configured {
    let node = lone_node(Limiter::builder(Quota::per_day(100))).await;
    node.close().await;
    node.default_scope().exact().on_timeout(OnTimeout::Fail).into()
}

#[tokio::test(start_paused = true)]
async fn burst_gets_the_smallest_limit_in_each_order() {
    let nodes = virtual_cluster().await;
    assert_burst_gets_the_smallest_limit(&nodes, "exact", |limit, _| limit).await;
    assert_burst_gets_the_smallest_limit(&nodes, "shares", |limit, count| match count {
        500 => limit,
        _ => limit.mostly_local(),
    })
    .await;
}

/// Returns the wait of a refused request.
async fn wait_under(limits: [Configured; 2], key: String, way: Way) -> Option<Duration> {
    match way {
        Way::CheckAll => Configured::check_all(&[(&limits[0], &key), (&limits[1], &key)]).await.unwrap().retry_after,
        Way::Layer => {
            let answer = send_under_both(&limits, [&key, &key]).await;
            (answer.status != 200).then(|| Duration::from_secs(answer.field("retry-after").parse().unwrap()))
        }
    }
}

#[tokio::test(start_paused = true)]
async fn burst_gets_no_wait_of_a_month_if_the_limit_that_it_exhausts_is_first() {
    let nodes = virtual_cluster().await;
    let quota = Quota::per_fixed(1_000, MONTH).starting_at(start_date()).unwrap();
    let [(minute, months), ..] = nodes.each_ref().map(|node| {
        let month = |name| node.scope(name, quota).exact().timeout(PATIENT).unwrap();
        let months = [month("exact"), month("mostly local").mostly_local()].map(Configured::from);
        (Configured::from(node.scope("minute", Quota::per_minute(5))), months)
    });
    for (month, way) in months.iter().flat_map(|month| Way::BOTH.map(|way| (month, way))) {
        for (limits, is_minute_first) in [([&minute, month], true), ([month, &minute], false)] {
            // With this many keys, a peer owns some.
            let keys =
                [0, 1, 2, 3, 4, 5].map(|at| format!("{}, {way:?}, {is_minute_first}, {at}", month.scope().name()));
            for key in &keys {
                assert!(month.check_n(key, 980).await.unwrap().allowed);
            }
            sleep(4 * DELIVERY_TIME).await;
            let mut most_long_waits = 0;
            for key in &keys {
                let calls: JoinSet<_> =
                    (0..30).map(|_| wait_under(limits.map(Clone::clone), key.clone(), way)).collect();
                let waits: Vec<_> = calls.join_all().await.into_iter().flatten().collect();
                assert_eq!(waits.len(), 25, "{key}");
                most_long_waits = most_long_waits.max(waits.iter().filter(|wait| **wait > MONTH / 2).count());
            }
            sleep(DELIVERY_TIME).await;
            for key in &keys {
                assert_eq!(month.usage(key).await.unwrap().used, 985, "{key}");
            }
            let expected = if is_minute_first { 0 } else { 10 };
            assert_eq!(most_long_waits, expected, "{}, {way:?}", month.scope().name());
        }
    }
}

/// One limit on each node, and the count that a central limiter would have for its current key.
struct Modelled {
    handles: [Configured; 3],
    /// `None` if each call fails.
    limit: Option<u64>,
    key: String,
    used: u64,
}

/// What a call returns: the limit that answers, and the permits that an admission leaves. A refusal has `None`, because
/// it may come from a node's cache, whose `remaining` is older.
type Outcome = Result<(&'static str, Option<u64>), ()>;

/// Returns the outcome of a call on one central limiter. `list` has the position and the cost of each limit.
fn central_outcome(limits: &[Modelled], list: &[(usize, u64)]) -> Outcome {
    let mut admissions = Vec::new();
    for &(at, cost) in list {
        let left = limits[at].limit.ok_or(())? - limits[at].used;
        let name = limits[at].handles[0].scope().name();
        if cost > left {
            return Ok((name, None));
        }
        admissions.push((name, Some(left - cost)));
    }
    Ok(admissions.into_iter().min_by_key(|(_, left)| *left).unwrap())
}

/// Runs a call, but drops it after this many polls. The nodes run between two polls.
async fn poll_at_most(polls: u32, limits: &[(&Configured, &str, u64)]) -> Option<Result<Decision, OwnerTimeout>> {
    let mut call = Box::pin(Configured::check_all_n(limits));
    for _ in 0..polls {
        if let Poll::Ready(result) = poll_once(&mut call) {
            return Some(result);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    None
}

/// Returns a limit of each kind. Only that in shares is too large to run out, because its count lags.
async fn modelled_limits(nodes: &[Limiter; 3]) -> Vec<Modelled> {
    let modelled = |handles, limit| Modelled { handles, limit, key: String::new(), used: 0 };
    let on_nodes = |name, quota: Quota, on_timeout| {
        let handle = |node: &Limiter| node.scope(name, quota).exact().timeout(PATIENT).unwrap().on_timeout(on_timeout);
        let in_shares = |handle: peerlimit::Exact| if name == "shares" { handle.mostly_local() } else { handle };
        modelled(nodes.each_ref().map(handle).map(in_shares).map(Configured::from), Some(quota.burst_size()))
    };
    let ordinary =
        Configured::from(Limiter::local(Quota::per_day(1)).scope("ordinary", Quota::new(14, MONTH).unwrap()));
    let failing = failing().await;
    vec![
        on_nodes("shares", Quota::new(1_000, MONTH).unwrap(), OnTimeout::Decide),
        on_nodes("bucket", Quota::new(10, MONTH).unwrap(), OnTimeout::Decide),
        on_nodes("fixed", Quota::per_fixed(12, MONTH).starting_at(start_date()).unwrap(), OnTimeout::Refuse),
        on_nodes("sliding", Quota::per_sliding(16, MONTH), OnTimeout::Fail),
        modelled([(); 3].map(|()| ordinary.clone()), Some(14)),
        modelled([(); 3].map(|()| failing.clone()), None),
    ]
}

#[tokio::test(start_paused = true)]
async fn calls_decide_and_count_like_one_central_limiter() {
    let nodes = virtual_cluster().await;
    let mut limits = modelled_limits(&nodes).await;
    let mut final_counts = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..40 {
        let rng = &mut StdRng::seed_from_u64(seed);
        for limit in &mut limits {
            (limit.key, limit.used) = (format!("seed {seed}"), 0);
        }
        for step in 0..25 {
            let node = rng.random_range(0..3);
            let mut list: Vec<_> = (0..limits.len()).map(|at| (at, rng.random_range(0..5))).collect();
            list.shuffle(rng);
            list.truncate(rng.random_range(2..=4));
            let polls = rng.random_ratio(1, 3).then(|| rng.random_range(0..12));

            let expected = central_outcome(&limits, &list);
            let call: Vec<_> =
                list.iter().map(|&(at, cost)| (&limits[at].handles[node], &*limits[at].key, cost)).collect();
            let stats = || call.iter().map(|(limit, ..)| limit.stats()).collect::<Vec<_>>();
            let before = stats();
            let is_spent =
                |&(at, cost): &(usize, u64)| limits[at].limit.is_some_and(|limit| limits[at].used + cost > limit);
            // A copy that lacks a refund lets its limit decide first, and admit the request.
            let seems_spent: Vec<_> = (call.iter().zip(&list))
                .map(|((limit, key, cost), entry)| !limit.scope().peek_n(key, *cost).allowed && !is_spent(entry))
                .collect();
            let result = match polls {
                Some(polls) => poll_at_most(polls, &call).await,
                None => Some(Configured::check_all_n(&call).await),
            };
            let passed: Vec<_> =
                stats().iter().zip(&before).map(|(now, before)| now.allowed > before.allowed).collect();
            let is_refused = stats().iter().zip(&before).any(|(now, before)| now.refused > before.refused);

            match result {
                Some(result) => {
                    let outcome = result.map(|it| (it.policy, it.allowed.then_some(it.remaining))).map_err(drop);
                    // The node may know of a later refusal than the first.
                    let mut spent = call.iter().zip(&list).filter(|(_, entry)| is_spent(entry));
                    if !spent.any(|((limit, ..), _)| outcome == Ok((limit.scope().name(), None))) {
                        assert_eq!(outcome, expected, "seed {seed}, step {step}");
                    }
                    let is_admitted = outcome.is_ok_and(|(_, left)| left.is_some());
                    list.iter().filter(|_| is_admitted).for_each(|&(at, cost)| limits[at].used += cost);
                    seen.insert(outcome.map_or("error", |_| if is_admitted { "admission" } else { "refusal" }));
                }
                // The limit that was deciding may stay charged, so it continues with another key.
                None if !is_refused => {
                    let next = passed.iter().position(|has_passed| !has_passed);
                    for at in (0..list.len()).filter(|&at| Some(at) == next || (seems_spent[at] && !passed[at])) {
                        let deciding = &mut limits[list[at].0];
                        (deciding.key, deciding.used) = (format!("seed {seed}, step {step}"), 0);
                    }
                    seen.insert(if passed.contains(&true) { "drop after an admission" } else { "early drop" });
                }
                // A drop during the refunds is rare here, because most refusals come first. It has a test of its own.
                None => {}
            }
            for limit in limits[1..].iter().filter(|limit| limit.limit.is_some()) {
                if result.is_none() {
                    wait_for_count(&limit.handles[node], &limit.key, limit.used).await;
                }
                assert_eq!(
                    limit.handles[node].usage(&limit.key).await.unwrap().used,
                    limit.used,
                    "seed {seed}, step {step}"
                );
            }
        }
        final_counts.push((limits[0].key.clone(), limits[0].used));
    }
    for (key, used) in final_counts {
        wait_for_count(&limits[0].handles[0], &key, used).await;
    }
    assert_eq!(seen.len(), 5, "{seen:?}");
}

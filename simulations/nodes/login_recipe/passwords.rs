//! What the guide's limits on passwords grant to attackers, and what they cost honest users.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    http::Request,
};
use peerlimit_testkit::virtual_net::Direction;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::fleet::{Answer, Fleet, KnownDevice, login};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);

const OFFICE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const ATTACKER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 66));

/// Returns one of many unrelated addresses.
fn address(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(0xc612_0000 + number).into()
}

/// Returns an address in one of the /64 networks of a single /48.
fn in_one_site(number: u32) -> IpAddr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, number as u16, 0, 0, 0, 1).into()
}

fn on_device(mut request: Request<Body>, name: &str) -> Request<Body> {
    request.extensions_mut().insert(KnownDevice { id: 7, name: name.into() });
    request
}

/// Sends the requests evenly within `time`, and counts the answers that have `status`.
async fn count(fleet: &Fleet, status: u16, time: Duration, requests: impl Iterator<Item = Request<Body>>) -> usize {
    let requests = Vec::from_iter(requests);
    let (start, gap) = (Instant::now(), time / requests.len() as u32);
    let mut answers = Vec::new();
    for (number, request) in (0..).zip(requests) {
        if !gap.is_zero() {
            tokio::time::sleep_until(start + gap * number).await;
        }
        answers.push(fleet.begin(request));
    }
    let mut count = 0;
    for answer in answers {
        count += usize::from(answer.await.unwrap().status == status);
    }
    count
}

/// Returns how many guesses are compared, if they are sent evenly within `time`.
async fn guesses(fleet: &Fleet, time: Duration, requests: impl Iterator<Item = Request<Body>>) -> usize {
    count(fleet, 401, time, requests).await
}

/// Lets 200 users log in within `time`, and returns how many fail.
async fn kept_out(fleet: &Fleet, time: Duration, address_of: fn(u32) -> IpAddr) -> usize {
    let logins = (0..200).map(|user| login(address_of(user), &format!("user{user}"), "secret"));
    200 - count(fleet, 204, time, logins).await
}

#[tokio::test(start_paused = true)]
async fn five_of_fifty_guesses_at_once_pass() {
    let fleet = Fleet::start().await;
    assert_eq!(guesses(&fleet, Duration::ZERO, (0..50).map(|_| login(ATTACKER, "ann", "guess"))).await, 5);
    assert_eq!(guesses(&fleet, Duration::ZERO, (0..50).map(|at| login(in_one_site(at), "bob", "guess"))).await, 5);

    let Answer { status, retry_after } = fleet.begin(login(ATTACKER, " ANN", "secret")).await.unwrap();
    assert_eq!((status, retry_after), (429, 720), "another spelling has the same count");
    assert_eq!(fleet.status(login(OFFICE, "ann", "secret")).await, 204);
    assert_eq!(fleet.status(login(ATTACKER, "eve", "secret")).await, 204);
}

#[tokio::test(start_paused = true)]
async fn burst_gets_the_limit_of_its_account_or_its_network() {
    let fleet = Fleet::start().await;
    assert_eq!(guesses(&fleet, Duration::ZERO, (0..200).map(|at| login(address(at), "ann", "guess"))).await, 50);
    let across_accounts = (0..200).map(|at| login(ATTACKER, &format!("user{at}"), "guess"));
    assert_eq!(guesses(&fleet, Duration::ZERO, across_accounts).await, 100);
}

#[tokio::test(start_paused = true)]
async fn hour_of_guesses_gets_one_bucket_and_its_refill() {
    let fleet = Fleet::start().await;
    let compared = tokio::join!(
        guesses(&fleet, HOUR, (0..10_000).map(|at| login(in_one_site(at), "ann", "guess"))),
        guesses(&fleet, HOUR, (0..10_000).map(|at| login(address(at), "bob", "guess"))),
        guesses(&fleet, HOUR, (0..1_000).map(|at| login(ATTACKER, &format!("user{at}"), "guess"))),
    );
    assert_eq!(compared, (9, 99, 199), "of one /48, of 10,000 addresses, and of one address across accounts");
}

#[tokio::test(start_paused = true)]
async fn device_with_an_old_password_keeps_out_only_its_user_in_that_network() {
    let fleet = Fleet::start().await;
    let (compared, colleagues) = tokio::join!(
        guesses(&fleet, MINUTE, (0..300).map(|_| login(OFFICE, "ann", "old"))),
        kept_out(&fleet, MINUTE, |_| OFFICE),
    );
    assert_eq!((compared, colleagues), (5, 0));
    assert_eq!(fleet.status(login(OFFICE, "ann", "secret")).await, 429);
    assert_eq!(fleet.status(on_device(login(OFFICE, "ann", "secret"), "ann")).await, 204);
    assert_eq!(fleet.status(login(address(0), "ann", "secret")).await, 204);
}

#[tokio::test(start_paused = true)]
async fn attempts_without_a_failure_are_free_but_bounded() {
    let fleet = Fleet::start().await;
    assert_eq!(count(&fleet, 503, 10 * SECOND, (0..20).map(|_| login(OFFICE, "ann", "outage"))).await, 20);
    assert_eq!(count(&fleet, 204, 10 * SECOND, (0..20).map(|_| login(OFFICE, "ann", "secret"))).await, 20);

    // A full bucket, and what refills in 20 seconds.
    let flood = (0..1_200).map(|at| login(ATTACKER, &format!("user{}", at % 50), "secret"));
    let compared = count(&fleet, 204, 20 * SECOND, flood).await;
    assert!((795..=805).contains(&compared), "{compared}");
}

#[tokio::test(start_paused = true)]
async fn crash_keeps_out_no_user() {
    let fleet = Fleet::start().await;
    fleet.crash();
    assert_eq!(kept_out(&fleet, 5 * SECOND, address).await, 0);
}

#[tokio::test(start_paused = true)]
async fn short_cut_keeps_out_no_user_and_at_most_doubles_the_guesses() {
    let fleet = Fleet::start().await;
    let burst = async |number: u32| {
        let name = format!("victim{number}");
        guesses(&fleet, Duration::ZERO, (0..50).map(|_| login(address(1_000 + number), &name, "guess"))).await
    };
    let ((), users, first, second, third) = tokio::join!(
        fleet.network.cut_for(fleet.last_process(), Direction::Both, &[const { Duration::from_secs(2) }]),
        kept_out(&fleet, 2 * SECOND, address),
        burst(0),
        burst(1),
        burst(2),
    );
    assert_eq!((users, first.max(second).max(third)), (0, 10));
}

#[tokio::test(start_paused = true)]
async fn accounts_that_fail_closed_hold_in_a_cut() {
    let fleet = Fleet::with_closed_accounts().await;
    let ((), compared) = tokio::join!(
        fleet.network.cut_for(fleet.last_process(), Direction::Both, &[const { Duration::from_secs(2) }]),
        guesses(&fleet, 4 * SECOND, (0..300).map(|at| login(address(at), "ann", "guess"))),
    );
    assert!((45..=50).contains(&compared), "{compared}");
}

#[tokio::test(start_paused = true)]
async fn accounts_that_fail_closed_keep_out_a_quarter_of_the_users_after_a_crash() {
    let fleet = Fleet::with_closed_accounts().await;
    fleet.crash();
    let users = kept_out(&fleet, 5 * SECOND, address).await;
    assert!((30..=75).contains(&users), "{users}");
    sleep(5 * SECOND).await;
    assert_eq!(kept_out(&fleet, SECOND, address).await, 0);
}

#[tokio::test(start_paused = true)]
async fn five_typos_refuse_the_right_password_for_twelve_minutes_unless_it_is_new() {
    let fleet = Fleet::start().await;
    for (name, typos) in [("ann", 5), ("bob", 50)] {
        let typos = (0..typos).map(|at| login(address(at / 5), name, "typo"));
        assert_eq!(guesses(&fleet, SECOND, typos.clone()).await, typos.len());
        let refusal = fleet.begin(login(address(0), name, "secret")).await.unwrap();
        assert_eq!((refusal.status, refusal.retry_after.div_ceil(60)), (429, 12), "{name}");
        fleet.reset(address(0), &name.to_uppercase()).await;
        sleep(SECOND).await;
        for _node in 0..3 {
            assert_eq!(fleet.status(login(address(0), name, "secret")).await, 204, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_that_hang_up_keep_out_no_user() {
    let fleet = Fleet::start().await;
    let endless = |_| Body::from_stream(tokio_stream::pending::<Result<Bytes, Infallible>>());
    let uploads = [(); 5].map(|()| fleet.begin(login(OFFICE, "ann", "secret").map(endless)));
    sleep(10 * SECOND).await;
    uploads.iter().for_each(JoinHandle::abort);
    sleep(SECOND).await;
    for name in ["ann", "bob"] {
        assert_eq!(fleet.status(login(OFFICE, name, "secret")).await, 204, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn spent_account_admits_only_its_known_devices_which_have_five_guesses() {
    let fleet = Fleet::start().await;
    assert_eq!(guesses(&fleet, SECOND, (0..50).map(|at| login(address(at / 5), "ann", "guess"))).await, 50);
    assert_eq!(fleet.status(login(OFFICE, "ann", "secret")).await, 429);
    assert_eq!(fleet.status(on_device(login(OFFICE, "ann", "secret"), "eve")).await, 429);
    assert_eq!(fleet.status(on_device(login(OFFICE, "ann", "secret"), "ann")).await, 204);
    sleep(SECOND).await;
    let stolen = (0..50).map(|at| on_device(login(address(100 + at), "ann", "guess"), "ann"));
    assert_eq!(guesses(&fleet, Duration::ZERO, stolen).await, 5);
}

#[tokio::test(start_paused = true)]
async fn devices_of_two_users_may_have_the_same_id() {
    let fleet = Fleet::start().await;
    assert_eq!(guesses(&fleet, SECOND, (0..9).map(|_| on_device(login(ATTACKER, "eve", "guess"), "eve"))).await, 5);
    assert_eq!(fleet.status(on_device(login(OFFICE, "ann", "secret"), "ann")).await, 204);
}

#[tokio::test(start_paused = true)]
async fn device_is_known_under_any_spelling_of_its_name() {
    let fleet = Fleet::start().await;
    assert_eq!(guesses(&fleet, SECOND, (0..9).map(|_| login(OFFICE, "ann", "old"))).await, 5);
    assert_eq!(fleet.status(on_device(login(OFFICE, "Ann", "secret"), "Ann")).await, 204);
}

#[tokio::test(start_paused = true)]
async fn twelve_networks_keep_an_account_locked_and_nine_do_not() {
    let fleet = Fleet::start().await;
    // Each network guesses once in 20 seconds.
    let attack = |name: &'static str, networks: u32| {
        let network = move |at| address(100 * networks + at % networks);
        guesses(&fleet, HOUR, (0..networks * 180).map(move |at| login(network(at), name, "guess")))
    };
    let logins_of = async |name: &str| {
        sleep(HOUR / 2 + 7 * SECOND).await;
        count(&fleet, 204, HOUR / 2, (0..20).map(|_| login(OFFICE, name, "secret"))).await
    };
    let (_, _, under_nine, under_twelve) =
        tokio::join!(attack("ann", 9), attack("bob", 12), logins_of("ann"), logins_of("bob"));
    assert_eq!((under_nine, under_twelve), (20, 0));
}

//! The URLs of a Redis Cluster have different users or passwords.

use peerlimit::{Exact, stores::redis::Redis};
use peerlimit_testkit::{log::Log, ports::free_port};

use crate::{
    redis::{
        member::{self, Member, ON_FIRST, ON_LAST, ON_SECOND},
        support,
    },
    stored::{MONTH, admitted, strict},
};

async fn run_on_all(masters: &[Member], words: &str) {
    for master in masters {
        master.run(words).await;
    }
}

/// Returns a URL for each master and login. A login ends with `@`, unless it is empty.
fn urls(masters: &[Member], logins: &[&str]) -> Vec<String> {
    masters.iter().zip(logins).map(|(master, login)| format!("redis://{login}{}/", master.server.addr())).collect()
}

fn handle_for(urls: impl IntoIterator<Item = String>) -> Exact {
    strict(&support::with_long_timeouts(Redis::cluster(urls)).build().unwrap(), MONTH)
}

async fn assert_all_masters_admit(handle: &Exact) {
    for key in [ON_FIRST, ON_SECOND, ON_LAST] {
        assert_eq!(admitted(handle, key, 1).await, 1);
    }
}

#[tokio::test]
async fn password_of_any_url_serves_all_masters() {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::DEBUG);
    let masters = member::masters(3, &[]).await;
    run_on_all(&masters, "CONFIG SET requirepass hush").await;
    for logins in [&["", ":hush@"][..], &["", ":hush@", ""], &["", ":not-hush@", ":hush@"]] {
        for query in ["", "?protocol=resp3"] {
            assert_all_masters_admit(&handle_for(urls(&masters, logins).into_iter().map(|url| url + query))).await;
        }
    }
    let dead = format!("redis://:hush@127.0.0.1:{}/", free_port());
    assert_all_masters_admit(&handle_for([masters[0].url(), dead])).await;
    assert!(!log.text().contains("hush") && !log.text().contains("could not connect"), "{}", log.text());
}

#[tokio::test]
async fn user_of_any_url_serves_all_masters() {
    let masters = member::masters(3, &[]).await;
    run_on_all(&masters, &format!("ACL SETUSER app on >hush {} +cluster|slots", support::documented_acl())).await;
    // Health checks often have such a default user.
    run_on_all(&masters, "ACL SETUSER default -@all +ping +acl").await;
    assert_all_masters_admit(&handle_for(urls(&masters, &["", "app:hush@"]))).await;
    run_on_all(&masters, "ACL SETUSER default >other").await;
    assert_all_masters_admit(&handle_for(urls(&masters, &[":hush@", "app:hush@"]))).await;
}

#[tokio::test]
async fn login_of_the_first_url_takes_precedence() {
    let masters = member::masters(3, &[]).await;
    run_on_all(&masters, "ACL SETUSER monitor on >hush +ping +cluster|slots").await;
    for second in [":unneeded@", "monitor:hush@"] {
        assert_all_masters_admit(&handle_for(urls(&masters, &["", second]))).await;
    }
}

#[tokio::test]
async fn running_node_takes_the_password_of_the_second_url_once_it_is_required() {
    let masters = member::masters(3, &[]).await;
    let handle = handle_for(urls(&masters, &["", ":hush@"]));
    assert_all_masters_admit(&handle).await;
    run_on_all(&masters, "CONFIG SET requirepass hush").await;
    masters[2].run("CLIENT KILL TYPE normal").await;
    assert_all_masters_admit(&handle).await;
}

#[tokio::test]
async fn wrong_logins_are_reported_without_their_passwords() {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::DEBUG);
    let masters = member::masters(3, &[]).await;
    run_on_all(&masters, "CONFIG SET requirepass other").await;
    let builder = Redis::cluster(urls(&masters, &["", ":hush@", "app:hush-too@"]));
    support::assert_fails(builder.clone(), "WRONGPASS").await;
    let error = builder.build().unwrap().ping().await.unwrap_err();
    let text = format!("{error} {error:?} {}", log.text());
    assert!(!text.contains("hush"), "{text}");
}

#[test]
fn urls_that_contradict_the_first_one_are_rejected_without_their_passwords() {
    for (second, setting) in [
        ("redis://app:hush-too@b/1", "password"),
        ("redis://b/1", "password"),
        ("redis://other:hush@b/1", "username"),
        ("redis://app:hush@b/2", "database"),
        ("redis://app:hush@b/1?protocol=resp3", "protocol"),
        ("rediss://app:hush@b/1", "TLS"),
    ] {
        let error = Redis::cluster(["redis://app:hush@a/1", second]).build().unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(text.contains(setting) && !text.contains("hush"), "{text}");
    }
}

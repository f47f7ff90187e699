use super::*;

const KEY: Digest = Digest::from_words(1, 2);

#[tokio::test]
async fn queue_is_removed_when_its_last_caller_leaves() {
    let turns = WaitQueues::default();
    let first = turns.take(KEY).await;
    let mut second = Box::pin(turns.take(KEY));
    let waits = tokio::time::timeout(std::time::Duration::ZERO, second.as_mut()).await;
    assert!(waits.is_err(), "the second caller did not wait for the first");
    drop(first);
    assert!(turns.is_awaited(KEY));
    drop(second.await);
    assert_eq!((turns.is_awaited(KEY), turns.len()), (false, 0));
}

//! Ended windows in the snapshots of a node whose clock is right.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Window};
use peerlimit_testkit::virtual_net::network;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn frequent_restarts_keep_no_ended_window() {
    let network = network();
    let mut file: Option<Vec<u8>> = None;
    let mut keys = Vec::new();
    // In case its clock has jumped, a restored node keeps each window a little longer, and so saves ended windows.
    for (run, is_busy) in [true, true, true, false, false].into_iter().enumerate() {
        let builder = Limiter::builder(Quota::per_calendar(5, Window::Minute));
        let (node, process) = network.start(file.iter().fold(builder, |it, file| it.restore(file.as_slice()))).await;
        let sliding = node.scope("sliding", Quota::per_sliding(5, Duration::from_secs(60)));
        for second in 0..130 {
            let key = format!("{run}-{second}");
            assert!(!is_busy || (node.allow(&key) && sliding.allow(&key)));
            sleep(Duration::from_secs(1)).await;
        }
        keys.push(node.stats().keys);
        file = Some(node.snapshot());
        process.kill();
        sleep(Duration::from_secs(40)).await;
    }
    assert!(keys[2] > 0 && keys[4] == 0, "{keys:?}");
}

//! The rustdoc's form of `Limiter::run` for a slow set-up, a blocking job and two limiters.

use std::{env, fs, process, thread, time::Duration};

use peerlimit::{Limiter, Quota};

use super::host::Host;

/// The service admits one request under each limiter after the signal, and leaves a job that never ends.
#[tokio::main(flavor = "current_thread")]
async fn service() {
    let start = |file| Limiter::builder(Quota::per_day(10)).snapshot_file(file).start_local().unwrap();
    let [first, second] = ["first.counts", "second.counts"].map(start);
    println!("used {} and {}", first.usage("ann").used, second.usage("ann").used);
    let serve = async |stop: peerlimit::Stop| {
        tokio::task::spawn_blocking(|| thread::sleep(Duration::from_mins(10)));
        // `/proc` is that of the test, so this is the id under which the test sees the service.
        fs::write("id", fs::read_link("/proc/self")?.as_os_str().as_encoded_bytes())?;
        println!("process {} sets up", process::id());
        while !fs::exists("signalled")? {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.await;
        assert!(first.allow("ann") && second.allow("ann"));
        std::io::Result::Ok(())
    };
    first.run(Duration::from_secs(63), async |_| second.run(Duration::from_secs(60), serve).await).await.unwrap();
    process::exit(0);
}

#[test]
fn process_1_stops_during_its_set_up_beside_a_blocking_job_and_saves_both_limiters() {
    // The test program starts itself as the service.
    if env::var_os("PEERLIMIT_IS_SERVICE").is_some() {
        return service();
    }
    let (id, name) = (process::id(), thread::current().name().unwrap().to_owned());
    let host = Host::new();
    for used in ["used 0 and 0", "used 1 and 1"] {
        let mut service = host.start(&format!(
            "rm -f signalled; PEERLIMIT_IS_SERVICE=1 exec unshare --pid --fork --kill-child /proc/{id}/exe --exact --nocapture {name}"
        ));
        service.wait_for_output("process 1 sets up");
        host.run("kill -TERM $(cat id); touch signalled");
        assert!(service.wait().success() && service.output().contains(used), "{}", service.output());
    }
}

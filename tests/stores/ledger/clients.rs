//! The requests of customers.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use axum::{Router, body::Body, extract::Request};
use http_body_util::BodyExt as _;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use tower::ServiceExt as _;

use super::{
    Entry, Run, Stage,
    service::{ESTIMATE, Service, Work},
};

/// The customers below this id meet only stalls and deploys.
const STEADY: u64 = 8;
/// The further customers below this id also meet panics, and leave once their quotas have admitted them.
const IMPATIENT: u64 = 12;
/// The further customers below this id leave at any time. Only their counts may differ from the ledger.
const HASTY: u64 = 40;

/// The clients of one replica.
pub struct Clients {
    pub run: Arc<Run>,
    pub service: Service,
    pub router: Router,
    pub rng: StdRng,
}

impl Clients {
    /// Enters a request into the ledger. The future returns the body of the response.
    fn send(&self, id: u64, work: Work) -> (Entry, impl Future<Output = Body> + use<>) {
        let entry = Entry::new(Stage::Unpolled.into());
        self.run.ledger.lock().entry(id).or_default().push(entry.clone());
        let request = Request::get("/").extension(self.service.customer(id)).extension(entry.clone()).extension(work);
        let response = self.router.clone().oneshot(request.body(Body::empty()).unwrap());
        (entry.clone(), async move {
            let response = response.await.unwrap();
            match response.status().as_u16() {
                200 => {}
                429 | 503 => *entry.lock() = Stage::Refused,
                status => panic!("status {status}"),
            }
            response.into_body()
        })
    }

    /// Opens a stream for a new customer, and reads its first part.
    pub async fn open_stream(&mut self) -> Body {
        let id = self.rng.random_range(HASTY..1_000_000);
        let cost_of_part = self.rng.random_range(0..2 * ESTIMATE);
        let mut body = self.send(id, Work::Stream { cost_of_part }).1.await;
        body.frame().await.unwrap().unwrap();
        body
    }

    /// Returns the task of a random request.
    pub fn request(&mut self) -> impl Future<Output = ()> + use<> {
        let rng = &mut self.rng;
        let ids = [0..STEADY, STEADY..IMPATIENT, IMPATIENT..HASTY][rng.random_range(0..3)].clone();
        let id = rng.random_range(ids);
        let cost = rng.random_range(0..2 * ESTIMATE);
        let work = match rng.random_range(0..7) {
            0 if id >= STEADY => Work::Panic,
            0..=2 => Work::Settle(cost),
            3 | 4 => Work::SettleUnawaited(cost),
            _ => Work::Stream { cost_of_part: cost / 3 },
        };
        let mut patience = if id < STEADY { u32::MAX } else { rng.random_range(0..14) };
        let (entry, response) = self.send(id, work);
        let mut leaves = move || {
            patience = patience.saturating_sub(1);
            patience == 0 && (id >= IMPATIENT || *entry.lock() != Stage::Deciding)
        };
        async move {
            let mut reading = pin!(async {
                let mut body = response.await;
                while body.frame().await.transpose().unwrap().is_some() {
                    sleep(Duration::from_millis(10)).await;
                }
            });
            // Before a poll, the event that the request has waited for has happened. After a poll, it has not.
            poll_fn(|context| {
                if leaves() || reading.as_mut().poll(context).is_ready() || leaves() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        }
    }
}

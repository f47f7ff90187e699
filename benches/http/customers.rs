//! Sends the requests of customers on several threads.

use std::{
    convert::Infallible,
    pin::pin,
    sync::Barrier,
    task::{Context, Poll, Waker},
    thread,
};

use http::{Request, Response, StatusCode};
use peerlimit_benches::plan::Customer;
use tokio::runtime::Handle;
use tower::{Service, ServiceExt as _};

use crate::{CLIENTS, nanos};

/// Returns the mean nanoseconds of a request. All threads serve the same customers, in different orders.
pub fn measure<S, B, A>(service: &S, body: fn() -> B, runtime: &Handle, threads: usize, calls: usize) -> f64
where
    S: Service<Request<B>, Response = Response<A>, Error = Infallible> + Clone + Sync,
{
    let start = Barrier::new(threads);
    let serve = |thread: usize| {
        let mut service = service.clone();
        let request = |number: usize| {
            let customer = Customer::pro(number * (1 + 6 * thread) % CLIENTS);
            Request::builder().extension(customer).body(body()).expect("a valid request")
        };
        let _runtime = runtime.enter();
        let mut ask = |request: Request<B>| {
            let mut call = pin!((&mut service).oneshot(request));
            let Ok(response) = match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => result,
                // A request asks its owner if another thread holds its share.
                Poll::Pending => runtime.block_on(call),
            };
            assert_eq!(response.status(), StatusCode::OK);
        };
        (0..CLIENTS).map(request).for_each(&mut ask);
        start.wait();
        nanos(calls, request, ask)
    };
    thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|thread| scope.spawn(move || serve(thread))).collect();
        running.into_iter().map(|thread| thread.join().expect("no panic")).sum::<f64>() / threads as f64
    })
}

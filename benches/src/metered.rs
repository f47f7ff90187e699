//! A service that sells tokens, behind a metered limit.

use std::{convert::Infallible, future::ready};

use http::{Request, Response};
use peerlimit::{
    Limiter, Quota, Reservation, Window,
    http::{Limit, RateLimitLayer, key},
};
use tower::{Layer as _, Service, service_fn};

use crate::plan::Customer;

/// The tokens that each request holds.
const PIECE: u64 = 100;

/// Returns a service whose requests have a [`Customer`] as an extension. If `is_metered`, each answer adds one cost,
/// which is below a piece. Otherwise, each request costs 1.
pub fn service(
    node: &Limiter,
    is_metered: bool,
) -> impl Service<Request<()>, Response = Response<impl Sized + use<>>, Error = Infallible> + Clone + Sync + use<> {
    let by_id = key::from_fn(|head, key| {
        key.write(head.extensions().get::<Customer>().expect("a customer").key());
        Ok(())
    });
    let month = Limit::new(node.scope("tokens", Quota::per_calendar(Quota::MAX_BURST, Window::Month)), by_id);
    let answer = service_fn(|request: Request<()>| {
        request.extensions().get().inspect(|reservation: &&Reservation| reservation.add_cost(1));
        ready(Ok(Response::new(String::new())))
    });
    RateLimitLayer::limits(if is_metered { month.meter(|_| PIECE) } else { month }).layer(answer)
}

//! The cases with two mostly local limits, a minute and a billing month. All requests fit into the node's shares.

use std::{cell::RefCell, convert::Infallible, future::ready, hint::black_box};

use http::{Request, Response, StatusCode};
use peerlimit::{
    Configured,
    http::{Limit, Limits, RateLimitLayer, RequestHead, key},
};
use peerlimit_benches::{
    futures::now,
    plan::{Customer, Plans},
};
use tower::{Layer as _, Service as _, service_fn};

use crate::{KEYS, repeat, with_peer};

fn customers() -> Vec<Customer> {
    (0..KEYS).map(Customer::pro).collect()
}

fn with_kept_handles(decisions: usize, decide: impl Fn(&[Configured; 2], [u8; 8]) -> bool) -> usize {
    with_peer(|node| {
        let plans = Plans::ample(node);
        let first = Customer::pro(0);
        let kept = [plans.minute_of(&first), plans.month_of(&first)].map(|handle| handle.expect("a valid handle"));
        repeat(&customers(), decisions, |customer| decide(&kept, customer.key()))
    })
}

pub(crate) fn two_checks(decisions: usize) -> usize {
    with_kept_handles(decisions, |kept, key| {
        kept.iter().all(|limit| black_box(now(limit.check(key)).expect("a share")).allowed)
    })
}

pub(crate) fn check_all(decisions: usize) -> usize {
    with_kept_handles(decisions, |[minute, month], key| {
        black_box(now(Configured::check_all(&[(minute, key), (month, key)])).expect("a share")).allowed
    })
}

pub(crate) fn from_extension(decisions: usize) -> usize {
    with_peer(|node| in_layer(Plans::ample(node).limits(), decisions))
}

/// Applies the limits of [`from_extension`] with `Limit::resolve`.
pub(crate) fn resolve(decisions: usize) -> usize {
    fn customer<'a>(head: &RequestHead<'a>) -> &'a Customer {
        head.extensions().get().expect("a customer")
    }

    with_peer(|node| {
        let first = Plans::ample(node);
        let second = first.clone();
        let by_id = || {
            key::from_fn(|head, key| {
                key.write(customer(head).key());
                Ok(())
            })
        };
        let minute = Limit::resolve(move |head| Some((first.minute_of(customer(head)).ok()?, 1)), by_id());
        let month = Limit::resolve(move |head| Some((second.month_of(customer(head)).ok()?, 1)), by_id());
        in_layer(minute.and(month), decisions)
    })
}

/// Creates requests, and sends them through a layer with the default header fields to an empty service.
fn in_layer(limits: impl Limits, decisions: usize) -> usize {
    let empty = service_fn(|_: Request<()>| ready(Ok::<_, Infallible>(Response::new(()))));
    let service = RefCell::new(RateLimitLayer::limits(limits).layer(empty));
    repeat(&customers(), decisions, |customer| {
        let request = Request::builder().extension(*customer).body(()).expect("a valid request");
        let Ok(response) = now(service.borrow_mut().call(black_box(request)));
        black_box(response).status() == StatusCode::OK
    })
}

use axum::routing::MethodRouter;
use axum::{extract::Request, http::request::Parts, middleware::map_request};
use peerlimit::{Configured, http::{ByResponse, Limit, RateLimitLayer}, keys};

#[derive(Clone)]
struct User(u64);

#[derive(Clone)]
struct Input(u64);

async fn count_input(mut head: Parts, prompt: String) -> Request {
    head.extensions.insert(Input(prompt.split_whitespace().count() as u64));
    Request::from_parts(head, prompt.into())
}

/// `answer` spends only its output.
fn limited(answer: MethodRouter, inputs: Configured, outputs: Configured) -> MethodRouter {
    let [inputs, outputs] = [inputs, outputs].map(|month| {
        Limit::from_extension(move |user: &User| Ok((month.clone(), keys::number(user.0))))
    });
    let inputs = inputs.cost(|head| head.extensions().get().map_or(u64::MAX, |Input(n)| *n));
    let limits = RateLimitLayer::limits(inputs.and(outputs.meter(|_| 50)));
    let limits = limits.by_response(ByResponse::refund_if(|head| !head.status().is_success()));
    answer.route_layer((map_request(count_input), limits))
}

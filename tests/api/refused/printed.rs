use std::time::Duration;

use axum::{Router, extract::Path, routing::get};
use peerlimit::{Configured, InFlight, Usage, keys};

/// `limits` returns the handles of a customer's requests, with the plan and the billing period.
fn admin(limits: impl Fn(u64) -> Vec<Configured> + Clone + Send + Sync + 'static, slots: InFlight) -> Router {
    let why = move |Path(id): Path<u64>| async move {
        let (key, mut text) = (keys::number(id), String::new());
        for limit in limits(id) {
            let state = match limit.usage(&key).await {
                Ok(Usage { blocked: true, .. }) => "blocked".to_owned(),
                Ok(Usage { banned_for: Some(time), .. }) => format!("banned for {} s", time.as_secs()),
                Ok(Usage { used, limit, .. }) => format!("{used} of {limit}"),
                Err(error) => error.to_string(),
            };
            text += &format!("{}: {state}\n", limit.scope().name());
        }
        let slot = slots.max_wait(Duration::ZERO).acquire(&key).await;
        let state = slot.map_or_else(|error| error.to_string(), |_| "a slot is free".to_owned());
        text + &format!("{}: {state}\n", slots.name())
    };
    Router::new().route("/why/{id}", get(why))
}

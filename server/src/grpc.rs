//! The gRPC port: Envoy's rate limit service, and the health service.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use axum::{
    extract::{Request, State},
    http,
    routing::post,
};
use tonic::{Status, server::Grpc, service::Routes};
use tonic_health::{ServingStatus, server::HealthReporter};
use tonic_prost::ProstCodec;

use crate::{decide::RequestError, envoy::Service, proto};

/// The names under which the health service answers. envoyproxy/ratelimit uses `ratelimit`.
const HEALTH_NAMES: [&str; 3] = ["", "ratelimit", proto::SERVICE];

/// Returns the routes, and the handle for [`report_health`].
pub(crate) fn routes(service: Arc<Service>) -> (Routes, HealthReporter) {
    let (reporter, health) = tonic_health::server::health_reporter();
    let router = Routes::new(health).into_axum_router().route(proto::METHOD, post(call).with_state(service));
    (Routes::from(router), reporter)
}

pub(crate) async fn report_health(reporter: &HealthReporter, is_serving: bool) {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for name in HEALTH_NAMES {
        reporter.set_service_status(name, status).await;
    }
}

async fn call(State(service): State<Arc<Service>>, request: Request) -> http::Response<tonic::body::Body> {
    // Only this task uses the flag. It is atomic because the future must be `Send`.
    let (service, is_decoded) = (&*service, &AtomicBool::new(false));
    let answer = tower::service_fn(|request: tonic::Request<proto::Request>| async move {
        is_decoded.store(true, Relaxed);
        service.answer(request.get_ref()).await.map(tonic::Response::new).map_err(|error| match error {
            RequestError::Invalid(_) => Status::invalid_argument(error.to_string()),
            RequestError::TooManyLimits => Status::resource_exhausted(error.to_string()),
            RequestError::Internal(_) => Status::internal(error.to_string()),
        })
    });
    let mut grpc = Grpc::new(ProstCodec::default()).max_decoding_message_size(proto::MAX_MESSAGE);
    let response = grpc.unary(answer, request).await;
    if !is_decoded.load(Relaxed)
        && let Some(status) = Status::from_header_map(response.headers())
    {
        service.decider.note_invalid(&status.message());
    }
    response
}

use std::io;

use axum::{Extension, http::StatusCode, response::{IntoResponse, sse::{Event, Sse}}};
use peerlimit::Reservation;
use tokio_stream::{Stream, StreamExt as _};

async fn answer(reservation: Extension<Reservation>) -> Result<impl IntoResponse, StatusCode> {
    let tokens = ask_model().await.map_err(|_| StatusCode::BAD_GATEWAY)?;
    Ok(Sse::new(tokens.map(move |token| {
        reservation.add_cost(1);
        Ok::<_, io::Error>(Event::default().data(token))
    })))
}

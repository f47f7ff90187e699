use axum::response::{IntoResponse, sse::{Event, Sse}};
use axum::{Extension, http::StatusCode};
use futures_util::{Stream, StreamExt as _, stream};
use peerlimit::{Reservation, SpendError};

async fn answer(
    Extension(budget): Extension<Reservation>,
    prompt: String,
) -> Result<impl IntoResponse, StatusCode> {
    budget.spend(count_tokens(&prompt)).await?;
    let Ok(tokens) = ask_model(prompt).await else {
        budget.set_cost_if_dropped(0); // the prompt is free
        return Err(StatusCode::BAD_GATEWAY);
    };
    Ok(Sse::new(stream::unfold(Some((tokens, budget)), async |open| {
        let (mut tokens, budget) = open?;
        let token = tokens.next().await?;
        let event = Event::default();
        Some(match budget.spend(1).await {
            Ok(()) => (Ok(event.data(token)), Some((tokens, budget))),
            Err(SpendError::Refused(_)) => (Ok(event.event("refused").data("limit")), None),
            // Breaks the connection, so that the answer does not look complete.
            Err(error) => (Err(error), None),
        })
    })))
}

fn count_tokens(text: &str) -> u64 { // stands in for your tokenizer
    text.split_whitespace().count() as u64
}

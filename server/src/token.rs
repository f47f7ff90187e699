//! The bearer token of the admin port.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context as _, ensure};
use axum::{
    Router,
    extract::{Request, State},
    http::{
        HeaderMap, StatusCode,
        header::{AUTHORIZATION, WWW_AUTHENTICATE},
    },
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use metrics::{Counter, counter, describe_counter};
use subtle::ConstantTimeEq as _;

use crate::credentials::{Credentials, Current, Text};

/// A shorter token could be guessed, because attempts are not limited.
const MIN_LEN: usize = 16;
const MAX_LEN: usize = 1_024;

const UNAUTHORIZED: &str = "peerlimit_server_admin_unauthorized_total";

pub(crate) struct Token(String);

impl Credentials for Token {
    const KIND: &'static str = "token";
}

impl Token {
    pub(crate) fn parse(Text { path, content }: &Text) -> anyhow::Result<Self> {
        let lines = content.lines().count();
        let length = content.len();
        ensure!(lines == 1, "{path:?} must have one line with a token, got {lines}");
        // These are the characters of RFC 6750.
        let is_plain = content.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte));
        ensure!(is_plain, "the token in {path:?} may have only ASCII letters, digits and -._~+/=");
        ensure!(
            (MIN_LEN..=MAX_LEN).contains(&length),
            "the token in {path:?} must have {MIN_LEN} to {MAX_LEN} characters, got {length}"
        );
        Ok(Self(content.clone()))
    }

    pub(crate) fn field(&self) -> String {
        format!("Bearer {}", self.0)
    }

    fn is_in(&self, fields: &HeaderMap) -> bool {
        let given = fields.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
        given.is_some_and(|(scheme, token)| {
            scheme.eq_ignore_ascii_case("bearer") && token.trim().as_bytes().ct_eq(self.0.as_bytes()).into()
        })
    }
}

/// Middleware that answers a request without the token with 401.
#[derive(Clone)]
pub(crate) struct Guard {
    token: Arc<Current<Token>>,
    refusals: Counter,
}

impl Guard {
    /// Loads the file, and follows it until the process ends.
    pub(crate) fn start(file: PathBuf) -> anyhow::Result<Self> {
        let token = Current::follow("admin", vec![file], |texts| Token::parse(&texts[0]));
        describe_counter!(UNAUTHORIZED, "Requests to the admin port without the right token");
        Ok(Self { token: token.context("--admin-token-file")?, refusals: counter!(UNAUTHORIZED) })
    }

    pub(crate) fn before(self, routes: Router) -> Router {
        routes.layer(middleware::from_fn_with_state(self, Self::check))
    }

    async fn check(State(this): State<Self>, request: Request, next: Next) -> Response {
        if this.token.get().is_in(request.headers()) {
            return next.run(request).await;
        }
        this.refusals.increment(1);
        let text = "expected the admin token, as in `Authorization: Bearer TOKEN`\n";
        (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], text).into_response()
    }
}

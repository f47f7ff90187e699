//! Tests of the example `playground`, with its page in a headless Chromium.
//!
//! The tests of the page need `chromium` and `chromedriver`, and fail without them. Screenshots are written to
//! `target/tmp`.

pub(crate) mod browser;
mod driver;
mod http;
mod keyboard;
mod looks;
mod numbers;
mod page;
mod process;
mod server;

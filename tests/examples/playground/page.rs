//! Access to the texts and numbers on the page.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{
    browser::Browser,
    process::{DEADLINE, Playground},
};

/// Time between two checks of a condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A number on the page counts as stable after passing this many checks in a row. The checks must span more than a
/// second, because the page averages rates over one second.
const STEADY: usize = 11;

/// A playground, and a browser that has its page open.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) browser: Browser,
    pub(crate) playground: Playground,
}

impl Page {
    pub(crate) async fn open(args: &[&str]) -> Self {
        let playground = Playground::start(args).await;
        let browser = Browser::open().await;
        browser.go(&format!("http://{}/", playground.addr)).await;
        Self { browser, playground }
    }

    /// Returns the text of an element, or an empty string if it does not exist.
    pub(crate) async fn text(&self, selector: &str) -> String {
        let text =
            self.browser.run("return document.querySelector(arguments[0])?.textContent", json!([selector])).await;
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Returns the number at the start of an element's text, if there is one.
    async fn number(&self, selector: &str) -> Option<f64> {
        let text = self.text(selector).await;
        let digits = text.trim_start().split(|char: char| !char.is_ascii_digit() && char != '.').next();
        digits.and_then(|digits| digits.parse().ok())
    }

    /// Moves a slider to the given zero-based position.
    pub(crate) async fn slide(&self, selector: &str, stop: u32) {
        let script = "const slider = document.querySelector(arguments[0]);
            slider.value = arguments[1];
            slider.dispatchEvent(new Event('input'));";
        self.browser.run(script, json!([selector, stop])).await;
    }

    /// Waits until an element's text satisfies the condition. `expected` is only used in the timeout message.
    pub(crate) async fn shows(&self, selector: &str, expected: &str, condition: impl Fn(&str) -> bool) {
        let begin = Instant::now();
        loop {
            let text = self.text(selector).await;
            if condition(&text) {
                return;
            }
            assert!(
                begin.elapsed() < DEADLINE,
                "{selector} still shows {text:?} after {DEADLINE:?}, expected {expected}"
            );
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits until the number in an element stays within `least..=most` for [`STEADY`] checks in a row.
    pub(crate) async fn settles(&self, selector: &str, least: f64, most: f64) {
        let begin = Instant::now();
        let mut seen = Vec::new();
        loop {
            seen.push(self.number(selector).await.unwrap_or(f64::NAN));
            let last = &seen[seen.len().saturating_sub(STEADY)..];
            if last.len() == STEADY && last.iter().all(|value| (least..=most).contains(value)) {
                return;
            }
            assert!(
                begin.elapsed() < DEADLINE,
                "{selector} did not settle in {least}..={most} within {DEADLINE:?}, last {last:?}"
            );
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asserts that the browser's console has no warnings or errors.
    pub(crate) async fn has_no_warnings(&self) {
        let warnings = self.browser.warnings().await;
        assert!(warnings.is_empty(), "warnings in the console: {warnings:#?}");
    }
}

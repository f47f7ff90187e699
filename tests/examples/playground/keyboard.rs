//! Tests that the page can be used with the keyboard alone.

use std::collections::BTreeSet;

use serde_json::json;

use super::{browser::key, page::Page};

/// A script that returns the name of the element with the focus, and whether the focus is visible.
const FOCUSED: &str = "
    const focused = document.activeElement;
    const shown = (element) => element && getComputedStyle(element).outlineStyle !== 'none';
    const name = focused.id || focused.value || focused.getAttribute('aria-label');
    return [name, shown(focused) || shown(focused.closest('label'))];
";

impl Page {
    async fn focused(&self) -> String {
        let focused = self.browser.run(FOCUSED, json!([])).await;
        let name = focused[0].as_str().unwrap_or_default().to_owned();
        assert!(name.is_empty() || focused[1] == true, "{name} is focused, but has no focus outline");
        name
    }

    /// Presses the tab key until `name` has the focus.
    async fn tab_to(&self, name: &str) {
        let mut passed = Vec::new();
        while passed.last().is_none_or(|last| last != name) {
            assert!(passed.len() < 60, "{name} cannot be reached with the tab key, only {passed:?}");
            self.browser.press(&[key::TAB]).await;
            passed.push(self.focused().await);
        }
    }
}

#[tokio::test]
async fn page_works_with_the_keyboard_only() {
    let page = Page::open(&["--nodes", "3"]).await;
    page.settles("#sum", 85.0, 115.0).await;

    let mut reached = BTreeSet::new();
    for _ in 0..13 {
        page.browser.press(&[key::TAB]).await;
        reached.insert(page.focused().await);
    }
    for name in
        ["shared", "delay", "crowd", "loss", "load-all", "cut", "add", "load-1", "Kill node-1", "load-3", "Kill node-3"]
    {
        assert!(reached.contains(name), "{name} was not reached, only {reached:?}");
    }

    page.browser.run("document.activeElement.blur()", json!([])).await;
    page.tab_to("shared").await;
    page.browser.press(&[key::DOWN; 3]).await;
    page.settles("#sum", 270.0, 320.0).await;
    page.browser.press(&[key::UP; 3]).await;
    page.settles("#sum", 85.0, 115.0).await;

    page.tab_to("cut").await;
    page.browser.press(&[key::SPACE]).await;
    page.shows("#cut", "the action to heal", |text| text == "Heal the network").await;
    page.browser.press(&[key::SPACE]).await;
    page.shows("#cut", "the action to cut", |text| text == "Cut the network in two").await;

    page.tab_to("load-all").await;
    page.browser.press(&[key::HOME, key::RIGHT, key::RIGHT]).await;
    page.shows("#load-all-value", "10 a second", |text| text == "10/s").await;
    // All requests are admitted, because the load is below the quota.
    page.settles("#asked", 26.0, 34.0).await;
    page.settles("#sum", 26.0, 34.0).await;
    page.browser.press_with(key::SHIFT, key::TAB).await;
    assert_eq!(page.focused().await, "loss");

    page.tab_to("Kill node-2").await;
    page.browser.press(&[key::SPACE]).await;
    page.shows("#rows tr:nth-child(2) button", "the action to restart", |text| text == "Restart").await;
    // The label of the button has changed, but the button still has the focus.
    assert_eq!(page.focused().await, "Restart node-2");
    page.browser.press(&[key::SPACE]).await;
    page.shows("#rows tr:nth-child(2) button", "the action to kill", |text| text == "Kill").await;
    page.has_no_warnings().await;
}

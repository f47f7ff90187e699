//! A headless Chromium, controlled through the W3C `WebDriver` protocol.

use serde_json::{Value, json};

use super::{driver::Driver, http::Http};

/// The JSON field with the identifier of an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// Key codes of the `WebDriver` protocol.
pub(crate) mod key {
    pub(crate) const TAB: &str = "\u{e004}";
    pub(crate) const SHIFT: &str = "\u{e008}";
    pub(crate) const RIGHT: &str = "\u{e014}";
    pub(crate) const DOWN: &str = "\u{e015}";
    pub(crate) const UP: &str = "\u{e013}";
    pub(crate) const HOME: &str = "\u{e011}";
    pub(crate) const SPACE: &str = " ";
}

/// One window of one browser.
#[derive(Debug)]
pub(crate) struct Browser {
    http: Http,
    session: String,
    _driver: Driver,
}

impl Browser {
    pub(crate) async fn open() -> Self {
        let driver = Driver::start();
        let http = Http::new(&driver.addr);
        // The sandbox is disabled, because it does not work for root, and tests in containers often run as root. The
        // browser opens only our own page. Motion is reduced, because animated charts would use a whole CPU core.
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--window-size=1280,900",
            "--force-prefers-reduced-motion",
        ];
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome",
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let (status, answer) = http.json("POST", "/session", &wanted).await;
        assert!(status.is_success(), "no session: {answer}");
        let session = answer["value"]["sessionId"].as_str().unwrap().to_owned();
        Self { http, session, _driver: driver }
    }

    async fn ask(&self, method: &str, path: &str, body: Value) -> Value {
        let path = format!("/session/{}{path}", self.session);
        let (status, mut answer) = self.http.json(method, &path, &body).await;
        assert!(status.is_success(), "{method} {path} {body}: {answer}");
        answer["value"].take()
    }

    pub(crate) async fn go(&self, url: &str) {
        self.ask("POST", "/url", json!({ "url": url })).await;
    }

    /// Runs `script` as the body of a JavaScript function in the page. Returns the result of the function.
    pub(crate) async fn run(&self, script: &str, args: Value) -> Value {
        self.ask("POST", "/execute/sync", json!({ "script": script, "args": args })).await
    }

    async fn find(&self, selector: &str) -> String {
        let found = self.ask("POST", "/element", json!({ "using": "css selector", "value": selector })).await;
        found[ELEMENT].as_str().unwrap().to_owned()
    }

    /// Clicks an element. This fails if another element covers it.
    pub(crate) async fn click(&self, selector: &str) {
        let element = self.find(selector).await;
        self.ask("POST", &format!("/element/{element}/click"), json!({})).await;
    }

    /// Presses keys one after the other. The element with the focus receives them.
    pub(crate) async fn press(&self, keys: &[&str]) {
        let strokes = keys.iter().flat_map(|key| [("keyDown", key), ("keyUp", key)]);
        self.key_actions(strokes.map(|(kind, key)| json!({ "type": kind, "value": key })).collect()).await;
    }

    /// Presses a key together with a modifier, such as Shift+Tab.
    pub(crate) async fn press_with(&self, held: &str, key: &str) {
        let strokes = [("keyDown", held), ("keyDown", key), ("keyUp", key), ("keyUp", held)];
        self.key_actions(strokes.map(|(kind, key)| json!({ "type": kind, "value": key })).into()).await;
    }

    async fn key_actions(&self, actions: Vec<Value>) {
        let source = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.ask("POST", "/actions", json!({ "actions": [source] })).await;
    }

    /// Sends a command of the Chrome `DevTools` protocol.
    pub(crate) async fn devtools(&self, command: &str, params: Value) -> Value {
        self.ask("POST", "/goog/cdp/execute", json!({ "cmd": command, "params": params })).await
    }

    /// Returns the warnings and errors in the browser's console since the last call.
    pub(crate) async fn warnings(&self) -> Vec<String> {
        let log = self.ask("POST", "/se/log", json!({ "type": "browser" })).await;
        let lines = log.as_array().unwrap().iter();
        let bad = lines.filter(|line| matches!(line["level"].as_str(), Some("WARNING" | "SEVERE")));
        bad.map(|line| line["message"].to_string()).collect()
    }
}

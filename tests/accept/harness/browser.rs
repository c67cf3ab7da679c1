//! Drives a headless Chromium over a pipe, with its DevTools protocol.

use std::env::var_os;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Debian's package and the names on other systems.
const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];
const SCREENSHOTS: &str = "SCREENSHOTS";

pub(crate) fn wants_pictures() -> bool {
    var_os(SCREENSHOTS).is_some()
}

/// A browser with one page, ended on drop.
pub(crate) struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    n_sent: u64,
    session: Option<String>,
    /// Errors on the console, among them violations of the content security policy.
    pub(crate) errors: Vec<String>,
    /// The addresses that the page has requested.
    pub(crate) requests: Vec<String>,
    _profile: tempfile::TempDir,
}

/// Size and theme of the page.
#[derive(Clone, Copy)]
pub(crate) struct Look {
    pub(crate) width: u32,
    pub(crate) height: u32,
    pub(crate) is_dark: bool,
}

impl Browser {
    pub(crate) fn start() -> Self {
        let has = |program: &&str| {
            let version = Command::new(program).arg("--version").stderr(Stdio::null()).output();
            version.is_ok_and(|output| output.status.success())
        };
        let program = PROGRAMS.into_iter().find(has);
        let program = program.expect("this test needs a browser; run `apt-get install chromium`");
        let profile = tempfile::tempdir().expect("the system has capacity for temporary files");
        // The protocol uses the file descriptors 3 and 4.
        let script = format!(
            "exec {program} --headless --no-sandbox --disable-gpu --no-first-run --disable-sync \
             --disable-background-networking --disable-component-update --hide-scrollbars \
             --user-data-dir='{}' --remote-debugging-pipe about:blank \
             3<&0 4>&1 0</dev/null 1>/dev/null 2>/dev/null",
            profile.path().display()
        );
        let mut process = Command::new("sh")
            .args(["-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("there is a shell");
        let commands = process.stdin.take().expect("it is piped");
        let replies = BufReader::new(process.stdout.take().expect("it is piped"));
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            for message in replies.split(0).map_while(Result::ok) {
                let message = serde_json::from_slice(&message).expect("the browser sends JSON");
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let errors = Vec::new();
        let requests = Vec::new();
        let mut browser = Self {
            process,
            commands,
            messages,
            n_sent: 0,
            session: None,
            errors,
            requests,
            _profile: profile,
        };
        browser.attach();
        browser
    }

    fn attach(&mut self) {
        let targets = self.call("Target.getTargets", &json!({}));
        let pages = targets["targetInfos"].as_array().expect("it lists its pages");
        let page = pages.iter().find(|target| target["type"] == "page").expect("it opened one");
        let attach = json!({ "targetId": page["targetId"], "flatten": true });
        let session = self.call("Target.attachToTarget", &attach);
        self.session = session["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log", "Network", "Performance"] {
            self.call(&format!("{domain}.enable"), &json!({}));
        }
    }

    /// Sends a command and returns its result.
    pub(crate) fn call(&mut self, method: &str, params: &Value) -> Value {
        self.n_sent += 1;
        let mut message = json!({ "id": self.n_sent, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.commands.write_all(format!("{message}\0").as_bytes()).expect("the browser runs");
        loop {
            let reply = self.messages.recv_timeout(REPLY_TIMEOUT);
            let mut reply = reply.unwrap_or_else(|error| panic!("{method}: {error}"));
            if reply["id"] == self.n_sent {
                assert_eq!(reply["error"], Value::Null, "{method}");
                return reply["result"].take();
            }
            self.note(&reply);
        }
    }

    fn note(&mut self, event: &Value) {
        let params = &event["params"];
        match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => {
                self.errors.push(params["exceptionDetails"].to_string());
            }
            Some("Log.entryAdded") if params["entry"]["level"] == "error" => {
                self.errors.push(params["entry"].to_string());
            }
            Some("Network.requestWillBeSent") => {
                self.requests.extend(params["request"]["url"].as_str().map(str::to_owned));
            }
            _ => {}
        }
    }

    pub(crate) fn open(&mut self, url: &str, Look { width, height, is_dark }: Look) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
        let theme = if is_dark { "dark" } else { "light" };
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] });
        self.call("Emulation.setEmulatedMedia", &features);
        // A new document, also if only the part after # differs.
        self.call("Page.navigate", &json!({ "url": "about:blank" }));
        self.call("Page.navigate", &json!({ "url": url }));
    }

    /// The value of a JavaScript expression, or of its promise.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Value {
        let params =
            json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let mut result = self.call("Runtime.evaluate", &params);
        assert_eq!(result["exceptionDetails"], Value::Null, "{expression}");
        result["result"]["value"].take()
    }

    /// Waits until an expression is true, and returns the milliseconds since the page was requested.
    pub(crate) fn wait_for(&mut self, condition: &str) -> f64 {
        const CHECK: &str = "new Promise((resolve) => {
            const end = Date.now() + 50000;
            const check = () => {
                let isTrue = false;
                try { isTrue = Boolean(CONDITION); } catch { /* It may be true later. */ }
                if (isTrue || Date.now() > end) resolve(isTrue ? performance.now() : null);
                else setTimeout(check, 20);
            };
            check();
        })";
        let since_start = self.evaluate(&CHECK.replace("CONDITION", condition));
        let shown = || "document.body.innerText.slice(0, 2000)";
        match since_start.as_f64() {
            Some(ms) => ms,
            None => panic!("never true: {condition}\n{}", self.evaluate(shown())),
        }
    }

    /// Waits until the page shows this text.
    pub(crate) fn wait_for_text(&mut self, text: &str) -> f64 {
        self.wait_for(&format!("document.body.innerText.includes({})", json!(text)))
    }

    /// Clicks the first element that matches the selector and contains the text, once it is enabled.
    pub(crate) fn click(&mut self, selector: &str, text: &str) {
        let find = format!(
            "[...document.querySelectorAll({})].find((it) => !it.disabled && it.textContent.includes({}))",
            json!(selector),
            json!(text)
        );
        // In one step, because the page can change at any time.
        self.wait_for(&format!("((it) => it && (it.click(), true))({find})"));
    }

    /// Replaces the text of a field, as typing would.
    pub(crate) fn fill(&mut self, selector: &str, text: &str) {
        let selector = json!(selector);
        self.wait_for(&format!("document.querySelector({selector})"));
        self.evaluate(&format!("document.querySelector({selector}).select()"));
        self.call("Input.insertText", &json!({ "text": text }));
    }

    pub(crate) fn press(&mut self, keys: &[&str]) {
        for key in keys {
            let text = match *key {
                "Enter" => "\r",
                key if key.len() == 1 => key,
                _ => "",
            };
            let down = json!({ "type": "keyDown", "key": key, "text": text });
            self.call("Input.dispatchKeyEvent", &down);
            self.call("Input.dispatchKeyEvent", &json!({ "type": "keyUp", "key": key }));
        }
    }

    /// Saves a picture of the page, if `SCREENSHOTS` names a folder.
    pub(crate) fn picture(&mut self, name: &str) {
        let Some(folder) = var_os(SCREENSHOTS) else { return };
        let file = Path::new(&folder).join(format!("{name}.png"));
        let image = self.call("Page.captureScreenshot", &json!({ "format": "png" }));
        let image = STANDARD.decode(image["data"].as_str().expect("it is base64"));
        std::fs::write(file, image.expect("it is base64")).expect("the file can be written");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The kill fails if the browser has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

//! Chromium, driven by the HTTP protocol of chromedriver.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, Response, Scratch, request, until};
use serde_json::{Value, json};

/// Longest time for a program's start or a change of the page, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(25);

/// The name of an element's id in the protocol.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one window. It ends with this, whatever state it is in: its processes have a namespace of their own.
pub(crate) struct Browser {
    _driver: Process,
    address: SocketAddr,
    session: String,
}

impl Browser {
    pub(crate) fn start(scratch: &Scratch) -> Browser {
        let mut command = Command::new("unshare");
        command
            .args([
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "chromedriver",
                "--port=0",
            ])
            .env("HOME", scratch.path());
        let mut driver = Process::start(&mut command, &scratch.join("chromedriver.log"));
        let port: u16 = until("chromedriver's port", TIMEOUT, || {
            assert!(driver.exit_status().is_none(), "{}", driver.output());
            let output = driver.output();
            let port = output.split("started successfully on port ").nth(1)?;
            port.split('.').next()?.parse().ok()
        });
        let profile = format!("--user-data-dir={}", scratch.join("profile").display());
        let arguments = [
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            // The browser's own pages would cost more than ours.
            "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,WebUIReloadButton,PreloadTopChromeWebUI",
            "--disable-component-extensions-with-background-pages",
            "--disable-software-rasterizer",
            // The tests are root, for whom Chromium has no other way.
            "--no-sandbox",
            &profile,
        ];
        let options = json!({"args": arguments, "binary": "/usr/bin/chromium"});
        let mut browser = Browser {
            _driver: driver,
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            session: String::new(),
        };
        // The wait for a condition ends before the wait for its script.
        let timeouts = json!({"script": 2 * TIMEOUT.as_millis()});
        let capabilities =
            json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": options, "timeouts": timeouts}}});
        let response = browser.execute("", &capabilities);
        browser.session = format!("/{}", response["sessionId"].as_str().unwrap());
        browser
    }

    /// One request to chromedriver, which answers only who calls it by the host that it is on.
    fn send(&self, method: &str, path: &str, body: &str) -> Response {
        let host = self.address.to_string();
        let headers = [("Host", host.as_str()), ("Content-Type", "application/json")];
        request(self.address, method, path, &headers, body.as_bytes()).unwrap()
    }

    /// One command of the protocol.
    fn execute(&self, command: &str, body: &Value) -> Value {
        let path = format!("/session{}{command}", self.session);
        let response = self.send("POST", &path, &body.to_string());
        assert_eq!(response.status, 200, "{command} {body}: {}", response.text());
        response.json()["value"].clone()
    }

    pub(crate) fn open(&self, url: &str) {
        self.execute("/url", &json!({ "url": url }));
    }

    /// What a script returns.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.execute("/execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until an expression is true. The page itself looks, since each question from here takes it longer.
    pub(crate) fn wait(&self, expression: &str) {
        let limit = TIMEOUT.as_millis();
        let page_text = self.run(&format!(
            "const end = performance.now() + {limit};
             return new Promise((done) => {{
               const look = () => {{
                 if ({expression}) done('');
                 else if (performance.now() > end) done(document.body.innerText.slice(0, 3000));
                 else setTimeout(look, 20);
               }};
               look();
             }});"
        ));
        assert_eq!(page_text, "", "{expression} does not come true");
    }

    /// Waits until an element that fits the selector has a text.
    pub(crate) fn wait_text(&self, css: &str, text: &str) {
        let (css, text) = (json!(css), json!(text));
        self.wait(&format!(
            "[...document.querySelectorAll({css})].some((one) => one.textContent.includes({text}))"
        ));
    }

    fn find(&self, css: &str) -> String {
        self.wait(&format!("document.querySelector({})", json!(css)));
        let element = self.execute("/element", &json!({"using": "css selector", "value": css}));
        element[ELEMENT_KEY].as_str().unwrap().to_owned()
    }

    /// Clicks as with a mouse: the element has to be seen, and nothing may be in front of it.
    pub(crate) fn click(&self, css: &str) {
        let element = self.find(css);
        self.execute(&format!("/element/{element}/click"), &json!({}));
    }

    /// Types into a field in place of what stands there.
    pub(crate) fn fill(&self, css: &str, text: &str) {
        let element = self.find(css);
        self.execute(&format!("/element/{element}/clear"), &json!({}));
        self.execute(&format!("/element/{element}/value"), &json!({ "text": text }));
    }

    /// Gives a file to a field for files, which nobody sees.
    pub(crate) fn select_file(&self, css: &str, file: &Path) {
        let element = self.find(css);
        self.execute(&format!("/element/{element}/value"), &json!({ "text": file }));
    }

    /// Presses keys where the focus is.
    pub(crate) fn press(&self, text: &str) {
        let keys: Vec<Value> = text
            .chars()
            .flat_map(|key| {
                [
                    json!({"type": "keyDown", "value": key}),
                    json!({"type": "keyUp", "value": key}),
                ]
            })
            .collect();
        self.execute(
            "/actions",
            &json!({"actions": [{"type": "key", "id": "keyboard", "actions": keys}]}),
        );
    }

    /// Makes the page as large as a screen of this width, dark or light.
    pub(crate) fn emulate_screen(&self, width: u32, height: u32, theme: &str) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        let theme = json!({"features": [
            {"name": "prefers-color-scheme", "value": theme},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]});
        for (command, parameters) in [
            ("Emulation.setDeviceMetricsOverride", size),
            ("Emulation.setEmulatedMedia", theme),
        ] {
            self.execute(
                "/goog/cdp/execute",
                &json!({"cmd": command, "params": parameters}),
            );
        }
    }

    /// A picture of what is seen: PNG in base64.
    pub(crate) fn screenshot(&self) -> String {
        let path = format!("/session{}/screenshot", self.session);
        self.send("GET", &path, "").json()["value"]
            .as_str()
            .unwrap()
            .to_owned()
    }
}

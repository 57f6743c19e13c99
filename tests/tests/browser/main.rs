//! The `browser` test tier: loads the status page in Chromium on the client machine of a lab LAN.
//! Screenshots are written to `target/tmp`.
#![allow(clippy::unwrap_used)]

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use naru_lab::{Cluster, ClusterOptions, Endpoint, NetNs, ServiceSpec, Topology, retry_until_ok};
use naru_tests::naru_binary;
use serde_json::{Value, json};
use tempfile::TempDir;

const WEBDRIVER_URL: &str = "http://127.0.0.1:9515/session";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// WebDriver's key codes for Tab and Enter.
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";

/// A headless Chromium window, controlled through the WebDriver protocol.
struct Browser<'a> {
    namespace: &'a NetNs,
    chromedriver: Child,
    session_id: String,
    _profile: TempDir,
}

impl<'a> Browser<'a> {
    fn open(namespace: &'a NetNs, width: u32, extra_args: &[&str]) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut driver = namespace.command("chromedriver");
        let driver = driver.arg("--port=9515").stdout(Stdio::null()).spawn();
        let mut browser = Self {
            namespace,
            chromedriver: driver.unwrap(),
            session_id: String::new(),
            _profile: profile,
        };
        let mut args = vec![
            "--headless".to_owned(),
            "--hide-scrollbars".to_owned(),
            // This tier runs as root, and Chromium's sandbox does not support root.
            "--no-sandbox".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            format!("--user-data-dir={}", browser._profile.path().display()),
        ];
        args.extend(extra_args.iter().map(ToString::to_string));
        // Device emulation allows a narrower viewport than a normal window does.
        let device = json!({"width": width, "height": 740, "pixelRatio": 1, "mobile": false, "touch": false});
        let options = json!({"args": args, "mobileEmulation": {"deviceMetrics": device}});
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let session = retry_until_ok(WAIT_TIMEOUT, || {
            let response = browser.send_webdriver_request("", &capabilities);
            response["sessionId"]
                .as_str()
                .map(str::to_owned)
                .ok_or(response)
        });
        browser.session_id = session.unwrap();
        browser
    }

    /// Sends a WebDriver request and returns the `value` field of the response, or null if the
    /// request fails.
    fn send_webdriver_request(&self, path: &str, body: &Value) -> Value {
        let url = format!("{WEBDRIVER_URL}{path}");
        let json = "Content-Type: application/json";
        let args = ["-s", "-H", json, "--data-binary", "@-", &url];
        let response = self
            .namespace
            .run_with_stdin("curl", &args, &body.to_string());
        let response = response.unwrap_or_default();
        serde_json::from_str::<Value>(&response)
            .map_or(Value::Null, |mut parsed| parsed["value"].take())
    }

    fn navigate_to(&self, url: &str) {
        self.send_webdriver_request(&format!("/{}/url", self.session_id), &json!({"url": url}));
    }

    /// Evaluates a JavaScript expression on the page and returns its value.
    fn evaluate_script(&self, expression: &str) -> Value {
        let script = json!({"script": format!("return {expression}"), "args": []});
        self.send_webdriver_request(&format!("/{}/execute/sync", self.session_id), &script)
    }

    #[track_caller]
    fn wait_until_true(&self, expression: &str) {
        let is_true = || match self.evaluate_script(expression) {
            Value::Bool(true) => Ok(()),
            value => Err(format!("{expression}: {value}")),
        };
        retry_until_ok(WAIT_TIMEOUT, is_true).unwrap();
    }

    fn press_keys(&self, keys: &str) {
        let events = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|event| json!({"type": event, "value": key})));
        let keyboard = json!({"type": "key", "id": "keys", "actions": Vec::from_iter(events)});
        let path = format!("/{}/actions", self.session_id);
        self.send_webdriver_request(&path, &json!({"actions": [keyboard]}));
    }

    /// Presses Tab until an element that matches `selector` has visible keyboard focus.
    #[track_caller]
    fn press_tab_until_focused(&self, selector: &str) {
        let focused = format!("document.activeElement.matches('{selector}:focus-visible')");
        let reached = (0..30).any(|_| {
            self.press_keys(TAB);
            self.evaluate_script(&focused) == true
        });
        assert!(reached, "pressing Tab never focuses {selector}");
    }

    fn save_screenshot(&self, name: &str) {
        let params = json!({"captureBeyondViewport": true});
        let command = json!({"cmd": "Page.captureScreenshot", "params": params});
        let response = self
            .send_webdriver_request(&format!("/{}/goog/cdp/execute", self.session_id), &command);
        let file = format!("{}/{name}.png", env!("CARGO_TARGET_TMPDIR"));
        let decode = ["-c", "base64 -d >\"$0\"", &file];
        let png = response["data"].as_str().unwrap();
        self.namespace.run_with_stdin("sh", &decode, png).unwrap();
    }

    /// Returns the browser's console log, which includes errors about blocked scripts and styles.
    fn console_log(&self) -> Value {
        self.send_webdriver_request(
            &format!("/{}/se/log", self.session_id),
            &json!({"type": "browser"}),
        )
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        let url = format!("{WEBDRIVER_URL}/{}", self.session_id);
        // Deleting the driver's only session makes Chromium exit.
        let _ = self.namespace.run("curl", &["-s", "-X", "DELETE", &url]);
        let _ = self.chromedriver.kill();
        let _ = self.chromedriver.wait();
    }
}

const STATUS_PAGE_URL: &str = "http://192.168.56.101:7948/";

/// Runs all browser checks in a single test, because Chromium and three agents already use every
/// CPU core.
#[test]
fn the_status_page_renders_refreshes_and_accepts_keyboard_input_in_chromium() {
    let options = ClusterOptions::new(naru_binary()).with_agent_args(["--metrics", "0.0.0.0:7948"]);
    let cluster = Cluster::start(Topology::three_nodes_five_pods(), &options).unwrap();
    let client = cluster.lab().client();
    assert_page_fits_light_desktop_and_dark_phone(client.namespace());

    let browser = Browser::open(client.namespace(), 360, &[]);
    browser.navigate_to(STATUS_PAGE_URL);
    browser.press_tab_until_focused("tbody summary");
    browser.press_keys(ENTER);
    assert_page_refreshes_and_escapes_pod_names(&browser, &cluster);
    browser.wait_until_true("document.querySelectorAll('tbody details[open]').length === 1");
    browser.wait_until_true("document.activeElement.matches('details[open] summary')");

    browser.press_tab_until_focused("#q");
    browser.press_keys("late");
    browser.wait_until_true("document.querySelectorAll('tbody tr').length === 1");

    browser.wait_until_true("document.querySelector('#silence').hidden");
    cluster.agent("nuc01").unwrap().kill().unwrap();
    browser
        .wait_until_true("document.querySelector('#silence').textContent.startsWith('No answer')");
}

fn assert_page_fits_light_desktop_and_dark_phone(namespace: &NetNs) {
    let dark = ["--force-dark-mode"];
    for (name, width, flags) in [("desktop", 1280, &[][..]), ("phone", 360, &dark)] {
        let browser = Browser::open(namespace, width, flags);
        browser.navigate_to(STATUS_PAGE_URL);
        browser.wait_until_true("document.querySelectorAll('.nodes li').length === 3");
        browser.wait_until_true(&format!("innerWidth === {width}"));
        browser.wait_until_true("document.documentElement.scrollWidth <= innerWidth");
        let red = "getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]";
        assert_eq!(
            browser.evaluate_script(&format!("{red} < 128")),
            flags == dark
        );
        assert_eq!(browser.console_log(), json!([]));
        browser.save_screenshot(name);
    }
}

fn assert_page_refreshes_and_escapes_pod_names(browser: &Browser<'_>, cluster: &Cluster) {
    let late_service = ServiceSpec::new("a-late-one", [192, 168, 56, 14].into(), 80, 3000);
    let pods = cluster.lab().topology().pods.iter();
    let mut pods: Vec<_> = pods.map(Endpoint::from).collect();
    pods[0].pod = "x<img>".to_owned();
    cluster
        .manifests()
        .write_endpoints(&late_service, pods)
        .unwrap();
    cluster.manifests().write_service(&late_service).unwrap();
    browser.wait_until_true("document.querySelector('tbody').textContent.includes('x<img>')");
    assert_eq!(browser.evaluate_script("document.images.length"), 0);
}

//! The tier `browser`: the status page in Chromium, on a client's machine of a LAN. Screenshots go
//! to `target/tmp`.
#![allow(clippy::unwrap_used)]

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use naru_lab::{Cluster, ClusterOptions, Endpoint, NetNs, ServiceSpec, Topology, until};
use naru_tests::naru;
use serde_json::{Value, json};
use tempfile::TempDir;

const DRIVER: &str = "http://127.0.0.1:9515/session";
const PATIENCE: Duration = Duration::from_secs(30);
/// Keys, as WebDriver names them.
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";

/// A window of Chromium, by the WebDriver protocol.
struct Browser<'a> {
    machine: &'a NetNs,
    driver: Child,
    session: String,
    _profile: TempDir,
}

impl<'a> Browser<'a> {
    fn open(machine: &'a NetNs, width: u32, more: &[&str]) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut driver = machine.command("chromedriver");
        let driver = driver.arg("--port=9515").stdout(Stdio::null()).spawn();
        let mut browser = Self {
            machine,
            driver: driver.unwrap(),
            session: String::new(),
            _profile: profile,
        };
        let mut args = vec![
            "--headless".to_owned(),
            "--hide-scrollbars".to_owned(),
            // This tier runs as root, for whom Chromium has no sandbox.
            "--no-sandbox".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            format!("--user-data-dir={}", browser._profile.path().display()),
        ];
        args.extend(more.iter().map(ToString::to_string));
        // A headless window may be narrower than others.
        let device = json!({"width": width, "height": 740, "pixelRatio": 1, "mobile": false, "touch": false});
        let options = json!({"args": args, "mobileEmulation": {"deviceMetrics": device}});
        let wanted = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let session = until(PATIENCE, || {
            let answer = browser.ask("", &wanted);
            answer["sessionId"]
                .as_str()
                .map(str::to_owned)
                .ok_or(answer)
        });
        browser.session = session.unwrap();
        browser
    }

    /// The value of what the driver answers.
    fn ask(&self, path: &str, body: &Value) -> Value {
        let url = format!("{DRIVER}{path}");
        let json = "Content-Type: application/json";
        let args = ["-s", "-H", json, "--data-binary", "@-", &url];
        let answer = self.machine.feed("curl", &args, &body.to_string());
        let answer = answer.unwrap_or_default();
        serde_json::from_str::<Value>(&answer).map_or(Value::Null, |mut it| it["value"].take())
    }

    fn go(&self, url: &str) {
        self.ask(&format!("/{}/url", self.session), &json!({"url": url}));
    }

    /// What a line of JavaScript gives on the page.
    fn run(&self, line: &str) -> Value {
        let script = json!({"script": format!("return {line}"), "args": []});
        self.ask(&format!("/{}/execute/sync", self.session), &script)
    }

    #[track_caller]
    fn wait(&self, line: &str) {
        let there = || match self.run(line) {
            Value::Bool(true) => Ok(()),
            other => Err(format!("{line}: {other}")),
        };
        until(PATIENCE, there).unwrap();
    }

    fn press(&self, keys: &str) {
        let events = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|event| json!({"type": event, "value": key})));
        let keyboard = json!({"type": "key", "id": "keys", "actions": Vec::from_iter(events)});
        let path = format!("/{}/actions", self.session);
        self.ask(&path, &json!({"actions": [keyboard]}));
    }

    /// Presses Tab until such an element has the focus, and shows it.
    #[track_caller]
    fn tab_to(&self, selector: &str) {
        let focused = format!("document.activeElement.matches('{selector}:focus-visible')");
        let reached = (0..30).any(|_| {
            self.press(TAB);
            self.run(&focused) == true
        });
        assert!(reached, "Tab does not lead to {selector}");
    }

    fn screenshot(&self, name: &str) {
        let params = json!({"captureBeyondViewport": true});
        let command = json!({"cmd": "Page.captureScreenshot", "params": params});
        let taken = self.ask(&format!("/{}/goog/cdp/execute", self.session), &command);
        let file = format!("{}/{name}.png", env!("CARGO_TARGET_TMPDIR"));
        let decode = ["-c", "base64 -d >\"$0\"", &file];
        let png = taken["data"].as_str().unwrap();
        self.machine.feed("sh", &decode, png).unwrap();
    }

    /// What the browser complains of, blocked scripts and styles among it.
    fn complaints(&self) -> Value {
        self.ask(
            &format!("/{}/se/log", self.session),
            &json!({"type": "browser"}),
        )
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        let url = format!("{DRIVER}/{}", self.session);
        // Chromium ends with its session, and the driver has no other one.
        let _ = self.machine.run("curl", &["-s", "-X", "DELETE", &url]);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

const PAGE: &str = "http://192.168.56.101:7948/";

/// One test, because Chromium and three agents take all cores.
#[test]
fn the_status_page_works_in_a_browser() {
    let options = ClusterOptions::new(naru()).args(["--metrics", "0.0.0.0:7948"]);
    let cluster = Cluster::start(Topology::nuc(), &options).unwrap();
    let client = cluster.lab().client();
    fits_light_and_dark_screens(client.namespace());

    let browser = Browser::open(client.namespace(), 360, &[]);
    browser.go(PAGE);
    browser.tab_to("tbody summary");
    browser.press(ENTER);
    renews_itself_with_names_as_text(&browser, &cluster);
    browser.wait("document.querySelectorAll('tbody details[open]').length === 1");
    browser.wait("document.activeElement.matches('details[open] summary')");

    browser.tab_to("#q");
    browser.press("late");
    browser.wait("document.querySelectorAll('tbody tr').length === 1");

    browser.wait("document.querySelector('#silence').hidden");
    cluster.agent("nuc01").unwrap().kill().unwrap();
    browser.wait("document.querySelector('#silence').textContent.startsWith('No answer')");
}

fn fits_light_and_dark_screens(machine: &NetNs) {
    let dark = ["--force-dark-mode"];
    for (name, width, flags) in [("desktop", 1280, &[][..]), ("phone", 360, &dark)] {
        let browser = Browser::open(machine, width, flags);
        browser.go(PAGE);
        browser.wait("document.querySelectorAll('.nodes li').length === 3");
        browser.wait(&format!("innerWidth === {width}"));
        browser.wait("document.documentElement.scrollWidth <= innerWidth");
        let red = "getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]";
        assert_eq!(browser.run(&format!("{red} < 128")), flags == dark);
        assert_eq!(browser.complaints(), json!([]));
        browser.screenshot(name);
    }
}

fn renews_itself_with_names_as_text(browser: &Browser<'_>, cluster: &Cluster) {
    let late = ServiceSpec::new("a-late-one", [192, 168, 56, 14].into(), 80, 3000);
    let pods = cluster.lab().topology().pods.iter();
    let mut pods: Vec<_> = pods.map(Endpoint::from).collect();
    pods[0].pod = "x<img>".to_owned();
    cluster.manifests().endpoints(&late, pods).unwrap();
    cluster.manifests().service(&late).unwrap();
    browser.wait("document.querySelector('tbody').textContent.includes('x<img>')");
    assert_eq!(browser.run("document.images.length"), 0);
}

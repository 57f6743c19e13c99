//! The HTML status page that the agent serves on its metrics port.

use naru_lab::Endpoint;

use crate::support::scene::{self, NODE_ADDRESS, Scene, services, wait_until};

#[test]
fn the_status_page_escapes_html_in_names_and_loads_no_external_resources() {
    let address = format!("{NODE_ADDRESS}:7948");
    let scene = Scene::with_topology(scene::topology_with_pods(2), &["--metrics", &address]);
    let client = scene.client();
    let curl = |args: &str| {
        let args = format!("curl -sS {args}");
        client.namespace().run_shell(&args).unwrap()
    };
    let mut pods: Vec<_> = scene.pods().iter().map(Endpoint::from).collect();
    // The second pod is remote. A local pod with another node's name would be unreachable.
    pods[1].node = "<img src=x onerror=alert(1)>".to_owned();
    pods[0].pod = "x'><script>alert(2)</script>".to_owned();
    scene.set_endpoints(pods);
    let page = || curl(&format!("http://{address}/"));
    let escaped = ["&lt;img src=x onerror=alert(1)&gt;", "x'&gt;&lt;script&gt;"];
    wait_until("the escaped names appear on the page", || {
        let page = page();
        escaped.iter().all(|name| page.contains(name))
    });

    let page = page();
    for service in services() {
        assert!(page.contains(&service.name), "{}: {page}", service.name);
    }
    let forbidden = ["<img", "<script>alert", "src=\"", "@import", "url("];
    let found: Vec<_> = forbidden
        .iter()
        .filter(|fragment| page.contains(**fragment))
        .collect();
    assert!(found.is_empty(), "{found:?}: {page}");
    let mut links = page.split("href=\"").skip(1);
    let local_prefixes = ["#", "/?", "data:"];
    assert!(
        links.all(|link| local_prefixes.iter().any(|prefix| link.starts_with(prefix))),
        "{page}"
    );

    let head = curl(&format!("--head http://{address}/"));
    let policy = "content-security-policy: default-src 'none'; script-src 'sha256-";
    for header in ["HTTP/1.1 200", policy, "x-content-type-options: nosniff"] {
        assert!(head.contains(header), "{header}: {head}");
    }
    // `/metrics` still works, and other methods and paths are rejected.
    for (method, path, code) in [
        ("POST", "", "405"),
        ("DELETE", "", "405"),
        ("GET", "metrics", "200"),
        ("POST", "metrics", "405"),
        ("GET", "other", "404"),
    ] {
        let request =
            format!("-X {method} -m 2 -o /dev/null -w '%{{http_code}}' http://{address}/{path}");
        assert_eq!(curl(&request), code, "{method} /{path}");
    }
}

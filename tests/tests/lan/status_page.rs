//! The page for browsers that an agent serves beside its metrics.

use naru_lab::Endpoint;

use crate::scene::{self, NODE_ADDRESS, Scene, services, wait};

#[test]
fn the_status_page_shows_names_as_text_and_needs_nothing_from_elsewhere() {
    let at = format!("{NODE_ADDRESS}:7948");
    let scene = Scene::with(scene::class_room(2), &["--metrics", &at]);
    let client = scene.client();
    let curl = |words: &str| {
        let words = format!("curl -sS {words}");
        client.namespace().sh(&words).unwrap()
    };
    let mut pods: Vec<_> = scene.pods().iter().map(Endpoint::from).collect();
    // The second pod is remote. A local pod with another node's name would be unreachable.
    pods[1].node = "<img src=x onerror=alert(1)>".to_owned();
    pods[0].pod = "x'><script>alert(2)</script>".to_owned();
    scene.set_endpoints(pods);
    let page = || curl(&format!("http://{at}/"));
    let text = ["&lt;img src=x onerror=alert(1)&gt;", "x'&gt;&lt;script&gt;"];
    wait("the names are there", || {
        let page = page();
        text.iter().all(|it| page.contains(it))
    });

    let page = page();
    for service in services() {
        assert!(page.contains(&service.name), "{}: {page}", service.name);
    }
    let foreign = ["<img", "<script>alert", "src=\"", "@import", "url("];
    let found: Vec<_> = foreign.iter().filter(|it| page.contains(**it)).collect();
    assert!(found.is_empty(), "{found:?}: {page}");
    let mut links = page.split("href=\"").skip(1);
    let own = ["#", "/?", "data:"];
    assert!(
        links.all(|link| own.iter().any(|it| link.starts_with(it))),
        "{page}"
    );

    let head = curl(&format!("--head http://{at}/"));
    let policy = "content-security-policy: default-src 'none'; script-src 'sha256-";
    for header in ["HTTP/1.1 200", policy, "x-content-type-options: nosniff"] {
        assert!(head.contains(header), "{header}: {head}");
    }
    // What was there before is as it was.
    for (method, path, code) in [
        ("POST", "", "405"),
        ("DELETE", "", "405"),
        ("GET", "metrics", "200"),
        ("POST", "metrics", "405"),
        ("GET", "other", "404"),
    ] {
        let asked = format!("-X {method} -m 2 -o /dev/null -w '%{{http_code}}' http://{at}/{path}");
        assert_eq!(curl(&asked), code, "{method} /{path}");
    }
}

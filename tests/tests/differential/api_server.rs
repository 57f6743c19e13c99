//! A stand-in for the Kubernetes API server, with the lists and watches that kube-proxy and Naru need.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use naru_lab::NetNs;
use serde_json::{Value, json};

/// The served resources: name in the URL, API version and kind.
const RESOURCES: [(&str, &str, &str); 8] = [
    ("configmaps", "v1", "ConfigMap"),
    ("secrets", "v1", "Secret"),
    ("ipaddresspools", "metallb.io/v1beta1", "IPAddressPool"),
    ("namespaces", "v1", "Namespace"),
    ("nodes", "v1", "Node"),
    ("services", "v1", "Service"),
    ("endpointslices", "discovery.k8s.io/v1", "EndpointSlice"),
    ("servicecidrs", "networking.k8s.io/v1", "ServiceCIDR"),
];
const RESPONSE_HEAD: &str =
    "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n";

/// The API server of one node's proxy, on that node's loopback address.
pub(crate) struct ApiServer {
    pub(crate) address: SocketAddr,
    store: Arc<Mutex<Store>>,
}

#[derive(Default)]
struct Store {
    resource_version: u64,
    /// The objects without their resource versions, by kind and name.
    objects: BTreeMap<(String, String), Value>,
    watches: Vec<(&'static str, TcpStream)>,
}

impl ApiServer {
    pub(crate) fn start_in(node: &NetNs) -> Self {
        let listener = node.run_inside(|| TcpListener::bind("127.0.0.1:0"));
        let listener = listener.unwrap().unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            store: Arc::default(),
        };
        let store = Arc::clone(&server.store);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let store = Arc::clone(&store);
                // A proxy repeats a request that fails.
                thread::spawn(move || answer_request(stream?, &store));
            }
        });
        server
    }

    pub(crate) fn format_kubeconfig(&self) -> String {
        let config = json!({
            "clusters": [{"name": "lab", "cluster": {"server": format!("http://{}", self.address)}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab"}}],
            "current-context": "lab",
        });
        config.to_string()
    }

    /// Replaces all objects. Watches get the new and changed objects in the given order, and then
    /// the deleted ones.
    pub(crate) fn replace_objects<'a>(&self, objects: impl Iterator<Item = &'a Value>) {
        let mut store = self.store.lock().unwrap();
        let mut previous = std::mem::take(&mut store.objects);
        for object in objects {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let key = (text(&object["kind"]), text(&object["metadata"]["name"]));
            match previous.remove(&key) {
                None => store.notify_watches("ADDED", object),
                Some(old) if old != *object => store.notify_watches("MODIFIED", object),
                Some(_) => {}
            }
            store.objects.insert(key, object.clone());
        }
        for object in previous.values() {
            store.notify_watches("DELETED", object);
        }
    }
}

impl Store {
    fn notify_watches(&mut self, event_type: &str, object: &Value) {
        self.resource_version += 1;
        let event = self.format_event(event_type, object);
        self.watches.retain_mut(|(kind, stream)| {
            object["kind"] != *kind || stream.write_all(event.as_bytes()).is_ok()
        });
    }

    fn format_event(&self, event_type: &str, object: &Value) -> String {
        let mut event = json!({"type": event_type, "object": object});
        event["object"]["metadata"]["resourceVersion"] = self.resource_version.to_string().into();
        format!("{event}\n")
    }
}

fn answer_request(mut stream: TcpStream, store: &Mutex<Store>) -> io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let url = head.first().and_then(|line| line.split(' ').nth(1));
    let url = url.unwrap_or_default();
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let mut resources = RESOURCES.into_iter();
    let resource = resources.find(|(name, ..)| path.rsplit('/').take(2).any(|part| part == *name));
    let Some((name, api_version, kind)) = resource else {
        return stream.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n");
    };
    let mut store = store.lock().unwrap();
    let objects = store.objects.values();
    let objects: Vec<&Value> = objects.filter(|object| object["kind"] == kind).collect();
    stream.write_all(RESPONSE_HEAD.as_bytes())?;
    if !query.contains("watch=true") {
        let list = json!({
            "apiVersion": api_version,
            "kind": format!("{kind}List"),
            "metadata": {"resourceVersion": store.resource_version.to_string()},
            "items": objects,
        });
        // kube-proxy asks for one object by name: its Node, which is the only one in the store.
        let body = if path.ends_with(name) {
            &list
        } else {
            objects[0]
        };
        return stream.write_all(body.to_string().as_bytes());
    }
    for object in objects {
        stream.write_all(store.format_event("ADDED", object).as_bytes())?;
    }
    let bookmark = json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"annotations": {"k8s.io/initial-events-end": "true"}},
    });
    stream.write_all(store.format_event("BOOKMARK", &bookmark).as_bytes())?;
    stream.set_nodelay(true)?;
    store.watches.push((kind, stream));
    Ok(())
}

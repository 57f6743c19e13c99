//! Walkthrough E: an ingress controller behind a VIP routes by host and path, terminates TLS, and
//! proxies database sessions over TCP.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Stdio},
};

use naru_lab::{KubeCluster, NetNs};

use crate::harness::{
    assert_no_request_failed, get_field, kubectl, list_pods, report_request_counts,
    start_default_cluster, start_load, wait_for_rollout, wait_until,
};

const INGRESS_VIP: &str = "192.168.56.12";

#[test]
fn tutorial_e_ingress_behind_a_vip_serves_http_tls_and_tcp_during_rolling_updates() {
    let kube = start_default_cluster();
    kube.install_coredns().unwrap();
    for (app, create) in [
        ("frontend", "--image=frontend --replicas=3 --port=80"),
        ("backend", "--image=backend --replicas=2 --port=8000"),
    ] {
        kubectl(&kube, &format!("create deployment {app} {create}"));
        kubectl(&kube, &format!("expose deployment {app}"));
    }
    kube.apply_yaml(DATABASE_MANIFEST).unwrap();
    wait_for_rollout(&kube, "postgres");
    create_tls_secret(&kube);
    kube.apply_yaml(INGRESS_CONTROLLER_MANIFEST).unwrap();
    kube.apply_yaml(INGRESS_MANIFEST).unwrap();
    let service = "service ingress-nginx-controller -n ingress-nginx";
    wait_until("the controller's Service has the address", || {
        get_field(&kube, service, ".status.loadBalancer.ingress[0].ip") == INGRESS_VIP
    });

    // Routing by host and path, over HTTP and HTTPS.
    let client = kube.lab().netns("client");
    let curl = |options: &str, url: &str| {
        let base_command = format!(
            "curl -sS --max-time 5 -k --resolve shop.example.com:443:{INGRESS_VIP} \
             --resolve shop.example.com:80:{INGRESS_VIP} --resolve plain.example.com:80:{INGRESS_VIP}"
        );
        client.run_shell(&format!("{base_command} {options} {url}"))
    };
    let wait_answered_by = |url: &str, app: &str| {
        wait_until(&format!("{url} is answered by {app}"), || {
            curl("", url).is_ok_and(|body| body.starts_with(&format!("{app}-")))
        });
    };
    wait_answered_by("http://plain.example.com/", "frontend");
    wait_answered_by("http://plain.example.com/api", "backend");
    wait_answered_by("https://shop.example.com/", "frontend");
    wait_answered_by("https://shop.example.com/api/items", "backend");
    // An Ingress path prefix matches only whole path segments.
    wait_answered_by("https://shop.example.com/apis", "frontend");
    let status_only = "-o /dev/null -w %{http_code}";
    assert_eq!(
        curl(status_only, "http://shop.example.com/").unwrap(),
        "308"
    );
    assert_eq!(
        curl(status_only, &format!("http://{INGRESS_VIP}/")).unwrap(),
        "404"
    );

    // The database's Service name resolves in a pod. A database session passes through Naru twice:
    // at the VIP and at the cluster IP.
    let (pod, _) = list_pods(&kube, "frontend").remove(0);
    let ip = get_field(&kube, "service db-service", ".spec.clusterIP");
    let resolve_command = "getent ahostsv4 db-service | head -1 | cut -d' ' -f1";
    assert_eq!(kube.exec_in_pod(&pod, resolve_command).unwrap().trim(), ip);
    let mut session = PsqlSession::connect(client);
    session.execute_sql("create temporary table seen (n int); select 0");

    // Replace all frontend pods twice with rolling updates.
    let requests = start_load(&kube, &format!("http://{INGRESS_VIP}/plain"));
    let mut sent = 0;
    let mut send_requests = |session: &mut PsqlSession| {
        for url in ["https://shop.example.com/", "http://plain.example.com/"] {
            let body = curl("", url).unwrap();
            assert!(body.starts_with("frontend-"), "{body}");
            sent += 1;
        }
        session.execute_sql("insert into seen values (1); select count(*) from seen")
    };
    for image in ["frontend:v2", "frontend:v3"] {
        kubectl(
            &kube,
            &format!("set image deployment frontend frontend={image}"),
        );
        wait_until("the rollout is complete", || {
            send_requests(&mut session);
            let status = "rollout status deployment frontend --watch=false";
            kubectl(&kube, status).contains("successfully")
        });
    }
    let count: u64 = send_requests(&mut session).parse().unwrap();
    assert!(count >= 3, "the database session has survived");
    report_request_counts("E", sent, 0);
    assert_no_request_failed(&kube, "E", requests);

    // The older way to expose an ingress controller: a NodePort Service.
    kube.apply_yaml(NODE_PORT_MANIFEST).unwrap();
    for node in ["192.168.56.101", "192.168.56.103"] {
        let http = "--resolve plain.example.com:30100:";
        let url = "http://plain.example.com:30100/";
        wait_until("the ingress answers on the node port", || {
            curl(&format!("{http}{node}"), url).is_ok_and(|body| body.starts_with("frontend-"))
        });
        let https = "--resolve shop.example.com:30101:";
        let url = "https://shop.example.com:30101/";
        let body = curl(&format!("{https}{node}"), url).unwrap();
        assert!(body.starts_with("frontend-"), "{body}");
    }
}

/// A `psql` session over plain TCP through the ingress controller.
struct PsqlSession {
    psql: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl PsqlSession {
    fn connect(client: &NetNs) -> Self {
        let mut psql = client.command("psql");
        let args = "-X -A -t -q -v ON_ERROR_STOP=1 -U shop -d shop -h";
        psql.args(args.split(' ')).arg(INGRESS_VIP);
        psql.env("PGPASSWORD", "secret").stdin(Stdio::piped());
        let mut psql = psql.stdout(Stdio::piped()).spawn().unwrap();
        Self {
            input: psql.stdin.take().unwrap(),
            output: BufReader::new(psql.stdout.take().unwrap()),
            psql,
        }
    }

    /// Executes SQL and returns the single line of output.
    fn execute_sql(&mut self, sql: &str) -> String {
        writeln!(self.input, "{sql};").unwrap();
        self.input.flush().unwrap();
        let mut line = String::new();
        let length = self.output.read_line(&mut line).unwrap();
        assert!(length > 0, "the session has ended: {:?}", self.psql.wait());
        line.trim().to_owned()
    }
}

impl Drop for PsqlSession {
    fn drop(&mut self) {
        let _ = self.psql.kill();
        let _ = self.psql.wait();
    }
}

/// Creates the Secret with a self-signed TLS certificate for `shop.example.com`.
fn create_tls_secret(kube: &KubeCluster) {
    let dir = kube.lab().dir().join("tls").display().to_string();
    let make = format!(
        "mkdir {dir} && openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=shop.example.com \
         -addext subjectAltName=DNS:shop.example.com -keyout {dir}/key -out {dir}/crt 2>&1"
    );
    kube.lab().netns("nuc01").run_shell(&make).unwrap();
    let create = format!("create secret tls shop-tls --cert={dir}/crt --key={dir}/key");
    kubectl(kube, &create);
}

const DATABASE_MANIFEST: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: postgres}
spec:
  replicas: 1
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      containers:
      - name: postgres
        image: postgres:15
        ports: [{containerPort: 5432}]
        env:
        - {name: POSTGRES_USER, value: shop}
        - {name: POSTGRES_PASSWORD, value: secret}
        - {name: POSTGRES_DB, value: shop}
---
apiVersion: v1
kind: Service
metadata: {name: db-service}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
";

/// The parts of the ingress-nginx installation manifest that affect traffic.
const INGRESS_CONTROLLER_MANIFEST: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: ingress-nginx}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: ingress-nginx, namespace: ingress-nginx}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ingress-nginx}
rules:
- {apiGroups: [''], resources: [configmaps, secrets], verbs: [list, watch]}
- {apiGroups: [''], resources: [services], verbs: [get, list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ingress-nginx}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ingress-nginx}
subjects: [{kind: ServiceAccount, name: ingress-nginx, namespace: ingress-nginx}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: tcp-services, namespace: ingress-nginx}
data: {'5432': 'default/db-service:5432'}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: ingress-nginx-controller, namespace: ingress-nginx}
spec:
  replicas: 1
  selector: {matchLabels: {app: ingress-nginx}}
  template:
    metadata: {labels: {app: ingress-nginx}}
    spec:
      serviceAccountName: ingress-nginx
      containers:
      - name: controller
        image: registry.k8s.io/ingress-nginx/controller:v1.12.0
        args:
        - /nginx-ingress-controller
        - --tcp-services-configmap=ingress-nginx/tcp-services
        ports:
        - {name: http, containerPort: 80}
        - {name: https, containerPort: 443}
        - {name: database, containerPort: 5432}
---
apiVersion: v1
kind: Service
metadata: {name: ingress-nginx-controller, namespace: ingress-nginx}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.12
  selector: {app: ingress-nginx}
  ports:
  - {name: http, port: 80, targetPort: http}
  - {name: https, port: 443, targetPort: https}
  - {name: database, port: 5432, targetPort: database}
";

const INGRESS_MANIFEST: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  ingressClassName: nginx
  tls: [{hosts: [shop.example.com], secretName: shop-tls}]
  rules:
  - host: shop.example.com
    http: &http
      paths:
      - path: /
        pathType: Prefix
        backend: {service: {name: frontend, port: {number: 80}}}
      - path: /api
        pathType: Prefix
        backend: {service: {name: backend, port: {number: 8000}}}
  - host: plain.example.com
    http: *http
  - http:
      paths:
      - path: /plain
        pathType: Exact
        backend: {service: {name: frontend, port: {number: 80}}}
";

const NODE_PORT_MANIFEST: &str = "
apiVersion: v1
kind: Service
metadata: {name: ingress-nginx-nodeport, namespace: ingress-nginx}
spec:
  type: NodePort
  selector: {app: ingress-nginx}
  ports:
  - {name: http, port: 80, targetPort: http, nodePort: 30100}
  - {name: https, port: 443, targetPort: https, nodePort: 30101}
";

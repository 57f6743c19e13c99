//! `naru test-connection`, which `helm test` runs in a pod. That pod is the only backend of a Service, and
//! connects to itself through each load balancer address of that Service.

use std::{
    net::{IpAddr, SocketAddr},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::Service;
use kube::Api;
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    kubernetes::load_balancer_ingress,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};

/// The total time for which the connection test is retried. The Service must first get its address, and the
/// agents must learn of the test pod.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `naru test-connection`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the Service, in the pod's namespace
    service: String,
    /// The port of the Service and of the pod
    port: u16,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    let runtime = runtime.context("starting the runtime")?;
    runtime.block_on(retry_until_connected(args))?;
    Ok(ExitCode::SUCCESS)
}

async fn retry_until_connected(args: &Args) -> anyhow::Result<()> {
    let cluster = KubeSource {
        kubeconfig: None,
        load_balancer_class: None,
        coexists_with_kube_proxy: None,
        state_dir: None,
    };
    let services = Api::default_namespaced(cluster.client().await?);
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        match connect_through_service(&services, args).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

async fn connect_through_service(services: &Api<Service>, args: &Args) -> anyhow::Result<()> {
    let name = &args.service;
    let service = services.get(name).await.map_err(|error| {
        anyhow::anyhow!("reading Service {name}: {}", format_kube_error(&error))
    })?;
    let ingress = load_balancer_ingress(&service).iter();
    let ips = ingress.filter_map(|entry| entry.ip.as_deref()?.parse().ok());
    let ips: Vec<IpAddr> = ips.collect();
    ensure!(
        !ips.is_empty(),
        "Service {name} gets no address; give the chart `addresses`, or free an address of a pool"
    );
    for ip in ips {
        let frontend = SocketAddr::new(ip, args.port);
        let exchanged = timeout(ATTEMPT_TIMEOUT, verify_connection_to_self(frontend)).await;
        exchanged
            .unwrap_or_else(|_| Err(anyhow::anyhow!("no answer")))
            .with_context(|| format!("{frontend} does not lead to this pod; see `naru status`"))?;
        println!("connected to this pod through {frontend}");
    }
    Ok(())
}

/// Connects to `frontend`, and checks that the connection ends at this process.
async fn verify_connection_to_self(frontend: SocketAddr) -> anyhow::Result<()> {
    let any_address: IpAddr = match frontend {
        SocketAddr::V4(_) => [0_u8; 4].into(),
        SocketAddr::V6(_) => [0_u8; 16].into(),
    };
    let listener = TcpListener::bind((any_address, frontend.port())).await?;
    let mut client = TcpStream::connect(frontend).await?;
    let (mut server, _) = listener.accept().await?;
    let greeting: u64 = rand::random();
    server.write_u64(greeting).await?;
    ensure!(
        client.read_u64().await? == greeting,
        "another server answers"
    );
    Ok(())
}

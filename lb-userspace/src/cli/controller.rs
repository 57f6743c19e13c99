//! `naru controller`: defines the flags and converts them into the controller's options.

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use lb_kube::controller::{self, Options};
use lb_source::{cluster::KubeSource, metallb};
use tokio::{sync::Notify, time::timeout};

use crate::cluster_setup::{crds, pool};

/// The time for which the controller waits for the pool of `--addresses`. After a reinstallation, Services
/// still have addresses from that pool, and would get others without it.
const MAX_WAIT_FOR_POOL: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "\
A cluster needs at least one (deploy/). If there are several, one is active and the others wait. The
nodes go on serving assigned addresses while no controller runs.

Examples:
  naru controller --kubeconfig ~/.kube/config
  # Run beside another load balancer.
  naru controller --load-balancer-class naru.dev/naru";

/// The flags of `naru controller`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The kubeconfig file for connecting to the API server [default: $KUBECONFIG, ~/.kube/config,
    /// or the pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Assign addresses only to Services with this loadBalancerClass [default: Services without a
    /// class, and Services with the class naru.dev/naru]
    #[arg(long, value_name = "CLASS")]
    load_balancer_class: Option<String>,
    /// Serve metrics for Prometheus at http://IP:PORT/metrics, to anyone who can reach that address
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Namespace of the Lease that elects the active controller [default: the controller's own]
    #[arg(long, value_name = "NAME")]
    lease_namespace: Option<String>,
    /// This controller's name in the Lease and in events [default: the host's name and the process
    /// id]
    #[arg(long, value_name = "NAME")]
    identity: Option<String>,
    /// Create missing CustomResourceDefinitions, and update those that Naru installed. Definitions
    /// installed by MetalLB or Helm are not changed
    #[arg(long)]
    install_crds: bool,
    /// Create the IPAddressPool `naru` with these ranges or networks, and an L2Advertisement for it, in
    /// the namespace of the Lease; a list with commas. An edit or a deletion of the pool lasts until this value changes
    /// [env: NARU_ADDRESSES]
    #[arg(long, value_name = "RANGE", value_delimiter = ',', env = "NARU_ADDRESSES", hide_env = true,
          value_parser = metallb::validate_range)]
    addresses: Vec<String>,
}

pub(super) fn run(args: Args) -> anyhow::Result<ExitCode> {
    super::init_logging(super::DEFAULT_LOG_FILTER)?;
    let identity = match args.identity {
        Some(identity) => identity,
        None => {
            let host = nix::unistd::gethostname().context(
                "the host's name cannot be read; give \
                                                           --identity",
            )?;
            format!("{}-{}", host.to_string_lossy(), std::process::id())
        }
    };
    let options = Options {
        cluster: KubeSource {
            kubeconfig: args.kubeconfig,
            load_balancer_class: args.load_balancer_class,
            // Load all frontends: they are in use whether Naru or kube-proxy serves them.
            coexists_with_kube_proxy: None,
            state_dir: None,
        },
        namespace: args.lease_namespace,
        metrics_address: args.metrics,
        identity,
    };
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?
        .block_on(async {
            let cluster = options.cluster.clone();
            let namespace = options.namespace.clone();
            let (pool_cluster, pool_exists) = (cluster.clone(), Notify::new());
            let pool = async {
                pool::create_or_update_address_pool(pool_cluster, namespace, &args.addresses)
                    .await?;
                pool_exists.notify_one();
                anyhow::Ok(())
            };
            let controller = async {
                if !args.addresses.is_empty()
                    && timeout(MAX_WAIT_FOR_POOL, pool_exists.notified())
                        .await
                        .is_err()
                {
                    tracing::warn!("starting before the pool of --addresses exists");
                }
                controller::run(options).await
            };
            tokio::select! {
                Err(error) = pool => Err(error),
                Err(error) = crds::install_crds(cluster), if args.install_crds => Err(error),
                result = controller => result,
            }
        })?;
    Ok(ExitCode::SUCCESS)
}

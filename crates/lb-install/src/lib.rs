//! `naru install`: brings Naru into a cluster from a workstation.
//!
//! It surveys the cluster, decides on a [`Plan`], gives the nodes the image, writes the objects, and waits for the
//! pods. Only the last two steps change what runs, and each can be repeated, so the next run completes an
//! interrupted one.
//!
//! It knows the agents only as pods, and must not depend on their internals, so that it can upgrade every release.
//!
//! The entry points return boxed futures. The body of an `async fn` would be compiled in the caller's crate, with a
//! second copy of the decoders of pods and workloads.
#![forbid(unsafe_code)]

mod api;
mod distributions;
mod helpers;
mod image;
mod merge;
mod objects;
mod plan;
mod pool;
mod progress;
pub mod remote;
mod removal;
mod rollout;
mod survey;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, future::join_all, stream};
use itertools::Itertools;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};

pub use self::removal::{Consent, uninstall};
use self::{
    helpers::{Helper, Helpers, Job},
    image::Programs,
    objects::Object,
    plan::Plan,
    progress::{Interruptions, report},
    survey::{Survey, is_down, read_system_info},
};
use crate::remote::{Cluster, agents, exec};

/// The number of nodes that get the image at once. Each upload holds an archive in memory.
const PARALLEL_UPLOADS: usize = 4;

const STEPS_BESIDE_METALLB: &str = "\
MetalLB still runs, and nothing of it has changed. These steps of docs/metallb.md remain:
  1. With BGP, stop the speakers one at a time.
  2. Delete MetalLB's webhook, its controller and its speakers, but not its namespace or definitions.
  3. To let Naru forward the packets too, give each Service a mode, as in
     kubectl annotate service NAME naru.dev/mode=dsr
";

/// The flags of `naru install`. Those that are absent keep their value from the last installation.
#[derive(Debug, Default)]
pub struct Options {
    /// The ranges of the pool.
    pub addresses: Vec<String>,
    /// Whether the new ranges may leave out addresses that are in use.
    pub is_forced: bool,
    /// The image in a registry. An empty name returns to loading.
    pub image: Option<String>,
    /// The static programs for other architectures.
    pub programs: Vec<PathBuf>,
    /// The image of the helper pods.
    pub helper_image: Option<String>,
    /// The longest time without progress.
    pub timeout: Duration,
    /// The words with which the user asks an agent of this cluster.
    pub invocation: String,
}

/// An installation that nothing in the API server speaks against.
struct Installation<'a> {
    client: &'a Client,
    options: &'a Options,
    programs: Programs,
    survey: Survey,
    plan: Plan,
}

/// Returns the architectures of the nodes for which there is no program, each on a line.
pub fn list_missing_architectures<'a>(
    cluster: &'a Cluster,
    options: &'a Options,
) -> LocalBoxFuture<'a, anyhow::Result<String>> {
    Box::pin(async move {
        let survey = api::survey_cluster(cluster, api::READ_VERBS).await?;
        let plan = Plan::decide(options, &Programs::read(&options.programs)?, &survey);
        Ok(plan
            .missing_architectures
            .iter()
            .map(|name| format!("{name}\n"))
            .collect())
    })
}

/// Makes the checks of [`install`] that need no pod. Returns the objects that it would write, as YAML, and then
/// the other checks as a comment.
pub fn render_objects<'a>(
    cluster: &'a Cluster,
    options: &'a Options,
) -> LocalBoxFuture<'a, anyhow::Result<String>> {
    Box::pin(async move {
        let installation = Installation::check(cluster, options).await?;
        let rendered = installation
            .list_objects()
            .map(|object| object.render(&installation.plan.settings));
        let objects = serde_saphyr::to_string_multiple(&rendered.collect::<Vec<_>>())?;
        let checks = installation
            .plan
            .list_checks_needing_pods()
            .join("\n#   - ");
        Ok(format!(
            "{objects}# A dry run starts no pod, so it has not checked that:\n#   - {checks}\n"
        ))
    })
}

/// Installs or upgrades Naru. Returns its status and the next steps.
pub fn install<'a>(
    cluster: &'a Cluster,
    options: &'a Options,
) -> LocalBoxFuture<'a, anyhow::Result<String>> {
    Box::pin(async move {
        let installation = Installation::check(cluster, options).await?;
        let mut interruptions = Interruptions::catch()?;
        let helpers = Helpers::new(&cluster.client, &installation.survey, options.timeout);
        let prepared = installation
            .prepare_nodes(&helpers, &mut interruptions)
            .await;
        if let Err(error) = helpers.remove_pods().await {
            report(format_args!(
                "warning: {error:#}; the next run removes them"
            ));
        }
        let nodes = prepared?;
        let roll_out = async {
            installation.write_objects(false).await?;
            if installation.survey.find_installed("Deployment").is_some() {
                api::restore_definitions(&cluster.client).await?;
            }
            installation.wait_for_pods(&nodes).await?;
            if installation.plan.changes_pool {
                api::write_pool(&cluster.client, &options.addresses).await?;
            }
            installation.summarize().await
        };
        let summary = interruptions.run(roll_out).await?;
        let down = installation.list_nodes_outside(&nodes);
        ensure!(
            down.is_empty(),
            "Naru runs, except on {}, which is down; run the command again when it is back",
            down.join(", ")
        );
        Ok(summary)
    })
}

impl<'a> Installation<'a> {
    /// Makes every check that needs no pod.
    async fn check(cluster: &'a Cluster, options: &'a Options) -> anyhow::Result<Self> {
        let programs = Programs::read(&options.programs)?;
        report(format_args!("cluster {}", cluster.name));
        let survey = api::survey_cluster(cluster, api::INSTALL_VERBS).await?;
        let plan = Plan::decide(options, &programs, &survey);
        let names = survey.nodes.iter().map(ResourceExt::name_any).join(", ");
        report(format_args!("Kubernetes {} on {names}", survey.version));
        reject_obstacles(&plan.obstacles)?;
        for warning in &plan.warnings {
            report(format_args!("warning: {warning}"));
        }
        report(format_args!("image {}", plan.settings.image));
        let installation = Self {
            client: &cluster.client,
            options,
            programs,
            survey,
            plan,
        };
        let up = installation.list_nodes_up().into_iter().map(Node::name_any);
        reject_obstacles(&installation.check_absent_nodes(&up.collect()))?;
        let admitted = installation.write_objects(true).await;
        admitted.context("nothing was changed")?;
        Ok(installation)
    }

    fn list_nodes_up(&self) -> Vec<&Node> {
        let mut nodes = self.survey.list_nodes_needing_image();
        nodes.retain(|node| !is_down(node));
        nodes
    }

    /// Returns the objects to write, without a namespace or a gossip key that another tool provides.
    fn list_objects(&self) -> impl Iterator<Item = &Object> {
        let objects = self.survey.objects.iter();
        objects.filter(|object| object.find_managing_tool().is_none())
    }

    /// Writes the workloads last, so that their pods find the rest.
    async fn write_objects(&self, is_dry_run: bool) -> anyhow::Result<()> {
        for object in self
            .list_objects()
            .sorted_by_key(|object| object.is_workload())
        {
            api::write_object(self.client, object, &self.plan.settings, is_dry_run).await?;
        }
        Ok(())
    }

    fn list_nodes_outside(&self, nodes: &BTreeSet<String>) -> Vec<String> {
        let names = self
            .survey
            .list_nodes_needing_image()
            .into_iter()
            .map(Node::name_any);
        names.filter(|name| !nodes.contains(name)).collect()
    }

    /// Gives the image to each node that is up, and returns their names.
    async fn prepare_nodes(
        &self,
        helpers: &Helpers,
        interruptions: &mut Interruptions,
    ) -> anyhow::Result<BTreeSet<String>> {
        let settings = &self.plan.settings;
        let job = match settings.registry_image {
            Some(_) => Job::Pull(&settings.image),
            None => Job::RunCommands(settings.helper_image.as_deref()),
        };
        let nodes = self.list_nodes_up();
        report("starting a helper pod on each node");
        // A request that is given up could create its pod after the removal.
        let pods = helpers.create_pods(&nodes, &job).await?;
        let prepare = async {
            let pods = self.inspect_nodes(&pods, &job).await?;
            if matches!(job, Job::RunCommands(_)) {
                let loads = stream::iter(&pods).map(|helper| self.load_image(helper));
                let results: Vec<_> = loads.buffer_unordered(PARALLEL_UPLOADS).collect().await;
                let loaded: anyhow::Result<()> = results.into_iter().collect();
                loaded.context("nothing that runs was changed")?;
            }
            Ok(pods.iter().map(|helper| helper.node.name_any()).collect())
        };
        interruptions.run(prepare).await
    }

    /// Waits for the helpers and checks their nodes. Returns those whose node is up.
    async fn inspect_nodes<'h>(
        &self,
        pods: &'h [Helper<'h>],
        job: &Job<'_>,
    ) -> anyhow::Result<Vec<&'h Helper<'h>>> {
        let inspect = async |helper: &Helper<'_>| match (helper.wait_until_started(job).await?, job)
        {
            (false, _) => anyhow::Ok(None),
            (true, Job::RunCommands(_)) => helper.inspect_node().await.map(Some),
            (true, Job::Pull(_)) => {
                report(format_args!("{}: has the image", helper.node.name_any()));
                Ok(Some(BTreeSet::new()))
            }
        };
        let (mut up, mut networks, mut obstacles) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (helper, result) in pods.iter().zip(join_all(pods.iter().map(inspect)).await) {
            match result {
                Ok(Some(own)) => {
                    networks.extend(own);
                    up.push(helper);
                }
                Ok(None) => {}
                Err(error) => obstacles.push(format!("{}: {error:#}", helper.node.name_any())),
            }
        }
        reject_obstacles(&obstacles)?;
        reject_obstacles(
            &self.check_absent_nodes(&up.iter().map(|helper| helper.node.name_any()).collect()),
        )?;
        if matches!(job, Job::RunCommands(_)) {
            reject_obstacles(&self.plan.check_networks(&networks))?;
        }
        Ok(up)
    }

    /// Returns an obstacle for each node that is not `up`, and whose agent would be stopped for an image that it lacks.
    fn check_absent_nodes(&self, up: &BTreeSet<String>) -> Vec<String> {
        if up.is_empty() {
            return vec!["no node is up; `kubectl get nodes` shows their state".to_owned()];
        }
        let at_risk = self.list_nodes_outside(up).into_iter().filter(|node| {
            let image = self.survey.find_running_image(node);
            image.is_some_and(|image| image != self.plan.settings.image)
        });
        let describe = |node| {
            format!(
                "{node} is down, so its agent would later be stopped without the new image; bring it back, or \
                 run `kubectl delete node {node}`"
            )
        };
        at_risk.map(describe).collect()
    }

    async fn load_image(&self, helper: &Helper<'_>) -> anyhow::Result<()> {
        let (image, node) = (&*self.plan.settings.image, helper.node.name_any());
        let architecture = read_system_info(helper.node).map_or("", |system| &system.architecture);
        let build_archive = || self.programs.build_archive(architecture, image);
        helper
            .load_image(image, build_archive)
            .await
            .context(node.clone())?;
        // The images that may still run stay pinned, also for a way back.
        let pod = self
            .survey
            .find_installed("DaemonSet")
            .map(Object::read_pod_spec);
        let present = pod.and_then(|pod| pod["containers"][0]["image"].as_str());
        if let Some(present) = present.filter(|present| *present != image) {
            let running = self.survey.find_running_image(&node).unwrap_or(present);
            helper
                .unpin_images(&[image, present, running])
                .await
                .context(node)?;
        }
        Ok(())
    }

    async fn wait_for_pods(&self, nodes: &BTreeSet<String>) -> anyhow::Result<()> {
        progress::wait_until_done(self.options.timeout, async || {
            let mut states = rollout::read_agent_states(self.client, nodes).await?;
            let controller = rollout::read_controller_state(self.client).await?;
            states.push(("controller".to_owned(), controller));
            Ok(states)
        })
        .await
    }

    /// Returns the status as an agent reports it, and the next commands.
    async fn summarize(&self) -> anyhow::Result<String> {
        let pods = agents::list_running_agents(self.client).await?;
        let pod = pods.first().context("no agent runs")?;
        let command = [agents::PROGRAM, "status"];
        let status =
            match exec::run_command(self.client, (pod, agents::CONTAINER), &command, &[]).await {
                Ok(output) => output.stdout + &output.stderr,
                Err(error) => format!("The status is unknown: {error:#}\n"),
            };
        let (invocation, controller) = (
            &self.options.invocation,
            self.survey.find_installed("Deployment"),
        );
        let next = if self.plan.is_beside_metallb {
            format!(
                "{STEPS_BESIDE_METALLB}First check that Naru lists MetalLB's pools:\n  {invocation} pools\n"
            )
        } else if controller.is_some() && self.plan.settings.addresses.is_empty() {
            format!("Naru is up to date. To ask it again:\n  {invocation} status\n")
        } else {
            let first_step = match self.plan.settings.addresses.is_empty() {
                true => {
                    "Create an IPAddressPool as for MetalLB, or run this again with --addresses. Then"
                }
                false => "Now",
            };
            format!(
                "Naru is installed. {first_step} give a Deployment an address:\n  \
                 kubectl expose deployment NAME --type=LoadBalancer --port=80\n  {invocation} status\n"
            )
        };
        Ok(format!("\n{status}\n{next}"))
    }
}

fn reject_obstacles(obstacles: &[String]) -> anyhow::Result<()> {
    ensure!(
        obstacles.is_empty(),
        "nothing was changed:\n  {}",
        obstacles.join("\n  ")
    );
    Ok(())
}

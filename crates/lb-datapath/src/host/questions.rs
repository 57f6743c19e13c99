//! Writes [`super::plan::HostPlan::questions`] to the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use aya::maps::lpm_trie::Key;
use ipnet::IpNet;
use lb_common::{
    Addr, Port, ServiceClient, Setting,
    firewall::{Entrance, QuestionPlan, Questions},
};
use lb_compile::image::SourceRangeKey;

use super::plan::PlannedQuestions;
use crate::{error::Result, maps::table::Maps};

/// The contents of `QUESTION_PLANS` and `QUESTION_CLIENTS`, which are empty in a new agent.
#[derive(Default)]
pub(super) struct QuestionWriter {
    plans: BTreeMap<Entrance, QuestionPlan>,
    /// The number of each list of clients. Most entrances have the same list, and share it.
    lists: BTreeMap<Arc<[(IpNet, Questions)]>, u32>,
    next_list: u32,
}

impl QuestionWriter {
    /// Fills a list before a plan names it, and never changes one, so that a client meets either the old or the new plan.
    pub(super) fn write_maps(
        &mut self,
        wanted: &BTreeMap<Entrance, PlannedQuestions>,
        maps: &Maps,
    ) -> Result<()> {
        maps.write_setting(Setting::QuestionPlans, wanted.len() as u64);
        let written = wanted
            .iter()
            .try_for_each(|(entrance, questions)| self.write_plan(*entrance, questions, maps));
        for (entrance, _) in self
            .plans
            .extract_if(.., |entrance, _| !wanted.contains_key(entrance))
        {
            maps.question_plans
                .remove(&Key::new(Entrance::PREFIX_LEN, entrance))?;
        }
        let used = BTreeSet::from_iter(self.plans.values().map(|plan| plan.client_list));
        for (clients, list) in self.lists.extract_if(.., |_, list| !used.contains(list)) {
            remove_list(list, &clients, maps)?;
        }
        written
    }

    fn write_plan(
        &mut self,
        entrance: Entrance,
        questions: &PlannedQuestions,
        maps: &Maps,
    ) -> Result<()> {
        let (pod, mark) = questions.forward.unzip();
        let plan = QuestionPlan {
            client_list: self.ensure_list(&questions.clients, maps)?,
            pod: pod.map_or(Addr::UNSPECIFIED, |pod| pod.ip().into()),
            pod_port: Port::new(pod.map_or(0, |pod| pod.port())),
            mark: mark.unwrap_or_default(),
        };
        if self.plans.get(&entrance) != Some(&plan) {
            maps.question_plans
                .insert(&Key::new(Entrance::PREFIX_LEN, entrance), plan)?;
            self.plans.insert(entrance, plan);
        }
        Ok(())
    }

    fn ensure_list(&mut self, clients: &Arc<[(IpNet, Questions)]>, maps: &Maps) -> Result<u32> {
        if let Some(&list) = self.lists.get(clients) {
            return Ok(list);
        }
        let list = self.next_list;
        self.next_list = list.wrapping_add(1);
        for &(network, questions) in clients.iter() {
            if let Err(error) = maps
                .question_clients
                .insert(&build_key(list, network), questions)
            {
                return remove_list(list, clients, maps).and(Err(error));
            }
        }
        self.lists.insert(Arc::clone(clients), list);
        Ok(list)
    }
}

fn remove_list(list: u32, clients: &[(IpNet, Questions)], maps: &Maps) -> Result<()> {
    (clients.iter())
        .try_for_each(|(network, _)| maps.question_clients.remove(&build_key(list, *network)))
}

fn build_key(list: u32, network: IpNet) -> Key<ServiceClient> {
    let key = SourceRangeKey::new(list, network);
    Key::new(key.prefix_len, key.service_and_network)
}

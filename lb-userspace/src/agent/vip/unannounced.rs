//! Addresses that no node announces, and why.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::election::{self, Field, Subject};

/// How long an address may be nobody's before it is worth a word: nodes and pods come and go.
const PATIENCE: Duration = Duration::from_secs(5);

/// Why nobody announces which address, and since when.
#[derive(Debug, Default)]
pub(crate) struct Unannounced(BTreeMap<IpAddr, (Instant, String)>);

impl Unannounced {
    /// Goes by an election: of all these addresses the `announced` ones have a node. Routers are told of
    /// those that are `routed`, which may be all there is to them.
    pub(crate) fn follow(
        &mut self,
        subjects: &BTreeMap<IpAddr, Subject<'_>>,
        announced: &BTreeMap<IpAddr, String>,
        field: &Field<'_>,
        routed: impl Fn(IpAddr) -> bool,
    ) {
        let mut now = BTreeMap::new();
        let nobody = subjects.iter().filter(|(ip, subject)| {
            let is_known = subject.advertised.is_nowhere() && routed(**ip);
            !announced.contains_key(ip) && !subject.services.is_empty() && !is_known
        });
        for (&ip, subject) in nobody {
            let Some(why) = election::elect(subject, field).why_nobody() else {
                continue;
            };
            let services: Vec<&str> = subject.services.iter().map(|it| it.0.as_str()).collect();
            let of = services.join(", ");
            let since = self.0.get(&ip).map_or_else(Instant::now, |it| it.0);
            now.insert(
                ip,
                (since, format!("no node announces {ip} of {of}: {why}")),
            );
        }
        self.0 = now;
    }

    /// Those that have been nobody's for a while.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let all = self.0.iter();
        let due = all.filter(|(_, (since, _))| since.elapsed() >= PATIENCE);
        due.map(|(ip, (_, why))| (*ip, why.as_str()))
    }
}

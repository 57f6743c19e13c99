//! Packets past the stack, to and from pods of this node, see [`lb_common::offload`]: where that may be,
//! and for which connections.
#![allow(unsafe_code, reason = "a flow is read as the kernel has written it")]

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    ptr,
};

use aya::{
    maps::{Map, MapData, RingBuf},
    programs::{SchedClassifier, tc::TcAttachType},
};
use lb_common::{Offload, Tuple, hash, offload};
use lb_model::causes;
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use super::{
    Datapath, DatapathError, Options, Result,
    load::{TC_FROM_POD, TC_TO_POD, program, refused},
    maps_dir,
    mmap_array::Words,
    tc::{TcKind, link},
};
use crate::net;

/// The programs at the host's end of a pod's cable, the reverse path first.
const PROGRAMS: [(&str, TcAttachType); 2] = [
    (TC_FROM_POD, TcAttachType::Ingress),
    (TC_TO_POD, TcAttachType::Egress),
];
/// How the names of Naru's programs begin.
const OWN: &str = "naru_";

/// How packets get to pods of this node, and back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LocalPath {
    /// Past the kernel's network stack, as long as that lets the same connection through.
    #[default]
    Auto,
    /// Through the kernel's network stack.
    Stack,
    /// As `auto`, also where a queue or others' TC programs are on a pod's interface. They see only some
    /// packets then.
    Direct,
}

/// Connections that want to go past the stack.
pub struct Admissions {
    #[allow(deprecated, reason = "its successor is an unsafe function")]
    asked: AsyncFd<RingBuf<MapData>>,
    offloads: Words,
    secret: u64,
}

/// Whether a pin of this kind is of a pod's cable.
pub(super) fn is_of_pod(kind: &str) -> bool {
    PROGRAMS.iter().any(|(name, _)| *name == kind)
}

impl Options {
    /// Whether packets may go past the stack. Without TCX, a filter of the program's would be in the way
    /// of those that the cluster's network has there.
    pub(super) fn offloads(&self) -> bool {
        self.local_path != LocalPath::Stack && self.tc.kind() == TcKind::Tcx
    }
}

impl Datapath {
    /// Attaches to the host's ends of pods' cables, by index, and lets go of all others. Gives those
    /// where other programs are, which must see every packet.
    pub fn attach_pods(&mut self, ends: &BTreeMap<u32, String>) -> Result<BTreeSet<u32>> {
        let mut taken = BTreeSet::new();
        let ends = ends.iter().filter(|_| self.options.offloads());
        let ends: BTreeMap<u32, &String> = ends.map(|(index, name)| (*index, name)).collect();
        for (&index, name) in &ends {
            if !self.ignores_others() && is_taken(name) {
                taken.insert(index);
            }
        }
        let keeps = |index| ends.contains_key(&index) && !taken.contains(&index);
        self.detach_where(|kind, index| is_of_pod(kind) && !keeps(index))?;
        for (&index, name) in ends.iter().filter(|(index, _)| keeps(**index)) {
            for (program_name, direction) in PROGRAMS {
                let pin = self.pin(program_name, index);
                if self.pods.contains(&index) && pin.exists() {
                    continue;
                }
                let classifier: &mut SchedClassifier = program(&mut self.ebpf, program_name)?;
                if classifier.fd().is_err() {
                    classifier.load().map_err(refused(program_name))?;
                }
                link(classifier, name, direction, &pin).map_err(|reason| {
                    DatapathError::Attach {
                        interface: name.to_string(),
                        program: program_name,
                        reason,
                    }
                })?;
            }
        }
        self.pods = ends.into_keys().filter(|it| !taken.contains(it)).collect();
        self.maps.pods.set(0, self.pods.len() as u64);
        Ok(taken)
    }

    /// Whether packets go past the stack also where others count on seeing all of them.
    pub fn ignores_others(&self) -> bool {
        self.options.local_path == LocalPath::Direct
    }

    /// What [`Admissions::serve`] serves; none where no packet goes past the stack. To be called once.
    #[allow(deprecated, reason = "its successor is an unsafe function")]
    pub fn admissions(&mut self) -> Result<Option<Admissions>> {
        if !self.options.offloads() {
            return Ok(None);
        }
        let absent = |map: &str| DatapathError::Object {
            what: format!("map {map}"),
        };
        let Some(Map::Array(offloads)) = self.ebpf.take_map("OFFLOADS") else {
            return Err(absent("OFFLOADS"));
        };
        let asked = self.ebpf.take_map("ADMISSIONS");
        let asked = asked.ok_or_else(|| absent("ADMISSIONS"))?;
        let asked = RingBuf::try_from(asked).map_err(DatapathError::map("ADMISSIONS"))?;
        let asked = AsyncFd::new(asked).map_err(|error| DatapathError::Map {
            map: "ADMISSIONS",
            reason: causes(error),
        })?;
        Ok(Some(Admissions {
            asked,
            offloads: Words::new("OFFLOADS", offloads)?,
            secret: Words::open(&maps_dir(&self.options.pin_dir), "SECRET")?.get(0),
        }))
    }
}

/// Whether others have programs on an interface. One that has gone meanwhile is taken, too.
fn is_taken(interface: &str) -> bool {
    PROGRAMS.iter().any(|(_, direction)| {
        let Ok((_, programs)) = SchedClassifier::query_tcx(interface, *direction) else {
            return true;
        };
        let own = |name: Option<&str>| name.is_some_and(|it| it.starts_with(OWN));
        !programs.iter().all(|it| own(it.name_as_str()))
    })
}

impl Admissions {
    /// Admits connections as they ask for it, once the host's connection tracking knows that it will not
    /// see all of their packets.
    pub async fn serve(mut self) {
        let mut refusal = None;
        while let Ok(mut ready) = self.asked.readable_mut().await {
            let mut tuples = Vec::new();
            while let Some(item) = ready.get_inner_mut().next() {
                if item.len() >= size_of::<Tuple>() {
                    // SAFETY: integers, of which any bits are valid.
                    tuples.push(unsafe { ptr::read_unaligned(item.as_ptr().cast::<Tuple>()) });
                }
            }
            ready.clear_ready();
            for tuple in tuples {
                match self.admit(&tuple) {
                    Ok(()) => {}
                    Err(error) if refusal == error.raw_os_error() => {}
                    Err(error) => {
                        refusal = error.raw_os_error();
                        tracing::warn!(
                            "connections to pods of this node go through the kernel's network stack, \
                             because its connection tracking cannot be changed: {error}"
                        );
                    }
                }
            }
        }
    }

    fn admit(&self, client: &Tuple) -> io::Result<()> {
        let socket = |addr: lb_common::Addr, port: lb_common::Port| {
            SocketAddr::new(addr.to_ip(), port.get())
        };
        net::be_liberal(
            socket(client.src, client.src_port),
            socket(client.dst, client.dst_port),
        )?;
        for tuple in [*client, client.reversed()] {
            let key = hash::tuple_hash(&tuple, self.secret);
            let entry = Offload::admitted(key).words();
            let place = hash::reduce(key, offload::LEN as u32) as usize * entry.len();
            for (word, value) in (place..).zip(entry) {
                self.offloads.set(word, value);
            }
        }
        Ok(())
    }
}

//! The end point of the questions to the host's firewall, see [`lb_common::firewall`]. It is pinned, so the filtering
//! goes on without the agent, and exists only while a frontend asks.
//!
//! A kernel before Linux 6.4 or without BTF cannot load the netfilter program, and gets the table.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File},
    io,
    ops::RangeInclusive,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use aya::programs::{SkLookup, links::FdLink};
use lb_common::{
    Family, Setting,
    firewall::{Asker, QuestionStyle},
};
use lb_linux::net::{
    QuestionRoutes,
    nftables::{self, FilterStage, QuestionTable},
};
use lb_model::format_error_chain;
use nix::libc::{NFPROTO_IPV4, NFPROTO_IPV6};

use super::{netfilter_program::ProgramInputs, steer::NAMESPACE, unpin};
use crate::{
    Datapath,
    error::{DatapathError, Result},
    kernel::syscall,
    load::{find_program, load_error},
    maps::{dirs, table},
    pin_dir::{LINKS_DIR, list_pins},
};

/// The places where the questions of [`lb_common::firewall`] end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedEndPoint {
    /// The stage behind which the ordinary questions end.
    pub last_stage: FilterStage,
    /// The highest priority in FORWARD at which forward questions may end, if any are asked. Netfilter links need one of
    /// [`Self::FORWARD_PRIORITIES`] up to it.
    pub forward_priority: Option<i32>,
}

impl PlannedEndPoint {
    /// The number of priorities that the end of the forward questions may take.
    pub const FORWARD_PRIORITIES: i32 = 4;
}

const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
/// The `sk_lookup` program that hears the table, and the pin of its link.
const TABLE_PROGRAM: &str = "naru_answers";
const NETFILTER_PIN_PREFIX: &str = "netfilter-";
/// The end of each pin of the API server's agent, by which `naru detach` knows whose table and routes to remove.
pub(crate) const API_SERVER_PIN_SUFFIX: &str = "-api";
/// The number of priorities that a link tries. Each can have only one, and the previous agent's link is still there.
const PRIORITIES_TO_TRY: i32 = 8;

/// The kinds of end point.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndPoint {
    NetfilterLinks,
    Table,
}

impl Datapath {
    /// Makes the firewall's questions end as `planned`. A repeated call restores the table if somebody has flushed it.
    /// Call this before a frontend asks.
    pub(crate) fn attach_firewall_end_point(&mut self, planned: PlannedEndPoint) -> Result<()> {
        let table_error = |error| DatapathError::Load {
            program: "of Naru's table in nftables".to_owned(),
            reason: format_error_chain(error),
        };
        let (asker, last_stage) = (
            Asker::new(self.options.serves_api_server),
            planned.last_stage,
        );
        let table = QuestionTable {
            asker,
            last_stage,
            has_forward_questions: planned.forward_priority.is_some(),
        };
        match self.links.firewall_end_point {
            // A transaction may interrupt the reading, and installing the table again does no harm.
            Some((EndPoint::Table, _)) if table.is_installed().unwrap_or(false) => return Ok(()),
            Some((EndPoint::Table, _)) => return table.install().map_err(table_error),
            Some((_, attached)) if attached == planned => return Ok(()),
            _ => {}
        }
        let pin_dir = self.options.pin_dir.clone();
        let (end_point, mut style, pins) = match attach_netfilter_links(&pin_dir, asker, planned) {
            Ok(pins) => (EndPoint::NetfilterLinks, QuestionStyle::default(), pins),
            Err(error) => {
                tracing::debug!("using nftables in place of netfilter links: {error}");
                table.install().map_err(table_error)?;
                let pin = self.attach_table_program(asker)?;
                (EndPoint::Table, QuestionStyle::ENDS_IN_TABLE, [pin].into())
            }
        };
        if last_stage == FilterStage::Input {
            style.0 |= QuestionStyle::REACHES_INPUT.0;
        }
        (self.services.maps).write_setting(Setting::QuestionStyle, style.0);
        self.links.firewall_end_point = Some((end_point, planned));
        detach_pins(list_end_point_pins(&pin_dir)?.difference(&pins))
    }

    /// Returns whether the questions end in a table, or `None` without an end point.
    pub fn do_questions_end_in_table(&self) -> Option<bool> {
        (self.links.firewall_end_point).map(|(end_point, _)| end_point == EndPoint::Table)
    }

    /// Tells the programs that [`detach_end_point`] has removed the end point.
    pub(crate) fn forget_firewall_end_point(&mut self) {
        self.links.firewall_end_point = None;
        (self.services.maps).write_setting(Setting::QuestionStyle, 0);
    }

    fn attach_table_program(&mut self, asker: Asker) -> Result<PathBuf> {
        let path = Path::new(NAMESPACE);
        let namespace = File::open(path).map_err(DatapathError::from_io_error(path))?;
        let program: &mut SkLookup = find_program(&mut self.links.ebpf, TABLE_PROGRAM)?;
        if program.fd().is_err() {
            syscall::repeat_interrupted_call(|| program.load())
                .map_err(load_error(TABLE_PROGRAM))?;
        }
        let link = program
            .attach(&namespace)
            .and_then(|id| program.take_link(id));
        let link = FdLink::from(link.map_err(load_error(TABLE_PROGRAM))?);
        let pin = locate_pin(&self.options.pin_dir, TABLE_PROGRAM, asker);
        replace_pin(&pin, |path| {
            link.pin(path).map(drop).map_err(io::Error::other)
        })
        .map_err(DatapathError::from_io_error(&pin))?;
        Ok(pin)
    }
}

/// Removes the end point that is pinned below `pin_dir`. The routes and the table go only with it, because they may
/// otherwise be those of another agent.
pub(crate) fn detach_end_point(pin_dir: &Path) -> Result<()> {
    let pins = list_end_point_pins(pin_dir)?;
    // Only the questions that reach INPUT have routes.
    let mut names = pins.iter().map(|pin| parse_pin(pin));
    if let Some((_, asker)) = names.find(|(name, _)| *name == TABLE_PROGRAM || name.ends_with("-1"))
    {
        let routes = QuestionRoutes {
            asker,
            ..QuestionRoutes::default()
        };
        (routes.sync_routes_and_rules()).map_err(DatapathError::from_io_error(pin_dir))?;
    }
    detach_pins(&pins)
}

fn detach_pins<'a>(pins: impl IntoIterator<Item = &'a PathBuf>) -> Result<()> {
    for pin in pins {
        if let (TABLE_PROGRAM, asker) = parse_pin(pin) {
            nftables::delete_question_table(asker).map_err(DatapathError::from_io_error(pin))?;
        }
        unpin::detach_and_remove(pin)?;
    }
    Ok(())
}

fn locate_pin(pin_dir: &Path, name: &str, asker: Asker) -> PathBuf {
    pin_dir.join(LINKS_DIR).join(match asker {
        Asker::Services => name.to_owned(),
        Asker::ApiServer => format!("{name}{API_SERVER_PIN_SUFFIX}"),
    })
}

/// Returns the arguments of [`locate_pin`].
fn parse_pin(pin: &Path) -> (&str, Asker) {
    let name = pin.file_name().and_then(OsStr::to_str).unwrap_or_default();
    let of_api_server = name.strip_suffix(API_SERVER_PIN_SUFFIX);
    (
        of_api_server.unwrap_or(name),
        Asker::new(of_api_server.is_some()),
    )
}

fn list_end_point_pins(pin_dir: &Path) -> Result<BTreeSet<PathBuf>> {
    let dir = pin_dir.join(LINKS_DIR);
    let mut names = list_pins(&dir)?;
    names.retain(|name| name.starts_with(TABLE_PROGRAM) || name.starts_with(NETFILTER_PIN_PREFIX));
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

/// Attaches the netfilter program in place of the previous one, and returns the pins of its links.
fn attach_netfilter_links(
    pin_dir: &Path,
    asker: Asker,
    planned: PlannedEndPoint,
) -> io::Result<BTreeSet<PathBuf>> {
    let tickets = unpin::open_pinned_object(&dirs::pin_path(pin_dir, &table::TICKETS))?;
    let inputs = ProgramInputs::new(&fs::read(KERNEL_BTF)?, tickets.as_raw_fd());
    let inputs = inputs.ok_or(io::ErrorKind::InvalidData)?;
    let at_end_of = |stage: FilterStage| (stage, stage.locate_end().1, PRIORITIES_TO_TRY);
    let forward = match planned.forward_priority {
        Some(last) => Some((
            FilterStage::Forward,
            last,
            PlannedEndPoint::FORWARD_PRIORITIES,
        )),
        // A question for INPUT is forwarded instead if a DNAT rule matches it, or if it is routed wrongly.
        None => (planned.last_stage == FilterStage::Input).then(|| at_end_of(FilterStage::Forward)),
    };
    let mut pins = BTreeSet::new();
    for (stage, last, count) in forward.into_iter().chain([at_end_of(planned.last_stage)]) {
        let (hook, _) = stage.locate_end();
        for (family, ip_family) in [(NFPROTO_IPV4, Family::V4), (NFPROTO_IPV6, Family::V6)] {
            let instructions =
                inputs.assemble((stage == FilterStage::Forward).then_some(ip_family));
            let program = syscall::load_netfilter_instructions("naru_firewall", &instructions)?;
            let link =
                attach_at_free_priority(&program, family as u32, hook, last - count + 1..=last)?;
            let pin = locate_pin(
                pin_dir,
                &format!("{NETFILTER_PIN_PREFIX}{family}-{hook}"),
                asker,
            );
            replace_pin(&pin, |path| syscall::pin_object(link.as_fd(), path))?;
            pins.insert(pin);
        }
    }
    Ok(pins)
}

fn attach_at_free_priority(
    program: &OwnedFd,
    family: u32,
    hook: u32,
    priorities: RangeInclusive<i32>,
) -> io::Result<OwnedFd> {
    for priority in priorities.rev() {
        match syscall::create_netfilter_link(program.as_fd(), family, hook, priority) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            link => return link,
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// Pins a link over its predecessor, which the kernel then detaches. Both work meanwhile, with the same map.
fn replace_pin(pin: &Path, create_pin: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temporary = pin.with_file_name(format!("{NETFILTER_PIN_PREFIX}new"));
    if temporary.exists() {
        fs::remove_file(&temporary)?;
    }
    create_pin(&temporary)?;
    fs::rename(&temporary, pin)
}

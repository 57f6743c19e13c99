//! What packets of flows that are known by `nat` ask: a client's their flow's cell alone, a
//! backend's their own.

use std::{mem::offset_of, net::IpAddr};

use aya::maps::Array;
use lb_common::{
    Bucket, Cell, Ends, ReplyBucket,
    config::DEFAULT_SNAT_PORTS,
    flow,
    flow_table::{Layout, WAYS},
};
use lb_model::Snat;

use crate::prelude::*;

/// Words of an entry of `ENDS`: one of the client's packet, and one of that which the backend sees.
const ENDS: usize = size_of::<Ends>() / 8;
const FROM: usize = offset_of!(Ends, from) / 8;
const TO: usize = offset_of!(Ends, to) / 8;

/// A segment of client `n`; gives where the backend sees it come from.
#[track_caller]
fn sent(world: &mut World, n: u16, flags: u8) -> String {
    world.goes_by_nat(Xdp, &V4.segment(n, flags), REMOTE)
}

/// The backend's segment to whom it sees as `source`, which is client `n`.
#[track_caller]
fn answered(world: &mut World, source: &str, n: u16, flags: u8) {
    world.answers(tcp(REMOTE, source, flags), WEB, &V4.client(n));
}

/// Opens a connection, which each side has said something of; gives what the backend takes for its
/// client.
#[track_caller]
pub(crate) fn connect(world: &mut World, n: u16) -> String {
    let source = sent(world, n, SYN);
    answered(world, &source, n, SYN | ACK);
    assert_eq!(sent(world, n, ACK), source);
    answered(world, &source, n, ACK);
    source
}

/// Changes what is not empty in a table of flows.
fn edit<const WORDS: usize>(world: &World, map: &str, change: impl Fn(&mut [u64; WORDS])) {
    let mut table: Array<_, [u64; WORDS]> = world.datapath.map(map);
    for index in 0..table.len() {
        let mut entry = table.get(&index, 0).unwrap();
        if entry.iter().any(|&it| it != 0) {
            change(&mut entry);
            table.set(index, entry, 0).unwrap();
        }
    }
}

/// Has all flows been silent for so many ticks more.
fn were_silent(world: &World, ticks: u64) {
    edit::<{ Bucket::WORDS }>(world, "FLOWS", |cells| {
        for cell in cells.chunks_mut(2).filter(|cell| cell[0] != 0) {
            cell[1] = cell[1].wrapping_sub(ticks << 40);
        }
    });
}

/// Two addresses that are looked for at one place, which of one network hardly any are.
fn sharing() -> [IpAddr; 2] {
    let first = IpAddr::from([192, 168, 56, 50]);
    let place = |ip: IpAddr| flow::source(&ip.into());
    let mut others = (1..=250).map(|last| IpAddr::from([192, 168, 57, last]));
    let second = others.find(|&other| place(other) == place(first));
    [
        first,
        second.expect("250 addresses have most of 255 places"),
    ]
}

pub(crate) fn cases() {
    case("known: a packet by nat goes by its own cell alone").holds(|| {
        let mut world = V4.world(&[REMOTE]);
        let source = connect(&mut world, 0);
        let spoil = |world: &World, word: usize| {
            edit::<ENDS>(world, "ENDS", |ends| ends[word] ^= 1 << 40);
        };
        // The dry run goes by this, on the long way.
        spoil(&world, TO);
        let out = world.run(&V4.segment(0, ACK));
        assert_eq!(endpoints(&out), (source.clone(), REMOTE.to_owned()));
        // As it was.
        spoil(&world, TO);
        spoil(&world, FROM);
        answered(&mut world, &source, 0, ACK);
    });
    case("known: a backend's packet keeps its flow fresh once none has for a while").holds(|| {
        let mut world = V4.world(&[REMOTE]);
        let source = connect(&mut world, 0);
        let expires = |world: &World| {
            let records = world.datapath.records();
            records.iter().next().expect("a flow").flow.expires
        };
        let whole = expires(&world);
        were_silent(&world, 80_000);
        for _ in 0..2 {
            answered(&mut world, &source, 0, ACK);
            assert_eq!(expires(&world), whole - 80_000, "its cell is let alone");
        }
        edit::<{ ReplyBucket::WORDS }>(&world, "REPLIES", |bucket| {
            let marks = bucket.iter_mut().take(WAYS as usize);
            for mark in marks.filter(|mark| **mark != 0) {
                // Of a machine that has just started it is less.
                let until = (*mark as u32).wrapping_sub(100) & flow::TICK;
                *mark = *mark & Cell::MARK | u64::from(until);
            }
        });
        answered(&mut world, &source, 0, ACK);
        let after = expires(&world);
        assert!(
            (whole..whole + 60).contains(&after),
            "{whole}, then {after}"
        );
    });
    case("known: a flow that is half open counts for a minute and no longer").holds(|| {
        for (silent, verdict) in [(55, ForwardLocal), (62, RefusedReset)] {
            let mut world = V4.world(&[POD]);
            world.delivers(&V4.segment(0, SYN), POD);
            were_silent(&world, silent);
            world.send(Xdp, &V4.segment(0, ACK), verdict);
        }
    });
    case("known: a source that shares another's place has flows of its own").holds(|| {
        let own = sharing().map(|addr| Snat::shared(addr, DEFAULT_SNAT_PORTS));
        let services = [service(&[WEB], &[REMOTE])];
        let mut world = World::with_snat(&services, own[0].clone());
        let first = connect(&mut world, 0);
        world.snat_from(own[1].clone());
        world.change(&services);
        let second = connect(&mut world, 1);
        assert_eq!([&first, &second].map(|it| addr(it).ip()), sharing());
        for _ in 0..2 {
            assert_eq!(sent(&mut world, 0, ACK), first);
            assert_eq!(sent(&mut world, 1, ACK), second);
        }
        answered(&mut world, &second, 1, ACK);
    });
    case("nat: no SYN-ACK, sent again or forged, takes a connection's replies away").holds(|| {
        let mut world = V4.world(&[REMOTE]);
        let source = connect(&mut world, 0);
        // A backend that has not got that sends again; and one that has ended its side
        // opens nothing by a port that nobody but the flow knows.
        sent(&mut world, 0, FIN | ACK);
        for flags in [SYN | ACK, ACK, FIN | ACK, SYN | ACK, ACK] {
            answered(&mut world, &source, 0, flags);
        }
    });
}

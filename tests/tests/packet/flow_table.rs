//! The tables of flows: when they are full, and on several CPUs.

use std::{
    collections::BTreeSet,
    fs,
    os::fd::{AsFd, AsRawFd},
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread,
    time::Duration,
};

use aya::maps::Array;
use lb_common::{
    Bucket, Cell, Reply, ReplyBucket,
    flow_table::{Layout, WAYS, buckets},
};
use lb_node::datapath::Records;
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};

use crate::{clear_maps::bpf, prelude::*};

/// Flows that the tables of these cases are to hold.
const FEW: u32 = 200;
/// Words of their buckets.
const FLOWS: usize = Bucket::WORDS;
const REPLIES: usize = ReplyBucket::WORDS;
/// Cells that they have for that.
const CELLS: usize = (buckets(FEW) * WAYS) as usize;

/// A world with few cells, whose backends take turns.
fn few(backends: &[&str]) -> World {
    World::small(&[service(&[WEB], backends)], FEW)
}

/// The SYN of another client than those of [`Side::client`].
fn syn(n: u32) -> Packet {
    let client = format!("192.168.56.{}:{}", 2 + n % 7, 1_024 + n);
    tcp(&client, WEB, SYN)
}

pub(crate) fn cases() {
    case("cells: connections that work stay, whatever comes, here and by nat").holds(|| {
        works_through_a_flood(POD, ForwardLocal, TcEgress);
        works_through_a_flood(REMOTE, ForwardNat, Xdp);
    });
    case("cells: two CPUs and a sweep at once lose no cell and double no flow").holds(two_cpus);
    case("cells: those that a killed agent had locked are freed by the next agent").holds(|| {
        let mut world = few(&[POD]);
        let clients = 0..40;
        clients
            .clone()
            .for_each(|n| drop(world.pod(&V4.segment(n, SYN))));
        assert_eq!(world.recorded(), (40, 40));
        // One dies while it removes a flow, and one while it removes what leads there.
        hold::<FLOWS>(&world, "FLOWS", 0, Cell::BUSY);
        hold::<REPLIES>(&world, "REPLIES", ReplyBucket::SECOND, Reply::GIVEN_UP);
        let mut sweeper = world.datapath.sweeper().unwrap();
        // Seen, freed, and what led to the flow with it.
        for _ in 0..3 {
            sweeper.sweep().unwrap();
        }
        assert_eq!(in_hand::<Bucket, FLOWS>(&world, "FLOWS"), 0);
        assert_eq!(in_hand::<ReplyBucket, REPLIES>(&world, "REPLIES"), 0);
        assert_eq!(world.datapath.records().iter().count(), 39);
        // Their clients come back, and are served.
        clients.for_each(|n| drop(world.pod(&V4.segment(n, SYN))));
        assert_eq!(world.datapath.records().iter().count(), 40);
    });
    case("cells: tables that were half made are made again, in the new size").holds(|| {
        let mut world = few(&[POD]).reopen_after(|maps, options| {
            // What a start leaves behind that is killed, or finds no memory, between two maps.
            fs::remove_file(maps.join("FLOWS")).unwrap();
            options.max_flows = 10 * FEW;
        });
        world.change(&[service(&[WEB], &[POD])]);
        (0..10 * FEW).for_each(|n| drop(world.run(&syn(n))));
        let all = (10 * FEW) as usize;
        assert_eq!(world.recorded(), (all, all));
    });
}

fn works_through_a_flood(backend: &str, verdict: Verdict, back: Hook) {
    let mut world = few(&[backend]);
    let ingress = world.ingress;
    let seen = |world: &mut World, n, flags| world.forwarded(&V4.segment(n, flags), verdict).0;
    let answer = |world: &mut World, to: &str| {
        let answer = tcp(backend, to, SYN | ACK).bytes();
        let made = world.datapath.test_run(back, &answer, ingress).unwrap();
        made.bytes != answer
    };
    let began: Vec<_> = (0..60).map(|n| seen(&mut world, n, SYN)).collect();
    for (n, from) in (0..).zip(&began) {
        assert!(answer(&mut world, from), "of an unknown flow");
        assert_eq!(seen(&mut world, n, ACK), *from);
    }
    let mut refused = 0;
    for syn in (0..3_000).map(syn) {
        let made = world.run(&syn);
        if made == syn.bytes() {
            // It found no room for its replies, which is one in hundreds of thousands.
            refused += 1;
            continue;
        }
        // The backend answers everybody, and hears no more of them. (By nat the answer is left to
        // TC: nobody knows their link addresses.)
        answer(&mut world, &endpoints(&made).0);
    }
    assert!(refused < 3, "{refused} refused");
    let (flows, replies) = world.recorded();
    assert!(flows > CELLS * 9 / 10 && flows <= CELLS, "{flows} flows");
    assert_eq!(flows, replies);
    assert_eq!(world.datapath.records().remove_stray(), 0);
    for (n, from) in (0..).zip(&began) {
        assert_eq!(seen(&mut world, n, ACK), *from, "connection {n}");
    }
}

fn two_cpus() {
    let mut world = few(&[REMOTE, POD]);
    let fd = world.datapath.descriptor(Xdp).unwrap();
    let ingress = world.ingress;
    let records = world.datapath.records();
    let over = AtomicBool::new(false);
    let (sent, restored) = (AtomicU32::new(0), AtomicU32::new(0));
    // Both send the same at once, of more clients than there is room for.
    let send = |cpu: usize| {
        let mut set = CpuSet::new();
        set.set(cpu % aya::util::nr_cpus().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &set).unwrap();
        for n in 0..5_000_u32 {
            sent.fetch_add(1, Ordering::AcqRel);
            while sent.load(Ordering::Acquire) < 2 * (n + 1) {
                thread::yield_now();
            }
            let port = 1_024 + n.wrapping_mul(2_654_435_761) % 600;
            let flags = if n % 3 == 0 { ACK } else { SYN };
            let segment = tcp(&format!("192.168.56.1:{port}"), WEB, flags);
            let (from, to) = endpoints(&run(&fd, &segment, ingress));
            if to == REMOTE {
                // Its backend answers while others come, go and take its place.
                let answer = tcp(REMOTE, &from, ACK);
                let made = run(&fd, &answer, ingress);
                if made != answer.bytes() {
                    let (from, to) = endpoints(&made);
                    assert_eq!(from, WEB);
                    assert!(to.starts_with("192.168.56.1:"), "{to}");
                    assert!((1_024..1_624).contains(&addr(&to).port()), "{to}");
                    restored.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    thread::scope(|scope| {
        let sweeper = scope.spawn(|| {
            let mut removed = 0;
            while !over.load(Ordering::Relaxed) {
                let some = records.iter().step_by(17);
                removed += some.filter(|record| records.remove(record)).count();
                removed += records.remove_stray();
                // The senders have two CPUs to themselves, mostly.
                thread::sleep(Duration::from_millis(1));
            }
            removed
        });
        let senders = [0, 1].map(|cpu| scope.spawn(move || send(cpu)));
        for sender in senders {
            sender.join().unwrap();
        }
        over.store(true, Ordering::Relaxed);
        assert!(sweeper.join().unwrap() > 100, "the sweep was in time");
    });
    let restored = restored.into_inner();
    assert!(restored > 250, "{restored} answers came to a client");
    check(&records);
    // Whatever is left to its owner is in nobody's way: all of it can be had.
    (0..5_000).for_each(|n| drop(run(&fd, &syn(n), ingress)));
    check(&records);
    assert_eq!(records.iter().count(), CELLS, "cells that are lost");
}

/// Writes a word of the first bucket whose first cell is taken.
fn hold<const WORDS: usize>(world: &World, map: &str, word: usize, new: u64) {
    let mut table: Array<_, [u64; WORDS]> = world.datapath.map(map);
    let (index, mut bucket) = (0..table.len())
        .map(|index| (index, table.get(&index, 0).unwrap()))
        .find(|(_, bucket)| bucket[0] & Cell::TAKEN != 0)
        .expect("a flow in the first cell of some bucket");
    bucket[word] = new;
    table.set(index, bucket, 0).unwrap();
}

/// How many cells are somebody's who has them in hand.
fn in_hand<B: Layout, const WORDS: usize>(world: &World, map: &str) -> usize {
    let buckets: Array<_, [u64; WORDS]> = world.datapath.map(map);
    let cells = buckets.iter().map(Result::unwrap).flat_map(|bucket| {
        let first = move |way| bucket[way * B::FIRST_STEP];
        let second = move |way| bucket[B::SECOND + way * B::SECOND_STEP];
        (0..WAYS as usize).map(move |way| (first(way), second(way)))
    });
    let in_hand = |(first, second): &(u64, u64)| {
        *first == Cell::BUSY || *first != Cell::FREE && *second == Reply::GIVEN_UP
    };
    cells.filter(in_hand).count()
}

/// That no two flows are one, nor are their replies, and that nothing leads nowhere.
#[track_caller]
fn check(records: &Records) {
    let all: Vec<_> = records.iter().collect();
    let flows: BTreeSet<_> = all.iter().map(|record| record.tuple).collect();
    assert_eq!(flows.len(), all.len(), "flows that are there twice");
    let replies: BTreeSet<_> = all.iter().filter_map(|record| record.reply).collect();
    assert_eq!(
        replies.len(),
        all.len(),
        "replies that lead to one of two flows"
    );
    assert_eq!(records.remove_stray(), 0, "replies that lead nowhere");
}

/// `union bpf_attr` for a run of a program.
#[repr(C)]
#[derive(Default)]
struct Run {
    program: u32,
    action: u32,
    len_in: u32,
    len_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    context_len_in: u32,
    context_len_out: u32,
    context_in: u64,
    context_out: u64,
    more: [u32; 4],
}

/// Runs an XDP program on a packet that comes in by an interface, on this thread's CPU; gives what
/// it made of it.
fn run(program: &impl AsFd, packet: &Packet, ingress: u32) -> Vec<u8> {
    const TEST_RUN: i64 = 10;
    let frame = packet.bytes();
    // `struct xdp_md`.
    let context = [0, frame.len() as u32, 0, ingress, 0, 0];
    let mut out = vec![0_u8; frame.len() + 256];
    let mut attributes = Run {
        program: program.as_fd().as_raw_fd().cast_unsigned(),
        len_in: frame.len() as u32,
        len_out: out.len() as u32,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        context_len_in: size_of_val(&context) as u32,
        context_in: context.as_ptr() as u64,
        ..Run::default()
    };
    bpf(TEST_RUN, &mut attributes).unwrap();
    out.truncate(attributes.len_out as usize);
    out
}

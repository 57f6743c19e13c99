//! Frontends by their short keys: each is its own service's, whoever else has the same place.

use aya::maps::HashMap;
use lb_common::{Entry, Frontend, Port, frontend_cache::Place};

use crate::prelude::*;

/// The frontend at a port of the VIP.
fn key(port: u16) -> Frontend {
    Frontend::new(addr(WEB).ip().into(), Port::new(port), 6)
}

fn at(port: u16) -> String {
    format!("192.168.56.11:{port}")
}

/// Two frontends that are looked for at one place, the lower one, which stands there, first.
fn sharing() -> [String; 2] {
    let place = |port| Place::new(&key(port)).index;
    let other = (1..=u16::MAX).find(|&port| port != 80 && place(port) == place(80));
    let mut ports = [80, other.expect("65,535 ports share 16,384 places")];
    ports.sort_unstable();
    ports.map(at)
}

/// That packets of connection `n` are counted as those of the service of its frontend.
#[track_caller]
fn expect(world: &mut World, n: u16, frontend: &str) {
    let key = key(addr(frontend).port());
    let service = world.datapath.live_image().frontends[&key].service();
    let count = |world: &World| world.datapath.service_stats(service).unwrap().packets_in;
    let before = count(world);
    for flags in [SYN, ACK, ACK] {
        world.pod(&V4.segment(n, flags).to(frontend));
    }
    assert_eq!(count(world), before + 3, "{frontend}");
}

pub(crate) fn cases() {
    case("near: a frontend that goes over to another service is that one's, or gone").holds(|| {
        let [a, b, _] = V4.pods;
        let [http, other, third, fourth] = [80, 81, 82, 83].map(at);
        let mut world = World::new(&[service(&[&http, &other], &[a]), service(&[&third], &[b])]);
        expect(&mut world, 0, &http);
        let second = service(&[&third, &http], &[b]);
        world.change(&[service(&[&other], &[a]), second.clone()]);
        expect(&mut world, 1, &http);
        expect(&mut world, 2, &other);
        world.change(&[service(&[&fourth], &[a]), second]);
        world.untouched(Xdp, &V4.segment(2, ACK).to(&other), VipPort);
    });
    case("near: of frontends with one place each is its own service's, and stays so").holds(|| {
        let [a, b, _] = V4.pods;
        let [lower, upper] = sharing();
        let services = [service(&[&lower], &[a]), service(&[&upper], &[b])];
        let mut world = World::new(&services);
        expect(&mut world, 3, &lower);
        expect(&mut world, 4, &upper);
        let mut world = world.reopen();
        world.change(&[service(&[], &[a]), services[1].clone()]);
        expect(&mut world, 5, &upper);
        world.change(&services);
        expect(&mut world, 6, &lower);
        expect(&mut world, 7, &upper);
    });
    case("near: of two frontends at one place the second is found in the map").holds(|| {
        let [a, b, _] = V4.pods;
        let [lower, upper] = sharing();
        let mut world = World::new(&[service(&[&lower], &[a]), service(&[&upper], &[b])]);
        expect(&mut world, 8, &lower);
        expect(&mut world, 9, &upper);
        // Without the map the long way finds neither.
        for (n, frontend, forwards) in [(8, lower, true), (9, upper, false)] {
            let mut map: HashMap<_, Frontend, Entry> = world.datapath.map("FRONTENDS");
            map.remove(&key(addr(&frontend).port())).unwrap();
            let ack = V4.segment(n, ACK).to(&frontend).bytes();
            assert_eq!(world.run(&ack) != ack, forwards, "{frontend}");
        }
    });
}

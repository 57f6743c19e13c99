//! What becomes of a change of which not all can be written.

use aya::maps::HashMap;
use lb_common::{Entry, Frontend, Port};
use lb_model::Service;

use crate::prelude::*;

/// Takes the room that map `FRONTENDS` has left, for as long as `meanwhile` runs.
fn without_room(world: &mut World, meanwhile: impl FnOnce(&mut World)) {
    let mut frontends: HashMap<_, Frontend, Entry> = world.datapath.map("FRONTENDS");
    let addresses = (0..=u16::MAX).map(|n| [198, 18, (n >> 8) as u8, n as u8]);
    let addresses = addresses.map(std::net::Ipv4Addr::from);
    let others = addresses.map(|addr| Frontend::new(addr.into(), Port::new(9), 6));
    let there = |it: &Frontend| frontends.insert(it, Entry::new(0, false), 0).is_ok();
    let others: Vec<_> = others.take_while(there).collect();
    meanwhile(world);
    for other in others {
        frontends.remove(&other).unwrap();
    }
}

/// What is served by a frontend before, and by two with other pods after; and a world of the
/// former, in which the latter could not be written whole.
fn failed(side: &Side) -> (World, [Service; 1], [Service; 1]) {
    let [first, others @ ..] = side.pods;
    let before = [maglev(&[side.vip], &[first])];
    let after = [maglev(&[side.vip, side.second], &others)];
    let mut world = World::new(&before);
    without_room(&mut world, |world| {
        let refused = world.try_change(&after).unwrap_err();
        assert!(refused.to_string().contains("FRONTENDS"), "{refused}");
    });
    for pod in all(&mut world, side, SYN) {
        assert!(side.pods.contains(&&pod[..]), "{pod}");
    }
    (world, before, after)
}

pub(crate) fn cases() {
    case("a change that failed midway: the next one writes what it lacked").holds(|| {
        for side in SIDES {
            let (mut world, _, after) = failed(&side);
            world.change(&after);
            let mut pods = all(&mut world, &side, SYN);
            let further = FLOWS..2 * FLOWS;
            pods.extend(further.map(|n| world.served(&side.segment(n, SYN).to(side.second))));
            let new = |pod: &String| side.pods[1..].contains(&&pod[..]);
            assert!(pods.iter().all(new), "{pods:?}");
            assert_eq!(world.change(&after).total(), 0, "written twice");
            assert_eq!(world.reopen().change(&after).total(), 0, "not written");
        }
    });
    case("a change that failed midway: taken back, it leaves nothing").holds(|| {
        for side in SIDES {
            let (mut world, before, _) = failed(&side);
            world.change(&before);
            let pods = all(&mut world, &side, SYN);
            assert_eq!(pods, vec![side.pods[0]; usize::from(FLOWS)]);
            assert_eq!(world.change(&before).total(), 0, "written twice");
            // As the maps say it, and not who wrote them.
            let mut world = world.reopen();
            let image = world.datapath.live_image();
            assert_eq!((image.backends.len(), image.frontends.len()), (1, 1));
            assert_eq!(world.change(&before).total(), 0, "not taken back");
        }
    });
}

//! Manifests that change: how soon that is in force, and what of those that are wrong.

use std::{
    net::UdpSocket,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::Background;
use serde_json::json;

use crate::{
    probe,
    scene::{Scene, VIP, assert_everyone, assert_says, rows, services, wait},
};

#[test]
fn a_change_of_endpoints_is_in_force_within_50_ms_of_the_write() {
    let scene = Scene::new();
    let service = &services()[1];
    let pods = scene.by(true);
    scene.set_endpoints([&pods[0]]);

    // Who answered last, and when the first answer of that pod came.
    let first = (String::new(), Instant::now());
    let answering = Background::run(scene.lab.node("client"), first, |shared| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let pause = Some(Duration::from_millis(20));
        socket.set_read_timeout(pause).unwrap();
        socket.connect(probe::at(VIP, 80)).unwrap();
        let mut buffer = [0; 64];
        while !shared.is_stopped() {
            // One that is lost is one of many.
            let answer = socket.send(b"who?").and_then(|_| socket.recv(&mut buffer));
            if let Ok(length) = answer {
                let pod = String::from_utf8_lossy(&buffer[..length]).into_owned();
                let mut now = shared.lock();
                if now.0 != pod {
                    *now = (pod, Instant::now());
                }
            }
            sleep(Duration::from_millis(1));
        }
        Ok(())
    });
    let mut times = Vec::new();
    for round in 1..=20 {
        let pod = &pods[round % 2];
        let written = Instant::now();
        scene.manifests.endpoints(service, [pod]).unwrap();
        wait("the other pod answers", || answering.so_far().0 == pod.name);
        times.push(answering.so_far().1 - written);
        // Changes that come by themselves, and not as one burst.
        sleep(Duration::from_millis(30));
    }
    answering.stop().unwrap();
    times.sort();
    println!("from the write to the first answer: {times:?}");
    let median = times[times.len() / 2];
    assert!(median <= Duration::from_millis(50), "{times:?}");
}

#[test]
fn an_object_with_a_mistake_stays_what_it_was_and_is_told_with_file_line_and_reason() {
    let scene = Scene::new();
    let source = || scene.status()["source"].take();
    assert_eq!(source()["current"], true);
    let names = || scene.json("services")[0]["name"].clone();
    let before = names();

    // One bad change and one good one, which alone is taken over.
    let [tcp, udp] = services();
    let file = format!("{}.yaml", tcp.name);
    let wrong = tcp.yaml().replace("port: 80\n", "port: 800000\n");
    let wrong = format!("# As in the tutorial.\n---\n{wrong}");
    scene.manifests.write(&file, &wrong).unwrap();
    wait("the manifest is refused", || source()["current"] == false);
    scene.manifests.endpoints(&udp, &scene.pods()[..1]).unwrap();
    let problems = source()["problems"].take();
    let [problem] = rows(&problems) else {
        panic!("not one problem: {problems}");
    };
    let problem = problem.as_str().unwrap();
    assert_says(problem, &[&format!("{file}:3: "), "nest-server", "800000"]);
    assert_says(&scene.says("status"), &["REFUSED", problem]);
    assert_says(&scene.agent.log(), &[problem]);

    // Where it is not even YAML, the place itself is told.
    let broken = tcp.yaml().replace("  ports:\n", "  ports: [\n");
    scene.manifests.write(&file, &broken).unwrap();
    wait("the other problem is told", || {
        let problems = source()["problems"].to_string();
        (12..=15).any(|line| problems.contains(&format!("{file}:{line}")))
    });

    assert_eq!(names(), before);
    let all = scene.pods().len() + 1;
    wait(
        "the endpoints of the other service are the new ones",
        || rows(&scene.json("backends")).len() == all,
    );
    let is_served = || {
        assert_everyone(&scene.ask_from(20_000..20_005), &scene.pods()[..1]);
        scene.answers(10);
    };
    is_served();

    // An agent that is started now keeps what is in force.
    scene.agent.kill().unwrap();
    scene.agent.restart().unwrap();
    assert_eq!(source()["current"], false);
    is_served();

    scene.manifests.service(&tcp).unwrap();
    wait("the mended manifest is in force", || {
        source()["current"] == true
    });
    assert_eq!(source()["problems"], json!([]));
    assert_everyone(&scene.ask_from(22_000..22_003), &scene.pods()[..1]);
}

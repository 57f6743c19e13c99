//! Tests a connection to a local backend that a release has forwarded without a flow entry.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    time::Duration,
};

use naru_lab::{AgentOptions, UPLINK};
use naru_tests::naru_binary;

use crate::{
    Release,
    testbed::{UpgradeTestbed, json_rows, wait_for},
};

const NODE: &str = "nuc01";
const TIMEOUT: Duration = Duration::from_secs(5);

pub fn assert_backend_can_send_first(release: Release) {
    let lab = UpgradeTestbed::new(&[]).lab;
    let pod = lab
        .topology()
        .pods
        .iter()
        .find(|pod| pod.node == NODE)
        .unwrap();
    let backend = SocketAddr::from((pod.address, 4000));
    let frontend = SocketAddr::from((Ipv4Addr::new(192, 168, 56, 11), 80));
    let listener = lab
        .netns(&pod.name)
        .run_inside(|| TcpListener::bind(backend));
    let listener = listener.unwrap().unwrap();
    let options = |program: &Path| {
        AgentOptions::new(program)
            .args([
                "--vip",
                &frontend.to_string(),
                "--backend",
                &backend.to_string(),
            ])
            .args(["--algorithm", "maglev", "--drain-window", "1"])
            .args(["--interface", UPLINK])
    };
    let mut agent = lab
        .start_agent(NODE, options(&release.binary_path()))
        .unwrap();
    let (mut client, mut server) = wait_for("a connection gets no flow entry", || {
        let connect = || TcpStream::connect_timeout(&frontend, TIMEOUT);
        let client = lab.netns("client").run_inside(connect).unwrap();
        let client = client.map_err(|error| error.to_string())?;
        let (server, _) = listener.accept().unwrap();
        let address = client.local_addr().unwrap().to_string();
        let flows = agent.run_cli_json(&["flows"]).unwrap();
        match json_rows(&flows["flows"])
            .iter()
            .find(|flow| flow.to_string().contains(&address))
        {
            Some(flow) => Err(flow.to_string()),
            None => Ok((client, server)),
        }
    });

    agent.restart_with(options(&naru_binary())).unwrap();
    agent.restart().unwrap();

    server.write_all(b"push").unwrap();
    let mut received = [0; 4];
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.read_exact(&mut received).unwrap();
    client.write_all(&received).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    server.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"push");
}

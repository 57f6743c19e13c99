//! Pushes Naru's image to a real registry on loopback, whose storage the tests then serve to their
//! kubelets.

use std::{
    fs::File,
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{files, host, image::BuiltImage};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Pushes `image` as `naru`, and returns the configuration file of the stopped registry.
pub(super) fn push_to_new_registry(image: &BuiltImage) -> Result<PathBuf> {
    let dir = host::target_dir().join("registry");
    files::remove_dir_all(&dir)?;
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .and_then(|listener| listener.local_addr())
        .context("cannot find a free port for the registry")?;
    let config = dir.join("config.yaml");
    let storage = format!(
        "{{filesystem: {{rootdirectory: {:?}}}}}",
        dir.join("storage")
    );
    files::write(
        &config,
        format!("version: 0.1\nstorage: {storage}\nhttp: {{addr: '{address}'}}\n"),
    )?;
    let log = File::create(dir.join("log")).context("cannot create the registry's log")?;
    let mut registry = Command::new("docker-registry")
        .arg("serve")
        .arg(&config)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("cannot run docker-registry")?;
    let pushed = wait_until_listening(address)
        .and_then(|()| image.push_as(&format!("{address}/naru").parse()?));
    registry.kill().and_then(|()| registry.wait())?;
    pushed.with_context(|| format!("see {}/log", dir.display()))?;
    Ok(config)
}

fn wait_until_listening(address: SocketAddr) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while TcpStream::connect(address).is_err() {
        ensure!(Instant::now() < deadline, "the registry does not start");
        sleep(Duration::from_millis(50));
    }
    Ok(())
}

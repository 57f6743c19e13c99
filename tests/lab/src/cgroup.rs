//! A cgroup of a lab's: the processes of one node, which its agent serves at their sockets.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::{
    error::{Error, Result},
    host_command::run,
    wait::until,
};

/// Processes are in a cgroup below the node's own: version 2 allows them in leaves only.
const LEAF: &str = "system";
/// How long a process may take to be gone after it was killed.
const PATIENCE: Duration = Duration::from_secs(10);

/// A cgroup. It is removed with its lab.
#[derive(Clone, Debug)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Makes one below the root of cgroup2.
    pub(crate) fn make(name: &str) -> Result<Self> {
        let root = root()?.ok_or_else(|| Error::new("cgroup2", "is not mounted"))?;
        let path = root.join(name);
        let leaf = path.join(LEAF);
        fs::create_dir_all(&leaf).map_err(Error::io(leaf.display()))?;
        Ok(Self(path))
    }

    /// Makes it below the root of each other hierarchy as well, for a kubelet.
    pub(crate) fn make_everywhere(name: &str) -> Result<Self> {
        for root in roots()? {
            let path = root.join(name);
            fs::create_dir_all(&path).map_err(Error::io(path.display()))?;
            // Version 1 takes no process before it is said where that may run.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let (all, own) = (root.join(file), path.join(file));
                if let Ok(text) = fs::read_to_string(&all) {
                    fs::write(&own, text).map_err(Error::io(own.display()))?;
                }
            }
        }
        Self::make(name)
    }

    /// Its directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Takes a process in.
    pub fn take(&self, pid: u32) -> Result<()> {
        let file = self.procs();
        fs::write(&file, pid.to_string()).map_err(Error::io(file.display()))
    }

    /// Has a shell run these lines in it; gives what they print.
    pub fn run(&self, mut shell: Command, lines: &str) -> Result<String> {
        let all = format!("echo $$ > {}\n{lines}", self.procs().display());
        run(shell.args(["-ec", &all]))
    }

    /// All processes in it and below it.
    pub(crate) fn processes(&self) -> Vec<u32> {
        let mut found = Vec::new();
        let mut left = vec![self.0.clone()];
        while let Some(dir) = left.pop() {
            let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            found.extend(text.lines().filter_map(|it| it.parse::<u32>().ok()));
            left.extend(children(&dir));
        }
        found
    }

    /// Removes what a kubelet has made below it, once all processes in it are gone: a kubelet that
    /// starts would take three seconds for each.
    pub(crate) fn clear(&self) -> Result<()> {
        until(PATIENCE, || match &self.processes()[..] {
            [] => Ok(()),
            left => {
                let reason = format!("has processes: {left:?}");
                Err(Error::new(self.0.display(), reason))
            }
        })?;
        let name = self.0.file_name().unwrap_or_default();
        for root in roots()? {
            let below = children(&root.join(name)).into_iter();
            let mut made = below.filter(|it| !it.ends_with(LEAF));
            made.try_for_each(|it| remove(&it))?;
        }
        Ok(())
    }

    /// The file that takes processes in.
    pub fn procs(&self) -> PathBuf {
        self.0.join(LEAF).join("cgroup.procs")
    }
}

/// Removes a cgroup with all that are below it, once their processes have ended.
pub(crate) fn remove(path: &Path) -> Result<()> {
    children(path).iter().try_for_each(|it| remove(it))?;
    until(PATIENCE, || match fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::io(format!("removing {}", path.display()))(error))
        }
        _ => Ok(()),
    })
}

fn children(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let dirs = entries.filter(|it| it.file_type().is_ok_and(|it| it.is_dir()));
    dirs.map(|it| it.path()).collect()
}

/// Where cgroup2 is mounted, if it is.
fn root() -> Result<Option<PathBuf>> {
    Ok(mounted(|kind| kind == "cgroup2")?.into_iter().next())
}

/// Where hierarchies of any version are mounted.
pub(crate) fn roots() -> Result<Vec<PathBuf>> {
    mounted(|kind| kind.starts_with("cgroup"))
}

fn mounted(of: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    const MOUNTS: &str = "/proc/mounts";
    let mounts = fs::read_to_string(MOUNTS).map_err(Error::io(MOUNTS))?;
    let places = mounts.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let place = fields.next()?;
        of(fields.next()?).then(|| PathBuf::from(place))
    });
    Ok(places.collect())
}

//! The machine that this runs on: paths, rights, commands.

use std::{
    env,
    ffi::OsStr,
    fs,
    io::{self, IsTerminal},
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::OnceLock,
};

use anyhow::{Context, Result, bail};
pub(crate) use ebpf_toolchain::find;

use crate::files;

/// What this process may do on the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Privilege {
    /// It is root.
    Root,
    /// It may become root through sudo.
    Sudo,
    /// Neither.
    None,
}

/// The root of the workspace that cargo runs this from. It is asked for when this runs: a
/// checkout may have been moved or copied since this was built.
pub(crate) fn root() -> &'static Path {
    static ROOT: OnceLock<PathBuf> = OnceLock::new();
    ROOT.get_or_init(|| match env::var_os("CARGO_MANIFEST_DIR") {
        Some(own) => Path::new(&own).parent().unwrap_or(Path::new(".")).into(),
        None => env::current_dir().unwrap_or_default(),
    })
}

/// Where cargo builds to.
pub(crate) fn target() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root().join(dir),
        None => root().join("target"),
    }
}

/// Where downloads are kept for this user; made where it is not there.
pub(crate) fn cache() -> Result<PathBuf> {
    let dir = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| env::home_dir().map(|home| home.join(".cache")))
        .context("there is no home directory for the cache; set XDG_CACHE_HOME")?
        .join("naru");
    files::make(&dir)?;
    Ok(dir)
}

/// The cargo that runs this, in the workspace's root.
pub(crate) fn cargo(verb: &str) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root()).arg(verb);
    // Cargo describes this package to us so. Some build scripts run again, and with them a quarter
    // of the build, where that differs from what a cargo that was typed by hand says.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo
}

/// Builds the agent and the lab as tests and demonstrations run them, and gives the directory
/// where they are. All use this one build, with the features of the whole workspace: cargo would
/// compile most dependencies anew for other features.
pub(crate) fn programs() -> Result<PathBuf> {
    status(cargo("build").args(["--workspace", "--bin", "naru", "--bin", "naru-lab"]))?;
    Ok(target().join("debug"))
}

/// Builds optimised programs, as users get them, and gives the directory where they are.
pub(crate) fn release(packages: &[&str]) -> Result<PathBuf> {
    let mut build = cargo("build");
    build.arg("--release");
    for package in packages {
        build.args(["-p", package]);
    }
    status(&mut build)?;
    Ok(target().join("release"))
}

/// Lets this thread, and all that it starts, run only while a core has nothing else to do.
pub(crate) fn idle() -> Result<()> {
    let thread = Path::new("/proc/thread-self").read_link();
    let thread = thread.context("cannot read /proc/thread-self")?;
    let mut chrt = Command::new("chrt");
    status(chrt.args(["--idle", "--pid", "0"]).args(thread.file_name()))
}

/// Runs a command whose output the user is to see.
pub(crate) fn status(command: &mut Command) -> Result<()> {
    let name = shown(command);
    let status = command
        .status()
        .with_context(|| format!("cannot run `{name}`"))?;
    if !status.success() {
        bail!("`{name}` failed: {status}");
    }
    Ok(())
}

/// Lets a command take the place of this process, which hands on terminal, signals and exit status
/// as they are.
pub(crate) fn exec(command: &mut Command) -> Result<ExitCode> {
    let error = command.exec();
    Err(error).with_context(|| format!("cannot run `{}`", shown(command)))
}

/// What a command prints, if it succeeds.
pub(crate) fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The first line that a command prints about itself.
pub(crate) fn version(program: &str, args: &[&str]) -> Option<String> {
    output(program, args)?.lines().next().map(Into::into)
}

/// Whether this is root. `/proc/self` belongs to the effective user.
pub(crate) fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|me| me.uid() == 0)
}

/// Finds out, once, whether root's rights can be had; on a terminal sudo may ask.
pub(crate) fn privilege() -> Privilege {
    static PRIVILEGE: OnceLock<Privilege> = OnceLock::new();
    *PRIVILEGE.get_or_init(|| {
        if is_root() {
            Privilege::Root
        } else if find("sudo").is_some() && (output("sudo", &["-n", "true"]).is_some() || ask()) {
            Privilege::Sudo
        } else {
            Privilege::None
        }
    })
}

fn ask() -> bool {
    let ask = || Command::new("sudo").arg("-v").status();
    io::stdin().is_terminal()
        && io::stderr().is_terminal()
        && ask().is_ok_and(|status| status.success())
}

/// Does a program need root, it runs through this: nothing for root, else sudo.
pub(crate) fn as_root(program: &Path) -> Result<Command> {
    match privilege() {
        Privilege::Root => Ok(Command::new(program)),
        Privilege::Sudo => {
            let mut sudo = Command::new("sudo");
            sudo.arg("-E").arg(program);
            Ok(sudo)
        }
        Privilege::None => bail!(
            "{} needs root: run this as root, or install sudo and allow it",
            program.display()
        ),
    }
}

/// A command that changes the machine, by sudo where this is not root.
pub(crate) fn by_root(program: &str) -> Command {
    if is_root() {
        return Command::new(program);
    }
    // Not -E: sudo may refuse that, and packages need none of our environment.
    let mut sudo = Command::new("sudo");
    sudo.arg(program);
    sudo
}

/// A command as one types it.
pub(crate) fn shown(command: &Command) -> String {
    let program = match env::var_os("CARGO") {
        Some(cargo) if cargo == command.get_program() => OsStr::new("cargo"),
        _ => command.get_program(),
    };
    let words = [program].into_iter().chain(command.get_args());
    let words = words.map(|word| word.to_string_lossy());
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_shown_as_one_types_it() {
        let mut install = by_root("apt-get");
        install.args(["install", "wrk"]);
        let sudo = if is_root() { "" } else { "sudo " };
        assert_eq!(shown(&install), format!("{sudo}apt-get install wrk"));
    }
}

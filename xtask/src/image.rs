//! `cargo xtask image`: builds the container image for the agent and the controller.

use std::{
    collections::BTreeSet,
    fmt,
    path::PathBuf,
    process::{Command, ExitCode},
    str::FromStr,
};

use anyhow::{Result, ensure};

use crate::{
    arch::Arch,
    files, host,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Builds the container image as target/image/naru.tar, from deploy/Containerfile, without a daemon.
The default name is the one that deploy/ uses, which cannot be pulled.

Examples:
  # Push the image to your registry, tagged with the version.
  cargo xtask image --name registry.lan/naru --push
  # Build one index for both architectures.
  cargo xtask image --arch amd64,arm64
  # Import the image on a node of k3s, or on all nodes of kind.
  cargo xtask image && k3s ctr images import target/image/naru.tar
  cargo xtask image && kind load image-archive target/image/naru.tar";

/// The tasks whose prerequisites must be installed to build the image.
pub(crate) const SETUP_TASKS: &[Task] = &[Task::Build, Task::Image];

/// Command-line options of `cargo xtask image`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The image's name. The default tag is Naru's version
    #[arg(long, value_name = "NAME[:TAG]", default_value = UNPUBLISHED_REPOSITORY)]
    name: ImageName,
    /// Push the image, with the credentials of `buildah login` or `docker login`
    #[arg(long, requires = "name")]
    push: bool,
    /// The architectures to build; several produce a multi-architecture index in an OCI archive
    #[arg(long, value_enum, value_delimiter = ',', default_value = Arch::HOST.name())]
    arch: Vec<Arch>,
}

/// The repository that `deploy/` and the Helm chart refer to.
pub(crate) const UNPUBLISHED_REPOSITORY: &str = "naru.invalid/naru";

/// The name of a container image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageName {
    pub(crate) repository: String,
    pub(crate) tag: String,
}

impl FromStr for ImageName {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // A colon before a slash separates the registry's port.
        let parts = text.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = parts.unwrap_or((text, env!("CARGO_PKG_VERSION")));
        let is_valid = |part: &str, punctuation: &str| {
            part.starts_with(|first: char| first.is_ascii_alphanumeric())
                && (part.chars()).all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
        };
        ensure!(
            is_valid(repository, "._-/:")
                && repository == repository.to_lowercase()
                && is_valid(tag, "._-"),
            "this is no image name; write one in lower case, such as registry.lan/naru"
        );
        Ok(Self {
            repository: repository.to_owned(),
            tag: tag.to_owned(),
        })
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.repository, self.tag)
    }
}

impl ImageName {
    /// Returns whether the registry is on this machine, where container runtimes accept plain HTTP too.
    fn is_on_loopback(&self) -> bool {
        let host = self.repository.split(['/', ':']).next();
        matches!(host, Some("localhost" | "127.0.0.1"))
    }
}

/// An image in the private storage of buildah.
pub(crate) struct BuiltImage {
    name: ImageName,
    is_index: bool,
}

/// Runs `cargo xtask image`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let tasks = args
        .arch
        .iter()
        .flat_map(|arch| Task::for_arch(*arch))
        .chain(SETUP_TASKS);
    setup::ensure_prerequisites(&tasks.copied().collect::<Vec<_>>())?;
    let architectures = args.arch.iter().copied().collect();
    let image = BuiltImage::build(&args.name, &architectures)?;
    println!("image: {}", image.write_archive()?.display());
    if args.push {
        image.push()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds the image for the host architecture under the name that `deploy/` uses.
pub(crate) fn build_default_image() -> Result<BuiltImage> {
    BuiltImage::build(&UNPUBLISHED_REPOSITORY.parse()?, &[Arch::HOST].into())
}

impl BuiltImage {
    /// Builds the image `name` for the given architectures, in place of any earlier image.
    pub(crate) fn build(name: &ImageName, architectures: &BTreeSet<Arch>) -> Result<Self> {
        // buildah does not overwrite an existing archive. An interrupted build leaves read-only layers.
        make_layers_removable()?;
        files::remove_dir_all(&image_dir())?;
        let is_index = architectures.len() > 1;
        for arch in architectures {
            // The build context holds only the binary, so that buildah reads nothing else.
            let context_dir = image_dir().join(arch.name());
            let naru = arch.build_static_naru(&name.repository)?;
            files::copy(&naru, &context_dir.join("naru"))?;
            let mut bud = buildah_command();
            bud.args(["bud", "--isolation", "chroot"])
                .arg(if is_index { "--manifest" } else { "--tag" })
                .arg(name.to_string())
                .arg(format!("--platform=linux/{}", arch.name()))
                // A fixed timestamp makes the image reproducible.
                .args(["--timestamp", "0", "-f"])
                .arg(host::workspace_root().join("deploy/Containerfile"));
            host::run_command(bud.arg(&context_dir))?;
        }
        make_layers_removable()?;
        let name = name.clone();
        Ok(Self { name, is_index })
    }

    /// Writes the image to an archive, and returns its path.
    pub(crate) fn write_archive(&self) -> Result<PathBuf> {
        // Older tools read only the Docker archive format, but that format has no multi-architecture
        // index.
        let format = if self.is_index { "oci" } else { "docker" };
        let archive = image_dir().join("naru.tar");
        let destination = format!("{format}-archive:{}:{}", archive.display(), self.name);
        self.copy_to(&destination, &[])?;
        Ok(archive)
    }

    /// Pushes the image to the registry in its name.
    pub(crate) fn push(&self) -> Result<()> {
        self.push_as(&self.name)
    }

    /// Pushes the image to the registry in `name`.
    pub(crate) fn push_as(&self, name: &ImageName) -> Result<()> {
        let verify = format!("--tls-verify={}", !name.is_on_loopback());
        self.copy_to(&format!("docker://{name}"), &[&verify])?;
        println!("pushed: {name}");
        Ok(())
    }

    fn copy_to(&self, destination: &str, options: &[&str]) -> Result<()> {
        let mut push = buildah_command();
        match self.is_index {
            true => push.args(["manifest", "push", "--all"]),
            false => push.arg("push"),
        };
        push.arg("--quiet").args(options);
        host::run_command(push.arg(self.name.to_string()).arg(destination))
    }
}

fn image_dir() -> PathBuf {
    host::target_dir().join("image")
}

/// Lets an ordinary user remove buildah's storage, in the next build or with `cargo clean`. The `vfs`
/// driver gives each layer's directory the mode 0555.
fn make_layers_removable() -> Result<()> {
    let layers = image_dir().join("store/vfs/dir");
    if !layers.is_dir() {
        return Ok(());
    }
    host::run_command(Command::new("chmod").args(["-R", "u+w"]).arg(layers))
}

/// Returns a `buildah` command with private storage. Uses the `vfs` driver, which works
/// on any file system.
fn buildah_command() -> Command {
    let dir = image_dir();
    let mut buildah = Command::new("buildah");
    buildah
        .args(["--storage-driver", "vfs", "--root"])
        .arg(dir.join("store"))
        .arg("--runroot")
        .arg(dir.join("run"));
    buildah
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_name_gets_the_version_as_its_default_tag() {
        let parse = |text: &str| text.parse::<ImageName>().map(|name| name.to_string()).ok();
        let tagged = format!("localhost:5000/naru:{}", env!("CARGO_PKG_VERSION"));
        assert_eq!(parse("localhost:5000/naru"), Some(tagged));
        assert_eq!(parse("lan/naru:1").as_deref(), Some("lan/naru:1"));
        for text in ["", "Lan/naru", "lan/naru:", "lan/naru\n", "-x"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}

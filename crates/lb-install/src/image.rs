//! Makes the container image, which holds nothing but the static program.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use object::{
    Architecture, Endianness, Object,
    elf::PT_INTERP,
    read::elf::{ElfFile64, ProgramHeader},
};
use serde_json::json;
use sha2::{Digest, Sha256};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The repository of loaded images. No registry can exist under `.invalid` (RFC 6761), so a node that lacks
/// the image pulls no stranger's.
pub(super) const REPOSITORY: &str = "naru.invalid/naru";
const TAG_HASH_DIGITS: usize = 12;

/// The static programs, by the name that Kubernetes has for their architecture.
#[derive(Default)]
pub(super) struct Programs(BTreeMap<&'static str, Vec<u8>>);

impl Programs {
    /// Reads `files`, and this process's own program if it is static and none of them replaces it.
    pub(super) fn read(files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut programs = Self::default();
        for file in files {
            let (architecture, program) = read_static_program(file)
                .with_context(|| format!("--program {}", file.display()))?;
            let earlier = programs.0.insert(architecture, program);
            ensure!(
                earlier.is_none(),
                "--program names two files for {architecture}"
            );
        }
        // The check of the nodes reports it if they need this program, and it cannot serve them.
        let own = env::current_exe().context("this program's file cannot be found")?;
        if let Ok((architecture, program)) = read_static_program(&own) {
            programs.0.entry(architecture).or_insert(program);
        }
        Ok(programs)
    }

    pub(super) fn supports(&self, architecture: &str) -> bool {
        self.0.contains_key(architecture)
    }

    /// Returns the name of the image for nodes of `architectures`. Its tag follows the programs' content, so
    /// that a rebuilt program replaces the pods.
    pub(super) fn name_image(&self, architectures: &BTreeSet<&str>) -> String {
        let used = self.0.iter().filter(|(it, _)| architectures.contains(*it));
        let hashes: String = used.map(|(_, program)| hash_to_hex(program)).collect();
        let hash: String = hash_to_hex(hashes.as_bytes())
            .chars()
            .take(TAG_HASH_DIGITS)
            .collect();
        format!("{REPOSITORY}:{VERSION}-{hash}")
    }

    /// Returns an archive in the format of `docker save`, which every version of containerd imports.
    pub(super) fn build_archive(&self, architecture: &str, name: &str) -> anyhow::Result<Vec<u8>> {
        let program = self.0.get(architecture);
        let layer = pack_files(&[("naru", program.context("no program suits the node")?)])?;
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": { "Entrypoint": ["/naru"] },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", hash_to_hex(&layer))] },
        });
        let manifest =
            json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
        Ok(pack_files(&[
            ("layer.tar", &layer),
            ("config.json", config.to_string().as_bytes()),
            ("manifest.json", manifest.to_string().as_bytes()),
        ])?)
    }
}

/// Returns whether [`Programs::name_image`] has made `name`.
pub(super) fn is_loaded_image(name: &str) -> bool {
    let tag = name
        .strip_prefix(REPOSITORY)
        .and_then(|it| it.strip_prefix(':'));
    let hash = tag.and_then(|tag| Some(tag.rsplit_once('-')?.1));
    hash.is_some_and(|it| it.len() == TAG_HASH_DIGITS && it.chars().all(|c| c.is_ascii_hexdigit()))
}

/// Returns the name of an image in a registry, with this program's version as its tag if it has none.
pub(super) fn add_default_tag(name: &str) -> String {
    // A colon before a slash separates the registry's port.
    match name.rsplit('/').next().is_some_and(|it| it.contains(':')) {
        true => name.to_owned(),
        false => format!("{name}:{VERSION}"),
    }
}

fn read_static_program(file: &Path) -> anyhow::Result<(&'static str, Vec<u8>)> {
    const REMEDY: &str = "take the program of a package, or use `cargo xtask install`";
    let program = fs::read(file)?;
    let Ok(elf) = ElfFile64::<Endianness>::parse(&*program) else {
        bail!("this is no 64-bit program for Linux; {REMEDY}");
    };
    let mut segments = elf.elf_program_headers().iter();
    ensure!(
        !segments.any(|segment| segment.p_type(elf.endian()) == PT_INTERP),
        "it needs shared libraries, which the image lacks; {REMEDY}"
    );
    let architecture = match elf.architecture() {
        Architecture::X86_64 => "amd64",
        Architecture::Aarch64 => "arm64",
        _ => bail!("it is neither for x86-64 nor for arm64"),
    };
    Ok((architecture, program))
}

/// Returns a tar archive that depends on nothing but `files`.
fn pack_files(files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, *content)?;
    }
    archive.into_inner()
}

fn hash_to_hex(bytes: &[u8]) -> String {
    let digest = Sha256::digest(bytes);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
impl Programs {
    pub(super) fn from_contents(programs: &[(&'static str, &str)]) -> Self {
        let programs = programs.iter();
        Self(
            programs
                .map(|(it, text)| (*it, text.as_bytes().to_vec()))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_tag_follows_only_the_programs_that_the_nodes_need() {
        let name = |programs| Programs::from_contents(programs).name_image(&["amd64"].into());
        let first = name(&[("amd64", "a")]);
        assert_eq!(name(&[("amd64", "a"), ("arm64", "b")]), first);
        assert_ne!(name(&[("amd64", "b")]), first);
        assert!(is_loaded_image(&first) && !is_loaded_image(&add_default_tag(REPOSITORY)));
    }

    #[test]
    fn an_image_keeps_its_tag_or_digest_and_a_port_is_neither() {
        for name in ["lan/naru:1", "lan/naru@sha256:00"] {
            assert_eq!(add_default_tag(name), name);
        }
        assert_eq!(
            add_default_tag("lan:5000/naru"),
            format!("lan:5000/naru:{VERSION}")
        );
    }

    #[test]
    fn a_script_or_a_program_with_shared_libraries_is_refused() {
        for (file, cause) in [
            ("/bin/sh", "shared libraries"),
            ("/etc/passwd", "no 64-bit"),
        ] {
            let error = Programs::read(&[file.into()]).err().unwrap();
            assert!(format!("{error:#}").contains(cause), "{error:#}");
        }
    }
}

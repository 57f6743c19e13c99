//! Writes the lab's images as plain files, for nodes that run outside the lab.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::PoisonError,
};

use super::{ImageSources, ImageStore, content::CONTROL_PLANE_PROGRAMS};
use crate::error::{Error, Result};

/// The images that the commands of docs/testbed.md pull, besides those of the control plane.
const OTHER_IMAGES: [&str; 5] = ["coredns", "flannel", "flannel-cni-plugin", "nginx", "pause"];

/// Writes the images of a kubeadm cluster with Flannel into the new directory `dir`: each blob under its
/// digest, and each manifest also under the last part of its image's name.
pub fn export_kubeadm_images(kubernetes_binary_dir: &Path, dir: &Path) -> Result<()> {
    // None of these images contains `naru-lab` or Naru.
    let sources = ImageSources {
        lab_binary: PathBuf::new(),
        kubernetes_binary_dir: kubernetes_binary_dir.to_owned(),
        naru_image_archive: PathBuf::new(),
    };
    let store = ImageStore::new(dir.join("store"), sources)?;
    let link = |file: &Path, name: &str| {
        let path = dir.join(name);
        fs::hard_link(file, &path).map_err(Error::io(path.display()))
    };
    for name in CONTROL_PLANE_PROGRAMS.into_iter().chain(OTHER_IMAGES) {
        link(&store.build_manifest(name, "latest")?.path, name)?;
    }
    let blobs = store.blobs.lock().unwrap_or_else(PoisonError::into_inner);
    let mut by_digest = blobs.iter().filter(|(key, blob)| **key == blob.digest);
    by_digest.try_for_each(|(digest, blob)| link(&blob.path, digest))
}

//! Builds the container images that the lab's nodes pull. Each image is assembled from the host's
//! binaries on its first pull.
//!
//! | image | program |
//! |---|---|
//! | `nginx` | nginx, which responds with the pod's name |
//! | `ingress-nginx/controller` | nginx, configured by Ingress objects |
//! | `postgres` | PostgreSQL |
//! | `busybox`, `curl` and other tools | a shell |
//! | `agnhost`, `coredns`, `echo-basic`, `metrics-server`, `naru`, MetalLB's and kubeadm's images | the real program |
//! | `hpa-example` | the lab's web server, with 2 ms of CPU time per request |
//! | any other | the lab's web server, which responds with the pod's name |

mod content;
mod layer;
mod serve;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use serde_json::{Value, json};

pub(crate) use self::serve::REGISTRY_ADDRESS;
use self::{
    content::{ImageSpec, RELEASE_LAYER},
    layer::{Blob, Layer},
};
use crate::error::{Error, Result};

/// The media type of an OCI image manifest.
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Builds OCI images on demand and caches their blobs.
#[derive(Debug)]
pub(crate) struct ImageStore {
    /// The directory that holds the blob files.
    dir: PathBuf,
    sources: ImageSources,
    /// All blobs, by digest. Layers are also stored under their layer name.
    blobs: Mutex<BTreeMap<String, Blob>>,
}

/// Paths of the image contents that do not come from Debian packages.
#[derive(Clone, Debug)]
pub(crate) struct ImageSources {
    /// The path of the `naru-lab` binary.
    pub(crate) lab_binary: PathBuf,
    /// The directory that holds `agnhost`, `coredns` and the other Kubernetes binaries.
    pub(crate) kubernetes_binary_dir: PathBuf,
    /// The tar archive of Naru's container image.
    pub(crate) naru_image_archive: PathBuf,
    pub(crate) pullable_naru: PullableNaru,
}

/// What the registry serves under the names that end in `naru`.
#[derive(Clone, Debug)]
pub enum PullableNaru {
    /// The image of this checkout, under every tag.
    Current,
    /// No image.
    Nothing,
    /// Only the program of an earlier release, under one tag.
    Release {
        /// The tag in the release's manifests.
        tag: &'static str,
        /// The path of the program, which may need the host's libraries.
        program: PathBuf,
    },
}

impl ImageStore {
    pub(crate) fn new(dir: PathBuf, sources: ImageSources) -> Result<Self> {
        fs::create_dir_all(&dir).map_err(Error::io(dir.display()))?;
        Ok(Self {
            dir,
            sources,
            blobs: Mutex::default(),
        })
    }

    /// Returns the blob with this digest.
    fn find_blob(&self, digest: &str) -> Result<Blob> {
        let blobs = self.blobs.lock().unwrap_or_else(PoisonError::into_inner);
        let found = blobs.get(digest).cloned();
        found.ok_or_else(|| Error::new(digest, "does not belong to any image"))
    }

    /// Builds the manifest of an image, and any of its layers that are not cached yet.
    fn build_manifest(&self, name: &str, tag: &str) -> Result<Blob> {
        // Hold the lock while building, because concurrent pulls need the same layers.
        let mut blobs = self.blobs.lock().unwrap_or_else(PoisonError::into_inner);
        let is_naru = name.rsplit('/').next() == Some("naru");
        let (config, layers) = match is_naru.then_some(&self.sources.pullable_naru) {
            None => self.build_image(&mut blobs, name, tag)?,
            Some(PullableNaru::Current) => self.unpack_naru_image()?,
            Some(PullableNaru::Release { tag: own, program }) if *own == tag => {
                if !blobs.contains_key(RELEASE_LAYER) {
                    let layer = Layer::default().add_binary(program, "/naru")?;
                    let blob = layer.write_blob(&self.dir.join("release.tar"))?;
                    blobs.insert(RELEASE_LAYER.to_owned(), blob);
                }
                self.build_image(&mut blobs, name, tag)?
            }
            Some(_) => {
                return Err(Error::new(
                    format!("{name}:{tag}"),
                    "is not in the registry",
                ));
            }
        };
        let descriptor = |kind: &str, blob: &Blob| {
            let kind = format!("application/vnd.oci.image.{kind}");
            json!({ "mediaType": kind, "digest": blob.digest, "size": blob.size })
        };
        let layer_descriptors = layers.iter().map(|layer| descriptor("layer.v1.tar", layer));
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "config": descriptor("config.v1+json", &config),
            "layers": layer_descriptors.collect::<Vec<_>>(),
        });
        let manifest = Blob::write_json(&self.dir, &manifest)?;
        for blob in layers.into_iter().chain([config, manifest.clone()]) {
            blobs.insert(blob.digest.clone(), blob);
        }
        Ok(manifest)
    }

    /// Builds the config blob and the layers of an image from the host's binaries.
    fn build_image(
        &self,
        blobs: &mut BTreeMap<String, Blob>,
        name: &str,
        tag: &str,
    ) -> Result<(Blob, Vec<Blob>)> {
        let image = ImageSpec::for_name(name);
        let mut layers = Vec::new();
        for name in image.layers {
            if !blobs.contains_key(*name) {
                let ImageSources {
                    lab_binary,
                    kubernetes_binary_dir,
                    ..
                } = &self.sources;
                let layer = content::build_layer(name, lab_binary, kubernetes_binary_dir)?;
                let blob = layer.write_blob(&self.dir.join(format!("{name}.tar")))?;
                blobs.insert((*name).to_owned(), blob);
            }
            layers.extend(blobs.get(*name).cloned());
        }
        let digests: Vec<&str> = layers.iter().map(|layer| &*layer.digest).collect();
        let config = json!({
            "architecture": "amd64",
            "os": "linux",
            "config": {
                "Entrypoint": image.entrypoint,
                "Cmd": image.command,
                "Env": ["PATH=/usr/local/bin:/usr/bin", format!("VERSION={tag}")],
                "StopSignal": image.stop_signal,
            },
            "rootfs": { "type": "layers", "diff_ids": digests },
        });
        Ok((Blob::write_json(&self.dir, &config)?, layers))
    }

    /// Unpacks the archive of Naru's image, and returns its config blob and layers.
    fn unpack_naru_image(&self) -> Result<(Blob, Vec<Blob>)> {
        let (archive, dir) = (&self.sources.naru_image_archive, self.dir.join("naru"));
        let io_error = || Error::io(archive.display());
        let file = File::open(archive).map_err(io_error())?;
        tar::Archive::new(file).unpack(&dir).map_err(io_error())?;
        let text = fs::read_to_string(dir.join("manifest.json")).map_err(io_error())?;
        let manifest: Value = serde_json::from_str(&text).unwrap_or_default();
        let blob = |name: &Value| Blob::from_file(dir.join(name.as_str().unwrap_or_default()));
        let layers = manifest[0]["Layers"].as_array().into_iter().flatten();
        Ok((
            blob(&manifest[0]["Config"])?,
            layers.map(blob).collect::<Result<_>>()?,
        ))
    }
}

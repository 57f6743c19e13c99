//! The images that the lab's nodes pull. They are made of programs of this machine, when a node first
//! asks for them.
//!
//! | image | program |
//! |---|---|
//! | `nginx` | nginx, which answers with the pod's name |
//! | `ingress-nginx/controller` | nginx, configured by Ingress objects |
//! | `postgres` | PostgreSQL |
//! | `busybox`, `curl` and other tools | a shell |
//! | `agnhost`, `coredns`, `echo-basic`, `metrics-server`, `naru`, MetalLB's two | the program itself |
//! | `hpa-example` | as any other, with some milliseconds of work for each request |
//! | any other | a web server that answers with the pod's name |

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

pub(crate) use self::serve::ADDRESS;
use self::{content::Image, layer::Blob};
use crate::error::{Error, Result};

/// The kind of a manifest.
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Images by name.
#[derive(Debug)]
pub(crate) struct Images {
    /// Where all their files are.
    dir: PathBuf,
    programs: Programs,
    /// All files by digest, and layers by name, too.
    blobs: Mutex<BTreeMap<String, Blob>>,
}

/// Where programs are that do not come from Debian.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    /// `naru-lab`.
    pub(crate) lab: PathBuf,
    /// The directory with `agnhost`, `coredns` and others.
    pub(crate) cluster: PathBuf,
    /// The archive of Naru's image.
    pub(crate) naru: PathBuf,
}

impl Images {
    pub(crate) fn new(dir: PathBuf, programs: Programs) -> Result<Self> {
        fs::create_dir_all(&dir).map_err(Error::io(dir.display()))?;
        Ok(Self {
            dir,
            programs,
            blobs: Mutex::default(),
        })
    }

    /// What has this digest.
    fn blob(&self, digest: &str) -> Result<Blob> {
        let blobs = self.blobs.lock().unwrap_or_else(PoisonError::into_inner);
        let found = blobs.get(digest).cloned();
        found.ok_or_else(|| Error::new(digest, "is of no image"))
    }

    /// The manifest of an image, which is made where there is none yet.
    fn manifest(&self, name: &str, tag: &str) -> Result<Blob> {
        // One at a time: the next one needs the same layers.
        let mut blobs = self.blobs.lock().unwrap_or_else(PoisonError::into_inner);
        let (config, layers) = match name.rsplit('/').next() == Some("naru") {
            true => self.unpack()?,
            false => self.make(&mut blobs, name, tag)?,
        };
        let part = |kind: &str, it: &Blob| {
            let kind = format!("application/vnd.oci.image.{kind}");
            json!({ "mediaType": kind, "digest": it.digest, "size": it.size })
        };
        let parts = layers.iter().map(|it| part("layer.v1.tar", it));
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": part("config.v1+json", &config),
            "layers": parts.collect::<Vec<_>>(),
        });
        let manifest = Blob::write(&self.dir, &manifest)?;
        for blob in layers.into_iter().chain([config, manifest.clone()]) {
            blobs.insert(blob.digest.clone(), blob);
        }
        Ok(manifest)
    }

    /// The configuration and the layers of an image that the lab makes.
    fn make(
        &self,
        blobs: &mut BTreeMap<String, Blob>,
        name: &str,
        tag: &str,
    ) -> Result<(Blob, Vec<Blob>)> {
        let image = Image::named(name);
        let mut layers = Vec::new();
        for name in image.layers {
            if !blobs.contains_key(*name) {
                let Programs { lab, cluster, .. } = &self.programs;
                let layer = content::layer(name, lab, cluster)?;
                let blob = layer.write(&self.dir.join(format!("{name}.tar")))?;
                blobs.insert((*name).to_owned(), blob);
            }
            layers.extend(blobs.get(*name).cloned());
        }
        let digests: Vec<&str> = layers.iter().map(|it| &*it.digest).collect();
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
        Ok((Blob::write(&self.dir, &config)?, layers))
    }

    /// The same of Naru's image, which is there as an archive.
    fn unpack(&self) -> Result<(Blob, Vec<Blob>)> {
        let (archive, dir) = (&self.programs.naru, self.dir.join("naru"));
        let failed = || Error::io(archive.display());
        let file = File::open(archive).map_err(failed())?;
        tar::Archive::new(file).unpack(&dir).map_err(failed())?;
        let text = fs::read_to_string(dir.join("manifest.json")).map_err(failed())?;
        let listed: Value = serde_json::from_str(&text).unwrap_or_default();
        let blob = |name: &Value| Blob::of(dir.join(name.as_str().unwrap_or_default()));
        let layers = listed[0]["Layers"].as_array().into_iter().flatten();
        Ok((
            blob(&listed[0]["Config"])?,
            layers.map(blob).collect::<Result<_>>()?,
        ))
    }
}

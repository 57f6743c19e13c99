//! Tests the contents of the container image.

use std::{fs, path::PathBuf, process::Command};

use crate::harness::image_archive;

#[test]
fn container_image_contains_only_the_naru_binary() {
    let dir = tempfile::tempdir().unwrap();
    let store = BuildahStore(dir.path().to_owned());
    let from = format!("docker-archive:{}", image_archive().display());
    let container = store.run_buildah(&["from", "--name", "naru", &from]);
    let root = store.run_buildah(&["mount", &container]);
    let files: Vec<_> = fs::read_dir(&root).unwrap().flatten().collect();
    let names: Vec<_> = files.iter().map(|file| file.file_name()).collect();
    assert_eq!(names, ["naru"]);
    let entrypoint = "{{.OCIv1.Config.Entrypoint}}";
    let config = store.run_buildah(&["inspect", "--format", entrypoint, "naru"]);
    assert_eq!(config, "[/naru]");
}

/// A private Buildah image store in the given directory.
struct BuildahStore(PathBuf);

impl BuildahStore {
    fn run_buildah(&self, args: &[&str]) -> String {
        let subdir = |name: &str| self.0.join(name).display().to_string();
        let output = Command::new("buildah")
            .args(["--storage-driver", "vfs", "--root", &subdir("store")])
            .args(["--runroot", &subdir("run")])
            .args(args)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "buildah {args:?}: {stderr}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

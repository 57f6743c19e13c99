//! What is in the container image.

use std::{fs, path::PathBuf, process::Command};

use crate::harness::image;

#[test]
fn the_image_has_the_program_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store(dir.path().to_owned());
    let from = format!("docker-archive:{}", image().display());
    let container = store.run(&["from", "--name", "naru", &from]);
    let root = store.run(&["mount", &container]);
    let files: Vec<_> = fs::read_dir(&root).unwrap().flatten().collect();
    let names: Vec<_> = files.iter().map(|it| it.file_name()).collect();
    assert_eq!(names, ["naru"]);
    let entrypoint = "{{.OCIv1.Config.Entrypoint}}";
    let config = store.run(&["inspect", "--format", entrypoint, "naru"]);
    assert_eq!(config, "[/naru]");
}

/// Buildah with a store of its own.
struct Store(PathBuf);

impl Store {
    fn run(&self, args: &[&str]) -> String {
        let at = |name: &str| self.0.join(name).display().to_string();
        let output = Command::new("buildah")
            .args(["--storage-driver", "vfs", "--root", &at("store")])
            .args(["--runroot", &at("run")])
            .args(args)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "buildah {args:?}: {said}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

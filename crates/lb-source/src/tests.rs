//! Tests that the last valid versions which released builds have saved are restored.

use std::{fs, path::Path};

use lb_model::{DesiredState, LoadBalancerName};
use tempfile::TempDir;

use crate::{manifest::ChangedFiles, reader::FileSourceReloader};

const STORED_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/stored");

/// Returns a state directory with the recorded `copies`. Their source is moved from `/mnt` into that directory.
pub(crate) fn build_state_dir(copies: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("last-valid");
    fs::create_dir(&target).unwrap();
    for entry in fs::read_dir(Path::new(STORED_DIR).join(copies)).unwrap() {
        let entry = entry.unwrap();
        let text = fs::read_to_string(entry.path()).unwrap();
        let text = text.replace("/mnt", dir.path().to_str().unwrap());
        fs::write(target.join(entry.file_name()), text).unwrap();
    }
    dir
}

/// Returns the state that the recorded copy in `state_dir` gives if it is loaded as the source `file`.
fn load_copy_directly(state_dir: &Path, file: &Path, is_manifest: bool) -> DesiredState {
    let mut paths =
        (fs::read_dir(state_dir.join("last-valid")).unwrap()).map(|entry| entry.unwrap().path());
    fs::copy(paths.find(|path| path.extension().is_none()).unwrap(), file).unwrap();
    let mut reloader = FileSourceReloader::new(file.to_owned(), is_manifest, None);
    reloader.reload(&ChangedFiles::All).unwrap().desired
}

#[test]
fn the_manifests_that_93d2f48_has_saved_replace_an_invalid_file() {
    let state = build_state_dir("93d2f48/last-valid-of-manifests");
    let dir = state.path().join("manifests");
    fs::create_dir(&dir).unwrap();
    let expected = load_copy_directly(state.path(), &dir.join("all.yaml"), true);
    assert_eq!((expected.services.len(), expected.pools.len()), (2, 2));

    fs::write(dir.join("all.yaml"), "[").unwrap();
    let mut reloader = FileSourceReloader::new(dir, true, Some(state.path()));
    assert_eq!(
        reloader.reload(&ChangedFiles::All).unwrap().desired,
        expected
    );
}

#[test]
fn the_manifests_that_978c2df5_has_saved_replace_invalid_files() {
    let state = build_state_dir("978c2df5/last-valid-of-manifests");
    let dir = state.path().join("manifests");
    fs::create_dir(&dir).unwrap();
    for file in ["nodes.yaml", "pools.yaml", "services.yaml"] {
        fs::write(dir.join(file), "[").unwrap();
    }
    let mut reloader = FileSourceReloader::new(dir, true, Some(state.path()));
    let desired = reloader.reload(&ChangedFiles::All).unwrap().desired;
    assert_eq!((desired.nodes.len(), desired.pools.len()), (2, 2));
    // The last edit of `services.yaml` gave `printer` another port, and `web` an invalid one.
    let services = desired.services.iter().map(|(name, service)| {
        let request =
            &desired.address_requests[&LoadBalancerName(name.service_or_gateway_name().to_owned())];
        (
            name.to_string(),
            request.ports[name].to_string(),
            service.endpoints.len(),
        )
    });
    let expected = [
        ("default/printer:p", "631/tcp"),
        ("default/web:p", "80/tcp"),
    ];
    assert_eq!(
        Vec::from_iter(services),
        expected.map(|(name, port)| (name.to_owned(), port.to_owned(), 2))
    );
}

#[test]
fn the_configuration_that_a_release_has_saved_replaces_an_invalid_file() {
    for commit in ["38a2209", "978c2df5"] {
        let state = build_state_dir(&format!("{commit}/last-valid-of-config"));
        let file = state.path().join("naru.yaml");
        let expected = load_copy_directly(state.path(), &file, false);
        assert_eq!(expected.services.len(), 1);

        fs::write(&file, "[").unwrap();
        let mut reloader = FileSourceReloader::new(file, false, Some(state.path()));
        reloader.reload(&ChangedFiles::All).unwrap_err();
        assert_eq!(reloader.restore_saved_config().unwrap().desired, expected);
    }
}

use std::{
    fs::{File, FileTimes},
    os::unix::fs::symlink,
    thread::sleep,
    time::Duration,
};

use proptest::prelude::*;

use super::*;
use crate::{LoadedSource, manifest::load};

/// Returns one of nine manifest texts, selected by `variant`. Variants 0 and 1 have the same
/// length.
fn manifest_text(variant: u8, n: u8) -> String {
    let n = n % 4;
    match variant % 9 {
        0 | 1 => format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web{n}}}\nspec:\n  type: \
             LoadBalancer\n  loadBalancerIP: 10.1.0.{variant}\n  ports: [{{port: 8{n}}}]\n"
        ),
        2 | 3 => format!(
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: web{n}-{variant}\n  \
             labels: {{kubernetes.io/service-name: web{n}}}\naddressType: IPv4\nports: [{{port: 80}}]\n\
             endpoints: [{{addresses: [10.244.{variant}.{n}], nodeName: nuc01}}]\n"
        ),
        // These variants cause warnings and problems, within one file or across files.
        4 => "apiVersion: v1\nkind: Service\nmetadata: {name: web1}\nspec: {portz: 1}\n".to_owned(),
        5 => format!("kind: [{n}"),
        6 => {
            "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {name: first, namespace: \
             metallb-system}\nspec: {addresses: [10.2.0.0/24]}\n"
                .to_owned()
        }
        7 => format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: default, labels: {{n: n{n}}}}}\n"),
        _ => String::new(),
    }
}

/// The arguments of [`manifest_text`], which select the contents of a file.
type ManifestParams = (u8, u8);

/// A file system operation in the test directory. Files are identified by number.
#[derive(Clone, Debug)]
enum FileOperation {
    /// Overwrites a file in place.
    Write(u8, ManifestParams),
    /// Overwrites a file, then restores its previous mtime.
    WriteKeepingMtime(u8, ManifestParams),
    /// Writes a temporary file and renames it over the file.
    Replace(u8, ManifestParams),
    Rename(u8, u8),
    Remove(u8),
    /// Writes bytes that are not valid UTF-8.
    WriteInvalidUtf8(u8),
    /// Points the `..data` symlink at a new directory, as the kubelet does for a mounted ConfigMap.
    UpdateConfigMap(ManifestParams),
    /// Creates a dangling symlink with the name of a manifest.
    DanglingSymlink(u8),
    CreateDirectory(u8),
    /// Sleeps for 20 ms, so that timestamps advance.
    Wait,
}

fn operation_strategy() -> impl Strategy<Value = FileOperation> {
    let file = || 0..5_u8;
    let text = || (0..9_u8, 0..4_u8);
    prop_oneof![
        6 => (file(), text()).prop_map(|(file, text)| FileOperation::Write(file, text)),
        3 => (file(), text()).prop_map(|(file, text)| FileOperation::WriteKeepingMtime(file, text)),
        3 => (file(), text()).prop_map(|(file, text)| FileOperation::Replace(file, text)),
        2 => (file(), file()).prop_map(|(from, to)| FileOperation::Rename(from, to)),
        2 => file().prop_map(FileOperation::Remove),
        1 => file().prop_map(FileOperation::WriteInvalidUtf8),
        2 => text().prop_map(FileOperation::UpdateConfigMap),
        1 => file().prop_map(FileOperation::DanglingSymlink),
        1 => file().prop_map(FileOperation::CreateDirectory),
        1 => Just(FileOperation::Wait),
    ]
}

/// Performs the operation. Some operations fail, for example a write to a name that is a directory.
fn perform_operation(operation: &FileOperation, dir: &Path, versions: &mut u32) -> io::Result<()> {
    let path_of = |file: &u8| dir.join(format!("{file}.yaml"));
    let text = |(variant, n): &ManifestParams| manifest_text(*variant, *n);
    match operation {
        FileOperation::Write(file, contents) => fs::write(path_of(file), text(contents)),
        FileOperation::WriteKeepingMtime(file, contents) => {
            let before = fs::metadata(path_of(file))?;
            fs::write(path_of(file), text(contents))?;
            let times = FileTimes::new().set_modified(before.modified()?);
            File::options()
                .write(true)
                .open(path_of(file))?
                .set_times(times)
        }
        FileOperation::Replace(file, contents) => {
            fs::write(dir.join(".draft"), text(contents))?;
            fs::rename(dir.join(".draft"), path_of(file))
        }
        FileOperation::Rename(from, to) => fs::rename(path_of(from), path_of(to)),
        FileOperation::Remove(file) => {
            fs::remove_file(path_of(file)).or_else(|_| fs::remove_dir(path_of(file)))
        }
        FileOperation::WriteInvalidUtf8(file) => fs::write(path_of(file), b"kind: \xff\n"),
        FileOperation::UpdateConfigMap(contents) => {
            *versions += 1;
            let version = format!("..v{versions}");
            fs::create_dir(dir.join(&version))?;
            fs::write(dir.join(&version).join("0.yaml"), text(contents))?;
            symlink(&version, dir.join("..data_tmp"))?;
            fs::rename(dir.join("..data_tmp"), dir.join("..data"))?;
            fs::remove_file(path_of(&0))?;
            symlink("..data/0.yaml", path_of(&0))
        }
        FileOperation::DanglingSymlink(file) => symlink("nowhere", path_of(file)),
        FileOperation::CreateDirectory(file) => fs::create_dir(path_of(file)),
        FileOperation::Wait => {
            sleep(Duration::from_millis(20));
            Ok(())
        }
    }
}

/// Returns the changed files that inotify would report for an operation. A change through a symlink
/// requires a full scan, because the target has another name.
fn reported_changes(operation: &FileOperation, dir: &Path) -> ChangedFiles {
    let names = |files: &[&u8]| {
        let names = files.iter().map(|file| format!("{file}.yaml"));
        let names: Vec<String> = names.collect();
        match names.iter().any(|name| dir.join(name).is_symlink()) {
            true => ChangedFiles::All,
            false => ChangedFiles::Only(names.into_iter().map(Into::into).collect()),
        }
    };
    match operation {
        FileOperation::Write(file, _)
        | FileOperation::WriteKeepingMtime(file, _)
        | FileOperation::Replace(file, _) => names(&[file]),
        FileOperation::Remove(file) | FileOperation::WriteInvalidUtf8(file) => names(&[file]),
        FileOperation::DanglingSymlink(file) | FileOperation::CreateDirectory(file) => {
            names(&[file])
        }
        FileOperation::Rename(from, to) => names(&[from, to]),
        FileOperation::UpdateConfigMap(_) => ChangedFiles::All,
        FileOperation::Wait => ChangedFiles::default(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_reload_matches_a_fresh_load(
        operations in prop::collection::vec((operation_strategy(), any::<bool>()), 1..24),
    ) {
        let dir = tempfile::tempdir().expect("directory");
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        let mut by_events = ManifestDirectory::new(dir.path().to_owned());
        let mut by_polling = ManifestDirectory::new(dir.path().to_owned());
        let mut with_store = ManifestDirectory::new(dir.path().to_owned());
        let (mut versions, mut changes) = (0, ChangedFiles::All);
        for (operation, should_reload) in operations {
            changes.merge(reported_changes(&operation, dir.path()));
            // Ignore failed operations: all loaders see the same directory anyway.
            let _ = perform_operation(&operation, dir.path(), &mut versions);
            if should_reload {
                let fresh = load(dir.path());
                prop_assert_eq!(&directory.load(), &fresh, "after {:?}", operation);
                let incremental = by_events.load_failing_on_any_error(&std::mem::take(&mut changes));
                prop_assert_eq!(&incremental, &fresh, "after notification of {:?}", operation);
                let polled = poll(&by_polling).unwrap_or_default();
                let incremental = by_polling.load_failing_on_any_error(&polled);
                prop_assert_eq!(&incremental, &fresh, "after a poll for {:?}", operation);
                // The first reload begins the grace period of removed objects.
                let _ = with_store.reload(&ChangedFiles::All);
                with_store.partial_write_deadlines.clear();
                let stored = with_store.reload(&ChangedFiles::All);
                if fresh.is_ok() {
                    prop_assert_eq!(&stored, &fresh, "in the store after {:?}", operation);
                }
            }
        }
        prop_assert_eq!(directory.load(), load(dir.path()));
    }
}

fn poll(directory: &ManifestDirectory) -> Option<ChangedFiles> {
    directory.find_changes(&directory.build_directory_listing_task()())
}

/// The time after a write at which a file's timestamps are trusted.
const SETTLING_TIME: Duration = Duration::from_millis(150);

/// Loads a directory once its timestamps are old enough to be trusted.
fn load_with_trusted_timestamps(dir: &Path) -> ManifestDirectory {
    sleep(SETTLING_TIME);
    let mut directory = ManifestDirectory::new(dir.to_owned());
    directory.load().expect("valid");
    assert!(poll(&directory).is_none());
    directory
}

#[test]
fn a_file_that_was_read_just_after_a_write_is_read_again_once_its_timestamps_are_trusted() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("web.yaml");
    // On a busy machine, an attempt can outlast the time for which the write is recent.
    let poll_while_recent = |_| {
        fs::write(&file, manifest_text(0, 0)).expect("write");
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        directory.load().expect("valid");
        let changes = poll(&directory);
        let stat = FileStat::from_metadata(&fs::metadata(&file).expect("file"));
        stat.changed_within_timestamp_resolution(SystemTime::now())
            .then_some((directory, changes))
    };
    let (mut directory, changes) = (0..100).find_map(poll_while_recent).expect("in time");
    assert_eq!(changes, None, "the timestamps are still recent");
    sleep(SETTLING_TIME);
    assert!(poll(&directory).is_some(), "the file must be read again");
    directory.load().expect("valid");
    assert!(poll(&directory).is_none());
}

/// Returns the pointers to the cached Services. A pointer changes when its file is parsed again.
fn service_pointers(directory: &ManifestDirectory) -> Vec<*const ()> {
    let files = directory.files.values();
    let services = files.flat_map(|file| &file.version.objects.services);
    services
        .map(|service| Arc::as_ptr(service).cast())
        .collect()
}

#[test]
fn only_changed_files_are_parsed_again() {
    let dir = tempfile::tempdir().expect("directory");
    let path_of = |n: u8| dir.path().join(format!("{n}.yaml"));
    for n in 0..3 {
        fs::write(path_of(n), manifest_text(0, n)).expect("write");
    }
    let mut directory = load_with_trusted_timestamps(dir.path());
    let before = service_pointers(&directory);
    let LoadedSource { desired, .. } = directory.load().expect("valid");

    fs::write(path_of(1), manifest_text(1, 1)).expect("write");
    let changed = ChangedFiles::Only(["1.yaml".into()].into());
    assert_eq!(poll(&directory), Some(changed));
    let after = directory.load().expect("valid").desired;
    let now = service_pointers(&directory);
    assert_eq!((now[0], now[2]), (before[0], before[2]));
    assert_ne!(now[1], before[1]);
    let same: Vec<bool> = desired
        .services
        .values()
        .zip(after.services.values())
        .map(|(old, new)| std::ptr::eq(old, new))
        .collect();
    assert_eq!(
        same,
        [true, false, true],
        "unchanged Services are not translated again"
    );

    // Rewriting a file with the same contents does not cause it to be parsed again.
    let before = service_pointers(&directory);
    fs::write(dir.path().join(".draft"), manifest_text(1, 1)).expect("write");
    fs::rename(dir.path().join(".draft"), path_of(1)).expect("rename");
    directory.load().expect("valid");
    assert_eq!(service_pointers(&directory), before);
}

#[test]
fn a_change_that_preserves_size_and_mtime_is_detected() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("web.yaml");
    fs::write(&file, manifest_text(0, 0)).expect("write");
    let mut directory = load_with_trusted_timestamps(dir.path());
    let modified = fs::metadata(&file).expect("file").modified().expect("time");
    assert_eq!(manifest_text(0, 0).len(), manifest_text(1, 0).len());
    fs::write(&file, manifest_text(1, 0)).expect("write");
    let times = FileTimes::new().set_modified(modified);
    let file = File::options().write(true).open(&file).expect("file");
    file.set_times(times).expect("times");
    assert_eq!(directory.load(), load(dir.path()));
}

#[test]
fn a_reload_reports_the_same_errors_as_a_fresh_load_until_the_file_is_fixed() {
    let dir = tempfile::tempdir().expect("directory");
    let path_of = |name: &str| dir.path().join(name);
    fs::write(path_of("web.yaml"), manifest_text(0, 0)).expect("write");
    let mut directory = load_with_trusted_timestamps(dir.path());
    let valid = directory.load();
    for broken in ["kind: [", "", "kind: Service\n"] {
        fs::write(path_of("other.yaml"), broken).expect("write");
        let error = directory.load().expect_err("refused");
        assert_eq!(Err(error.clone()), load(dir.path()));
        assert_eq!(
            directory.load(),
            Err(error),
            "the error persists while the file exists"
        );
        fs::remove_file(path_of("other.yaml")).expect("remove");
        assert_eq!(directory.load(), valid);
    }
    // A failed read is not cached.
    symlink("missing", path_of("link.yaml")).expect("link");
    assert!(directory.load().is_err());
    fs::write(path_of("missing"), manifest_text(0, 1)).expect("write");
    assert_eq!(directory.load().expect("valid").desired.services.len(), 2);
    assert_eq!(
        read_text_file(&path_of("link.yaml")).expect("text"),
        manifest_text(0, 1)
    );
    fs::remove_dir_all(dir.path()).expect("remove");
    assert!(directory.load().is_err());
}

/// Reloads the directory. Returns the services as `name frontend`, and the warnings about rejected
/// objects.
fn reload_and_summarize(directory: &mut ManifestDirectory) -> (Vec<String>, Vec<String>) {
    let LoadedSource {
        desired, warnings, ..
    } = directory.reload(&ChangedFiles::All).expect("valid in part");
    let services = desired.services.iter();
    let services = services.flat_map(|(name, service)| {
        service
            .frontends_except_node_port()
            .map(move |frontend| format!("{name} {frontend}"))
    });
    let rejected = warnings
        .into_iter()
        .filter(|warning| warning.object_rejected);
    (
        services.collect(),
        rejected.map(|warning| warning.to_string()).collect(),
    )
}

#[test]
fn an_invalid_object_does_not_affect_other_objects() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    let two = |first: &str| format!("{first}---\n{}", manifest_text(0, 2));
    write("a.yaml", &two(&manifest_text(0, 1)));
    write("b.yaml", &manifest_text(0, 3));
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    let before = [
        "default/web1:81 10.1.0.0:81/tcp",
        "default/web2:82 10.1.0.0:82/tcp",
    ];
    assert_eq!(reload_and_summarize(&mut directory).0[..2], before);

    // A type error, an invalid value, and a YAML syntax error.
    let mistakes = [
        ("ports: [{port: 81}]", "ports: [{port: x}]"),
        ("loadBalancerIP: 10.1.0.0", "loadBalancerIP: nowhere"),
        ("kind: Service", "kind: [Service"),
    ];
    for (n, (right, wrong)) in (1..).zip(mistakes) {
        write("a.yaml", &two(&manifest_text(0, 1).replace(right, wrong)));
        write(
            "b.yaml",
            &manifest_text(1, 3).replace("port: 83", &format!("port: {n}")),
        );
        let (services, rejected) = reload_and_summarize(&mut directory);
        assert_eq!(services[..2], before, "{wrong}");
        assert_eq!(
            services[2],
            format!("default/web3:{n} 10.1.0.1:{n}/tcp"),
            "the valid Service is updated"
        );
        assert_eq!(rejected.len(), 1, "{rejected:?}");
        assert!(rejected[0].starts_with("a.yaml:"), "{rejected:?}");
        assert!(load(dir.path()).is_err(), "a strict load reports the error");
    }

    write("a.yaml", &two(&manifest_text(1, 1)));
    let (services, rejected) = reload_and_summarize(&mut directory);
    assert_eq!(services[0], "default/web1:81 10.1.0.1:81/tcp");
    assert_eq!(rejected, Vec::<String>::new());

    // The valid objects are also applied if there is no earlier state.
    write("b.yaml", "kind: [");
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    assert_eq!(reload_and_summarize(&mut directory).0.len(), 2);
}

#[test]
fn the_existing_object_wins_when_a_duplicate_name_is_added() {
    let dir = tempfile::tempdir().expect("directory");
    fs::write(dir.path().join("b.yaml"), manifest_text(0, 1)).expect("write");
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    let before = reload_and_summarize(&mut directory);
    fs::write(dir.path().join("a.yaml"), manifest_text(1, 1)).expect("write");
    let (services, rejected) = reload_and_summarize(&mut directory);
    assert_eq!(services, before.0);
    assert_eq!(rejected.len(), 1, "{rejected:?}");
    assert!(
        rejected[0].contains("already defined at b.yaml:1"),
        "{rejected:?}"
    );
}

#[test]
fn a_duplicate_takes_over_only_when_the_existing_object_is_removed() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, port| replace_file(&dir.path().join(name), &service_document(1, port));
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    let mut assert_served = |port: u8, rejected_count: usize| {
        let (services, rejected) = reload_and_summarize(&mut directory);
        assert_eq!(
            services,
            [format!("default/web1:{port} 10.1.0.1:{port}/tcp")]
        );
        assert_eq!(rejected.len(), rejected_count, "{rejected:?}");
    };
    write("b.yaml", 80);
    assert_served(80, 0);
    write("a.yaml", 81);
    write("b.yaml", 82);
    assert_served(82, 1);
    fs::remove_file(dir.path().join("b.yaml")).expect("remove");
    assert_served(81, 0);
}

#[test]
fn several_files_may_repeat_a_namespace_or_a_secret() {
    let dir = tempfile::tempdir().expect("directory");
    for n in 1..3 {
        let text = format!(
            "{}{}---\n{{apiVersion: v1, kind: Secret, type: kubernetes.io/basic-auth, metadata: {{name: bgp, \
             namespace: metallb-system}}, stringData: {{password: p{n}}}}}\n---\n{{apiVersion: metallb.io/v1beta2, \
             kind: BGPPeer, metadata: {{name: r{n}, namespace: metallb-system}}, spec: {{myASN: 1, peerASN: 2, \
             peerAddress: 10.0.0.{n}, passwordSecret: {{name: bgp}}}}}}\n",
            manifest_text(7, n),
            service_document(n.into(), 80),
        );
        fs::write(dir.path().join(format!("{n}.yaml")), text).expect("write");
    }
    let checked = load(dir.path()).expect("valid");
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    assert_eq!(directory.reload(&ChangedFiles::All), Ok(checked));
}

#[test]
fn non_manifest_files_are_ignored_with_one_warning_each() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    write("web.yaml", &manifest_text(0, 1));
    write(
        "kustomization.yaml",
        "resources: [web.yaml]\n---\nnamePrefix: a\n",
    );
    write("values.yaml", "image:\n  tag: '1'\n");
    write(
        "template.yaml",
        &manifest_text(0, 2).replace("web2", "{{ .Release.Name }}"),
    );
    write(
        "other.yaml",
        &format!(
            "# {{{{- if .Values.web }}}}\n{}",
            manifest_text(0, 3).replace("83", "{{ .p }}")
        ),
    );
    nix::unistd::mkfifo(&dir.path().join("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU)
        .expect("FIFO");
    let loaded = load(dir.path()).expect("valid");
    let warnings: Vec<_> = loaded.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(warnings.len(), 5, "{warnings:?}");
    assert!(
        warnings
            .iter()
            .all(|warning| warning.contains(".yaml: ignored")),
        "{warnings:?}"
    );
    assert_eq!(loaded.desired.services.len(), 1);
}

#[test]
fn endpoint_updates_apply_while_another_service_is_invalid() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    let slice = |n: u8, last: &[u8]| {
        let endpoints = last
            .iter()
            .map(|host| format!("{{addresses: [10.244.1.{host}]}}"));
        let original = format!("{{addresses: [10.244.2.{n}], nodeName: nuc01}}");
        manifest_text(2, n).replace(&original, &endpoints.collect::<Vec<_>>().join(", "))
    };
    write("a.yaml", &manifest_text(0, 1));
    write("b.yaml", &manifest_text(0, 2));
    write("a-slice.yaml", &slice(1, &[1, 2, 3]));
    write("b-slice.yaml", &slice(2, &[1, 2, 3]));
    let mut directory = ManifestDirectory::new(dir.path().to_owned());
    let mut endpoint_counts = |file: &str| {
        let changes = ChangedFiles::Only([file.into()].into());
        let LoadedSource { desired, .. } = directory.reload(&changes).expect("valid in part");
        let services = desired.services.values();
        services
            .map(|service| service.endpoints.len())
            .collect::<Vec<_>>()
    };
    assert_eq!(endpoint_counts("a.yaml"), [3, 3]);
    write(
        "a.yaml",
        &manifest_text(0, 1).replace("port: 81", "port: 810000"),
    );
    assert_eq!(endpoint_counts("a.yaml"), [3, 3]);
    write("b-slice.yaml", &slice(2, &[1]));
    assert_eq!(endpoint_counts("b-slice.yaml"), [3, 1]);
    write("a.yaml", "kind: [");
    assert_eq!(endpoint_counts("a.yaml"), [3, 1]);
    write("b-slice.yaml", &slice(2, &[2, 3]));
    assert_eq!(endpoint_counts("b-slice.yaml"), [3, 2]);
}

/// Loads the manifests in `dir` as a new agent does, and returns the result and the loader.
fn start_with_state(dir: &Path, state_dir: &Path) -> (LoadResult, ManifestDirectory) {
    let mut directory = ManifestDirectory::with_state_dir(dir.to_owned(), Some(state_dir));
    (reload_and_save(&mut directory), directory)
}

fn reload_and_save(directory: &mut ManifestDirectory) -> LoadResult {
    let result = directory.reload(&ChangedFiles::All);
    directory
        .build_save_objects_task()
        .expect("a state directory")();
    result
}

fn replace_file(path: &Path, text: &str) {
    let draft = path.with_extension("draft");
    fs::write(&draft, text).expect("write");
    fs::rename(draft, path).expect("rename");
}

/// Returns a Service with an address of its own. Ports 0 to 2 stand for a syntax error, a type
/// error and an invalid value.
fn service_document(n: usize, port: u8) -> String {
    let port = match port {
        0 => "[".to_owned(),
        1 => "eighty".to_owned(),
        2 => "800000".to_owned(),
        port => port.to_string(),
    };
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{name: web{n}}}\nspec: {{type: \
         LoadBalancer, loadBalancerIP: 10.1.0.{n}, ports: [{{port: {port}}}]}}\n"
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(64)
    })]

    #[test]
    fn a_restarted_agent_serves_the_same_as_one_that_kept_running(
        edits in prop::collection::vec((0..4_usize, 0..6_u8, any::<bool>()), 1..16),
    ) {
        let [dir, state, other_state] = [(); 3].map(|()| tempfile::tempdir().expect("directory"));
        let mut ports = [3; 4];
        // Each of two files holds two Services.
        let write_files = |ports: &[u8; 4]| {
            for first in [0, 2] {
                let text = [first, first + 1].map(|n| service_document(n + 1, ports[n])).concat();
                replace_file(&dir.path().join(format!("{first}.yaml")), &text);
            }
        };
        write_files(&ports);
        let (_, mut running) = start_with_state(dir.path(), other_state.path());
        let (_, mut restarted) = start_with_state(dir.path(), state.path());
        for (service, port, should_restart) in edits {
            ports[service] = port;
            write_files(&ports);
            let result;
            match should_restart {
                true => (result, restarted) = start_with_state(dir.path(), state.path()),
                false => result = reload_and_save(&mut restarted),
            }
            let expected = reload_and_save(&mut running).expect("loaded").desired;
            prop_assert_eq!(expected.services.len(), 4);
            prop_assert_eq!(result.expect("loaded").desired, expected);
        }
        write_files(&[3; 4]);
        reload_and_save(&mut restarted).expect("valid");
        let saved = fs::read_dir(state.path().join("last-valid")).expect("directory");
        prop_assert_eq!(saved.count(), 3, "the index and one copy of each file");
    }
}

#[test]
fn saved_versions_are_private_and_are_ignored_if_damaged_or_of_another_source() {
    use std::os::unix::fs::PermissionsExt;

    let [dir, other_dir, state] = [(); 3].map(|()| tempfile::tempdir().expect("directory"));
    let write_files = |dir: &Path, port| {
        replace_file(&dir.join("a.yaml"), &service_document(1, 80));
        replace_file(&dir.join("b.yaml"), &service_document(2, port));
    };
    let count_services = |dir: &Path| {
        let (result, _) = start_with_state(dir, state.path());
        result.expect("loaded").desired.services.len()
    };
    let break_file_after_saving = || {
        write_files(dir.path(), 80);
        assert_eq!(count_services(dir.path()), 2);
        write_files(dir.path(), 0);
        assert_eq!(count_services(dir.path()), 2);
    };

    break_file_after_saving();
    write_files(other_dir.path(), 0);
    assert_eq!(count_services(other_dir.path()), 1);

    break_file_after_saving();
    for entry in fs::read_dir(state.path().join("last-valid")).expect("directory") {
        let path = entry.expect("entry").path();
        let mode = fs::metadata(&path).expect("file").permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path:?}");
        if path.extension().is_none() {
            fs::write(path, service_document(2, 81)).expect("write");
        }
    }
    assert_eq!(count_services(dir.path()), 1);
}

#[test]
fn the_golden_index_of_saved_versions_is_read() {
    let [dir, state] = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
    let saved = state.path().join("last-valid");
    fs::create_dir(&saved).expect("directory");
    let text = service_document(1, 80) + &service_document(2, 80);
    let hash = Sha256::digest(&text);
    let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let index = include_str!("../../../../../tests/formats/last-valid-index.json")
        .replace("/etc/naru/manifests", dir.path().to_str().expect("UTF-8"))
        .replace("SHA256", &hash);
    fs::write(saved.join("index.json"), index).expect("write");
    fs::write(saved.join(hash), text).expect("write");
    fs::write(dir.path().join("web.yaml"), "[").expect("write");
    let desired = start_with_state(dir.path(), state.path())
        .0
        .expect("loaded")
        .desired;
    let names: Vec<_> = desired.services.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["default/web2:80"]);
}

use std::{io::Write, os::unix::fs::symlink};

use tempfile::TempDir;

use super::*;
use crate::{LoadedSource, RejectedSource, manifest::WRITE_GRACE_PERIOD};

fn service_manifest(ip: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
         spec:\n  type: LoadBalancer\n  loadBalancerIP: {ip}\n  ports: [{{port: 80}}]\n"
    )
}

fn config_file_text(ip: &str) -> String {
    format!("services:\n- frontend: {ip}:80\n  backends: []\n")
}

/// Returns the concatenated VIPs of a load result, or the message of its first problem.
fn vips_or_error(result: &LoadResult) -> String {
    match result {
        Ok(LoadedSource { desired, .. }) => desired
            .services
            .values()
            .flat_map(|service| &service.frontends)
            .map(|frontend| frontend.addr.ip().to_string())
            .collect(),
        Err(RejectedSource { problems }) => problems[0].message.clone(),
    }
}

/// Writes `text` to a file in a temporary directory, starts watching it, and waits for the initial
/// load.
async fn start_watching(
    name: &str,
    text: &str,
) -> (TempDir, PathBuf, mpsc::Receiver<SourceUpdate<LoadResult>>) {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join(name);
    fs::write(&file, text).expect("write");
    let mut watch = ConfigSource::from_path(match name {
        "naru.yaml" => file.clone(),
        _ => dir.path().to_owned(),
    })
    .watch();
    wait_for_vip(&mut watch, "10.1.0.1").await;
    (dir, file, watch)
}

/// Waits until the source reports the VIP `ip`, ignoring intermediate updates.
async fn wait_for_vip(watch: &mut mpsc::Receiver<SourceUpdate<LoadResult>>, ip: &str) {
    let waiting = async {
        loop {
            let result = watch
                .recv()
                .await
                .expect("the watch is still running")
                .new_config;
            if vips_or_error(&result) == ip {
                return;
            }
        }
    };
    let limit = Duration::from_secs(20);
    tokio::time::timeout(limit, waiting)
        .await
        .expect("seen in time");
}

#[tokio::test]
async fn a_change_is_loaded_before_the_next_poll_and_an_invalid_change_is_reported() {
    let (_dir, file, mut watch) = start_watching("web.yaml", &service_manifest("10.1.0.1")).await;
    // Use the fastest of several attempts, so that a busy machine does not fail the test.
    let mut fastest = Duration::MAX;
    for n in 2..12 {
        let ip = format!("10.1.0.{n}");
        let start = std::time::Instant::now();
        fs::write(&file, service_manifest(&ip)).expect("write");
        wait_for_vip(&mut watch, &ip).await;
        fastest = fastest.min(start.elapsed());
    }
    assert!(fastest < POLL_INTERVAL / 2, "{fastest:?}");

    fs::write(&file, "kind: [").expect("write");
    let result = watch
        .recv()
        .await
        .expect("the watch is still running")
        .new_config;
    assert_eq!(
        vips_or_error(&result),
        "10.1.0.11",
        "the last valid version stays applied"
    );
    let warnings = result.expect("loaded with warnings").warnings;
    assert!(
        warnings.iter().any(|warning| warning.object_rejected),
        "{warnings:?}"
    );
    fs::write(&file, service_manifest("10.1.1.1")).expect("write");
    wait_for_vip(&mut watch, "10.1.1.1").await;
}

#[tokio::test]
async fn a_config_file_replaced_by_rename_is_reloaded() {
    let (dir, file, mut watch) = start_watching("naru.yaml", &config_file_text("10.1.0.1")).await;
    for n in 2..5 {
        let ip = format!("10.1.0.{n}");
        let new = dir.path().join(".naru.yaml.new");
        fs::write(&new, config_file_text(&ip)).expect("write");
        fs::rename(&new, &file).expect("rename");
        wait_for_vip(&mut watch, &ip).await;
    }
}

/// Returns the text of one service per number, in parts, as a configuration file or as manifests.
fn service_text_parts(names: &[u8], is_config: bool) -> Vec<String> {
    let service_text = |n: &u8| match is_config {
        true => format!("- {{name: s{n}, frontend: '10.1.0.{n}:80', backends: []}}\n"),
        false => format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: s{n}}}\nspec:\n  type: LoadBalancer\n  \
             loadBalancerIP: 10.1.0.{n}\n  ports: [{{port: 80}}]\n---\n"
        ),
    };
    let head = is_config.then(|| "services:\n".to_owned());
    head.into_iter()
        .chain(names.iter().map(service_text))
        .collect()
}

#[tokio::test]
async fn a_service_survives_a_slow_rewrite_of_its_file_but_is_removed_when_deleted() {
    for is_config in [true, false] {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("all.yaml");
        let whole = service_text_parts(&[1, 2, 3], is_config);
        fs::write(&file, whole.concat()).expect("write");
        let source = match is_config {
            true => ConfigSource::Config(file.clone()),
            false => ConfigSource::Manifests(dir.path().to_owned()),
        };
        let mut watch = source.watch();
        let all = "10.1.0.110.1.0.210.1.0.3";
        wait_for_vip(&mut watch, all).await;

        // Simulate a slow writer, and a script that reopens the file for each part.
        for reopens in [false, true] {
            let mut open = fs::File::create(&file).expect("file");
            for part in &whole {
                tokio::time::sleep(Duration::from_millis(150)).await;
                if reopens {
                    open = fs::File::options().append(true).open(&file).expect("file");
                }
                open.write_all(part.as_bytes()).expect("write");
            }
            drop(open);
            tokio::time::sleep(2 * WRITE_GRACE_PERIOD).await;
            while let Ok(update) = watch.try_recv() {
                assert_eq!(
                    vips_or_error(&update.new_config),
                    all,
                    "{is_config} {reopens}"
                );
            }
        }

        fs::write(&file, service_text_parts(&[1, 3], is_config).concat()).expect("write");
        wait_for_vip(&mut watch, "10.1.0.110.1.0.3").await;
    }
}

#[tokio::test]
async fn a_deleted_and_recreated_directory_is_watched_again() {
    let dir = tempfile::tempdir().expect("directory");
    let inner = dir.path().join("manifests");
    let mut watch = ConfigSource::Manifests(inner.clone()).watch();
    let first = watch.recv().await.expect("first").new_config;
    assert!(first.is_err(), "not there yet");
    for n in 1..4 {
        let ip = format!("10.1.0.{n}");
        fs::create_dir(&inner).expect("directory");
        fs::write(inner.join("web.yaml"), service_manifest(&ip)).expect("write");
        wait_for_vip(&mut watch, &ip).await;
        let ip = format!("10.1.1.{n}");
        fs::write(inner.join("web.yaml"), service_manifest(&ip)).expect("write");
        wait_for_vip(&mut watch, &ip).await;
        fs::remove_dir_all(&inner).expect("remove");
    }
}

#[tokio::test]
async fn a_config_map_update_by_symlink_swap_is_detected() {
    let dir = tempfile::tempdir().expect("directory");
    let path_of = |name: &str| dir.path().join(name);
    let publish = |n: u8| {
        let version = format!("..v{n}");
        fs::create_dir(path_of(&version)).expect("directory");
        fs::write(
            path_of(&version).join("web.yaml"),
            service_manifest(&format!("10.1.0.{n}")),
        )
        .expect("write");
        symlink(&version, path_of("..data_tmp")).expect("link");
        fs::rename(path_of("..data_tmp"), path_of("..data")).expect("rename");
    };
    publish(1);
    symlink("..data/web.yaml", path_of("web.yaml")).expect("link");
    let mut watch = ConfigSource::Manifests(dir.path().to_owned()).watch();
    wait_for_vip(&mut watch, "10.1.0.1").await;
    for n in 2..5 {
        publish(n);
        wait_for_vip(&mut watch, &format!("10.1.0.{n}")).await;
    }
}

#[tokio::test]
async fn polling_detects_a_changed_symlink_target_even_while_another_file_keeps_changing() {
    for is_busy in [false, true] {
        let dir = tempfile::tempdir().expect("directory");
        let elsewhere = tempfile::tempdir().expect("directory");
        let target = elsewhere.path().join("web.yaml");
        fs::write(&target, service_manifest("10.1.0.1")).expect("write");
        symlink(&target, dir.path().join("web.yaml")).expect("link");
        let mut watch = ConfigSource::Manifests(dir.path().to_owned()).watch();
        wait_for_vip(&mut watch, "10.1.0.1").await;
        let busy = dir.path().join("busy.yaml");
        let writing = tokio::spawn(async move {
            for n in (0..).take_while(|_| is_busy) {
                fs::write(&busy, format!("# {n}\n")).expect("write");
                tokio::time::sleep(POLL_INTERVAL / 4).await;
            }
        });
        tokio::time::sleep(POLL_INTERVAL / 2).await;
        fs::write(&target, service_manifest("10.1.0.22")).expect("write");
        wait_for_vip(&mut watch, "10.1.0.22").await;
        writing.abort();
    }
}

#[tokio::test]
async fn rewriting_identical_contents_or_creating_editor_backup_files_triggers_no_config_update() {
    let (dir, file, mut watch) = start_watching("web.yaml", &service_manifest("10.1.0.1")).await;
    fs::write(&file, service_manifest("10.1.0.1")).expect("write");
    fs::write(dir.path().join(".web.yaml.swp"), "x").expect("write");
    fs::write(dir.path().join("web.yaml~"), "x").expect("write");
    let quiet = tokio::time::timeout(Duration::from_millis(200), watch.recv()).await;
    assert!(quiet.is_err(), "{quiet:?}");
}

#[test]
fn an_inotify_event_reloads_only_the_manifests_that_it_names_or_else_the_whole_directory() {
    let dir = Path::new("/etc/naru/manifests");
    let classify = event_to_changed_files_mapper(dir, true);
    let changes_for = |names: &[&str]| {
        let event = Event::new(EventKind::Any);
        let paths = names.iter().map(|name| dir.join(name));
        classify(&paths.fold(event, Event::add_path))
    };
    let files = |names: &[&str]| {
        let names = names.iter().map(Into::into).collect();
        Some(ChangedFiles::Only(names))
    };
    assert_eq!(changes_for(&["web.yaml"]), files(&["web.yaml"]));
    assert_eq!(
        changes_for(&["a.yaml", "b.json"]),
        files(&["a.yaml", "b.json"])
    );
    // A rename from outside the directory, and an editor's swap file.
    assert_eq!(changes_for(&["../draft", "web.yaml"]), files(&["web.yaml"]));
    assert_eq!(changes_for(&[".web.yaml.swp"]), None);
    for anything in ["..data", "../manifests", "../web.yaml"] {
        assert_eq!(
            changes_for(&["web.yaml", anything]),
            Some(ChangedFiles::All)
        );
    }
    assert_eq!(changes_for(&[]), Some(ChangedFiles::All));
}

#[tokio::test]
async fn a_failed_save_of_the_last_valid_version_is_repeated_without_another_edit() {
    let check = async |name: &str, text: String| {
        let dir = tempfile::tempdir().expect("directory");
        let (file, state_dir) = (dir.path().join(name), dir.path().join("state"));
        fs::write(&file, text).expect("write");
        fs::write(&state_dir, "a file in place of the directory").expect("write");
        // The source is not reloaded for a timestamp that is too recent to be trusted.
        tokio::time::sleep(POLL_INTERVAL / 4).await;
        let source = match name {
            "naru.yaml" => ConfigSource::Config(file.clone()),
            _ => ConfigSource::Manifests(dir.path().to_owned()),
        };
        let start =
            || spawn_config_source_watcher(source.clone(), Arc::default(), Some(state_dir.clone()));
        let mut watch = start();
        wait_for_vip(&mut watch, "10.1.0.1").await;
        tokio::time::sleep(POLL_INTERVAL / 4).await;
        fs::remove_file(&state_dir).expect("remove");
        let saved = async {
            while !state_dir.join("last-valid/index.json").exists() {
                tokio::time::sleep(QUIET_PERIOD).await;
            }
        };
        tokio::time::timeout(20 * POLL_INTERVAL, saved)
            .await
            .expect(name);
        drop(watch);
        fs::write(&file, "kind: [").expect("write");
        wait_for_vip(&mut start(), "10.1.0.1").await;
    };
    tokio::join!(
        check("naru.yaml", config_file_text("10.1.0.1")),
        check("web.yaml", service_manifest("10.1.0.1"))
    );
}

#[test]
fn a_manifest_that_the_system_fails_to_deliver_asks_for_a_retry_but_an_invalid_one_does_not() {
    let dir = tempfile::tempdir().expect("directory");
    // Without any valid object, the whole source would be rejected.
    fs::write(dir.path().join("web.yaml"), service_manifest("10.1.0.1")).expect("write");
    let file = dir.path().join("other.yaml");
    let mut reader = FileSourceReloader::new(dir.path().to_owned(), true, None);
    let mut asks_for_retry = || {
        let result = reader.reload(&ChangedFiles::All);
        reader.may_succeed_on_retry(&result)
    };
    // This is a regular file, and reading its first byte fails with EIO.
    symlink("/proc/self/mem", &file).expect("link");
    assert!(asks_for_retry());
    fs::remove_file(&file).expect("remove");
    fs::write(&file, "kind: [").expect("write");
    assert!(!asks_for_retry());
}

#[tokio::test]
async fn a_rejected_file_takes_effect_once_a_file_that_it_names_is_usable() {
    let (_dir, file, mut watch) = start_watching("naru.yaml", &config_file_text("10.1.0.1")).await;
    let elsewhere = tempfile::tempdir().expect("directory");
    let program = elsewhere.path().join("check");
    let check = format!("  health_check: {{command: [{}]}}\n", program.display());
    fs::write(&file, config_file_text("10.1.0.2") + &check).expect("write");
    while watch.recv().await.expect("running").new_config.is_ok() {}
    symlink("/bin/true", &program).expect("link");
    wait_for_vip(&mut watch, "10.1.0.2").await;
}

//! Tests with real processes and files. The tier `control` tests the runner's rights under systemd.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    time::Duration,
};

use nix::unistd::geteuid;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

fn start_runner(dir: &Path) -> Launcher {
    let socket = dir.join("socket");
    tokio::spawn(runner::serve(runner::bind_socket(&socket).unwrap()));
    Launcher {
        runner_socket: Some(socket),
    }
}

async fn run_script(launcher: &Launcher, script: &str, dir: &Path) -> Outcome {
    let program = Program {
        arguments: vec!["-c".to_owned(), script.to_owned()],
        ..Program::new("/bin/sh")
    };
    let variables = [("DIR", dir.display().to_string())];
    let outcome = launcher.run(program, Purpose::Check, &variables);
    timeout(TIMEOUT, outcome).await.unwrap().unwrap()
}

async fn wait_until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, polling).await.unwrap();
}

/// Returns whether the process in the file `pid` runs. A killed one may remain as a zombie.
fn is_alive(dir: &Path) -> bool {
    let pid = fs::read_to_string(dir.join("pid")).unwrap();
    fs::read_to_string(format!("/proc/{}/stat", pid.trim())).is_ok_and(|stat| !stat.contains(") Z"))
}

#[tokio::test]
async fn a_program_ends_in_the_same_way_with_the_runner_without_it_and_while_it_is_away() {
    let dir = tempfile::tempdir().unwrap();
    let away = Launcher {
        runner_socket: Some(dir.path().join("none")),
    };
    for launcher in [start_runner(dir.path()), Launcher::default(), away] {
        for (script, ending, output) in [
            (
                "test -d $DIR && echo a; echo b >&2; exit 3",
                Ending::Exit(3),
                "a\nb",
            ),
            ("kill $$", Ending::Signal(15), ""),
            ("head -c 500000 /dev/zero", Ending::Exit(0), "\0"),
            ("yes", Ending::TooMuchOutput, "y\ny"),
        ] {
            let outcome = run_script(&launcher, script, dir.path()).await;
            assert_eq!(outcome.ending, ending, "{script}");
            assert!(outcome.output.starts_with(output) && outcome.output.len() <= 1200);
        }
    }
}

#[tokio::test]
async fn a_program_that_is_no_longer_awaited_is_killed_with_its_children() {
    let runner_dir = tempfile::tempdir().unwrap();
    for launcher in [start_runner(runner_dir.path()), Launcher::default()] {
        let dir = tempfile::tempdir().unwrap();
        let script = "sleep 600 & echo $! >$DIR/new; mv $DIR/new $DIR/pid; wait";
        tokio::select! {
            outcome = run_script(&launcher, script, dir.path()) => panic!("{outcome:?}"),
            () = wait_until(|| dir.path().join("pid").exists()) => {}
        }
        wait_until(|| !is_alive(dir.path())).await;
    }
}

#[tokio::test]
async fn a_daemon_of_a_check_survives_it_and_may_write_only_with_the_runner() {
    let dir = tempfile::tempdir().unwrap();
    let script = "timeout --foreground 30 sh -ec 'until [ -e $DIR/go ]; do sleep 0.02; done
                  head -c 500000 /dev/zero; touch $DIR/written' & echo $! >$DIR/pid";
    run_script(&Launcher::default(), script, dir.path()).await;
    wait_until(|| !is_alive(dir.path())).await;
    run_script(&start_runner(dir.path()), script, dir.path()).await;
    fs::write(dir.path().join("go"), "").unwrap();
    wait_until(|| dir.path().join("written").exists()).await;
}

#[tokio::test]
async fn only_a_program_of_root_falls_back_to_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let shared_file = dir.path().join("naru.yaml");
    fs::write(&shared_file, "").unwrap();
    fs::set_permissions(&shared_file, fs::Permissions::from_mode(0o666)).unwrap();
    let away = Launcher {
        runner_socket: Some(dir.path().join("none")),
    };
    for (launcher, named_in) in [(start_runner(dir.path()), Some(shared_file)), (away, None)] {
        for user in [None, Some("root"), Some("nobody")] {
            let program = Program {
                user: user.map(String::from),
                named_in: named_in.clone(),
                ..Program::new("/bin/true")
            };
            let outcome = launcher.run(program.clone(), Purpose::Check, &[]).await;
            let launcher = launcher.clone();
            let readiness = spawn_blocking(move || launcher.inspect(&program).unwrap());
            match (user, readiness.await.unwrap()) {
                (Some("nobody"), Readiness::Refused(fault)) => {
                    assert_eq!(outcome, Err(fault.cause));
                }
                (None | Some("root"), Readiness::Restricted(_)) => {
                    assert_eq!(outcome.unwrap().ending, Ending::Exit(0));
                }
                unexpected => panic!("{unexpected:?}, {outcome:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_replaceable_program_with_a_user_runs_as_that_user() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("check");
    fs::write(&script, "id -un").unwrap();
    for path in [dir.path(), &script] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o775)).unwrap();
    }
    let program = Program {
        arguments: vec![script.display().to_string()],
        user: Some("nobody".to_owned()),
        ..Program::new("/bin/sh")
    };
    assert!(matches!(program.inspect(), Readiness::Replaceable(_)));
    let launcher = start_runner(dir.path());
    let outcome = launcher.run(program, Purpose::Check, &[]).await.unwrap();
    // A runner that is not root cannot change its user, and setpriv says so.
    let expected = match geteuid().is_root() {
        true => "nobody",
        false => "setpriv:",
    };
    assert!(outcome.output.starts_with(expected), "{outcome:?}");
}

#[test]
fn a_program_is_restricted_if_another_account_could_replace_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    let set_mode = |name: &str, mode| {
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    set_mode("", 0o755);
    for (name, mode) in [("open", 0o777), ("sticky", 0o1777), ("safe", 0o755)] {
        fs::create_dir(dir.join(name)).unwrap();
        set_mode(name, mode);
    }
    let foreign_interpreter = format!("#! {}/open/check -x\n", dir.display());
    for (name, mode, text) in [
        ("open/check", 0o755, ""),
        ("open/data", 0o644, ""),
        ("sticky/check", 0o755, ""),
        ("safe/check", 0o755, "#!/bin/sh\n"),
        ("safe/shared", 0o775, ""),
        ("safe/script", 0o755, &foreign_interpreter),
    ] {
        fs::write(dir.join(name), text).unwrap();
        set_mode(name, mode);
    }
    symlink("../open/check", dir.join("safe/to-open")).unwrap();
    symlink("../safe/check", dir.join("open/to-safe")).unwrap();
    symlink("../safe/./check", dir.join("safe/to-safe")).unwrap();
    for (command, remedy) in [
        ("DIR/safe/check", ""),
        ("DIR/safe/to-safe", ""),
        ("DIR/sticky/check", ""),
        ("DIR/safe/check DIR/open/data DIR/open/none DIR/open", ""),
        ("DIR/safe/shared", "chmod go-w DIR/safe/shared"),
        ("DIR/open/check", "chmod go-w DIR/open"),
        ("DIR/safe/to-open", "chmod go-w DIR/open"),
        ("DIR/open/to-safe", "chmod go-w DIR/open"),
        ("DIR/safe/script", "chmod go-w DIR/open"),
        ("DIR/safe/check 5 DIR/open/check", "chmod go-w DIR/open"),
        (
            "DIR/safe/check python3.11 DIR/open/data",
            "chmod go-w DIR/open",
        ),
        ("/bin/sh DIR/open/data", "chmod go-w DIR/open"),
        ("/bin/sh -e DIR/open/none", "chmod go-w DIR/open"),
        ("/bin/sh DIR/sticky/none", "namei -l DIR/sticky/none"),
        ("/bin/sh DIR/safe/check DIR/open/data", ""),
    ] {
        let expand = |text: &str| text.replace("DIR", dir.to_str().unwrap());
        let mut words = command.split(' ').map(expand);
        let mut program = Program::new(words.next().unwrap());
        program.arguments = words.collect();
        let restriction = ownership::verify_code(&program, Some(geteuid())).err();
        let found = restriction.map(|restriction| restriction.command.join(" "));
        assert_eq!(found.unwrap_or_default(), expand(remedy), "{command}");
    }
    let named_by_others = Program {
        named_in: Some(dir.join("open/data")),
        ..Program::new("/bin/sh")
    };
    assert!(matches!(
        named_by_others.inspect(),
        Readiness::Restricted(_)
    ));
}

use std::{
    fs::{File, FileTimes},
    os::unix::fs::symlink,
    thread::sleep,
    time::Duration,
};

use proptest::prelude::*;

use super::*;
use crate::{Loaded, manifest::load};

/// What a file may say; of the first two the texts are of one length.
fn text(what: u8, n: u8) -> String {
    let n = n % 4;
    match what % 9 {
        0 | 1 => format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web{n}}}\nspec:\n  type: \
             LoadBalancer\n  loadBalancerIP: 10.1.0.{what}\n  ports: [{{port: 8{n}}}]\n"
        ),
        2 | 3 => format!(
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: web{n}-{what}\n  \
             labels: {{kubernetes.io/service-name: web{n}}}\naddressType: IPv4\nports: [{{port: 80}}]\n\
             endpoints: [{{addresses: [10.244.{what}.{n}], nodeName: nuc01}}]\n"
        ),
        // Notes and problems of a file alone, and of several together.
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

/// What a file says, see [`text`].
type Text = (u8, u8);

/// Something that happens to the files of a directory, by their numbers.
#[derive(Clone, Debug)]
enum Event {
    /// One is written in its place.
    Write(u8, Text),
    /// It is written, and gets the times that it had before.
    Hide(u8, Text),
    /// It is written beside its place and moved there.
    Replace(u8, Text),
    Rename(u8, u8),
    Remove(u8),
    /// Bytes that are no text.
    Garble(u8),
    /// A link into a directory that is another one each time, as a mounted ConfigMap has it.
    Mount(Text),
    /// A link to nowhere, and a directory that is called like a file.
    Dangle(u8),
    Directory(u8),
    /// Time passes.
    Wait,
}

fn event() -> impl Strategy<Value = Event> {
    let file = || 0..5_u8;
    let text = || (0..9_u8, 0..4_u8);
    prop_oneof![
        6 => (file(), text()).prop_map(|(file, text)| Event::Write(file, text)),
        3 => (file(), text()).prop_map(|(file, text)| Event::Hide(file, text)),
        3 => (file(), text()).prop_map(|(file, text)| Event::Replace(file, text)),
        2 => (file(), file()).prop_map(|(from, to)| Event::Rename(from, to)),
        2 => file().prop_map(Event::Remove),
        1 => file().prop_map(Event::Garble),
        2 => text().prop_map(Event::Mount),
        1 => file().prop_map(Event::Dangle),
        1 => file().prop_map(Event::Directory),
        1 => Just(Event::Wait),
    ]
}

/// Makes it happen. What cannot be does not: to write into a directory, for one.
fn happen(event: &Event, dir: &Path, versions: &mut u32) -> io::Result<()> {
    let at = |file: &u8| dir.join(format!("{file}.yaml"));
    let text = |(what, n): &Text| text(*what, *n);
    match event {
        Event::Write(file, says) => fs::write(at(file), text(says)),
        Event::Hide(file, says) => {
            let before = fs::metadata(at(file))?;
            fs::write(at(file), text(says))?;
            let times = FileTimes::new().set_modified(before.modified()?);
            File::options().write(true).open(at(file))?.set_times(times)
        }
        Event::Replace(file, says) => {
            fs::write(dir.join(".draft"), text(says))?;
            fs::rename(dir.join(".draft"), at(file))
        }
        Event::Rename(from, to) => fs::rename(at(from), at(to)),
        Event::Remove(file) => fs::remove_file(at(file)).or_else(|_| fs::remove_dir(at(file))),
        Event::Garble(file) => fs::write(at(file), b"kind: \xff\n"),
        Event::Mount(says) => {
            *versions += 1;
            let version = format!("..v{versions}");
            fs::create_dir(dir.join(&version))?;
            fs::write(dir.join(&version).join("0.yaml"), text(says))?;
            symlink(&version, dir.join("..data_tmp"))?;
            fs::rename(dir.join("..data_tmp"), dir.join("..data"))?;
            fs::remove_file(at(&0))?;
            symlink("..data/0.yaml", at(&0))
        }
        Event::Dangle(file) => symlink("nowhere", at(file)),
        Event::Directory(file) => fs::create_dir(at(file)),
        Event::Wait => {
            sleep(Duration::from_millis(20));
            Ok(())
        }
    }
}

/// What is told of it. What is behind a link has another name, and is found by looking.
fn told(event: &Event, dir: &Path) -> Touched {
    let names = |files: &[&u8]| {
        let names = files.iter().map(|file| format!("{file}.yaml"));
        let names: Vec<String> = names.collect();
        match names.iter().any(|name| dir.join(name).is_symlink()) {
            true => Touched::All,
            false => Touched::Files(names.into_iter().map(Into::into).collect()),
        }
    };
    match event {
        Event::Write(file, _) | Event::Hide(file, _) | Event::Replace(file, _) => names(&[file]),
        Event::Remove(file) | Event::Garble(file) => names(&[file]),
        Event::Dangle(file) | Event::Directory(file) => names(&[file]),
        Event::Rename(from, to) => names(&[from, to]),
        Event::Mount(_) => Touched::All,
        Event::Wait => Touched::default(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn what_is_read_again_is_what_is_read_anew(
        events in prop::collection::vec((event(), any::<bool>()), 1..24),
    ) {
        let dir = tempfile::tempdir().expect("directory");
        let mut directory = Directory::new(dir.path().to_owned());
        let mut by_events = Directory::new(dir.path().to_owned());
        let (mut versions, mut touched) = (0, Touched::All);
        for (event, looked) in events {
            touched.add(told(&event, dir.path()));
            // What cannot happen changes nothing, or less: both look at the same.
            let _ = happen(&event, dir.path(), &mut versions);
            if looked {
                let anew = load(dir.path());
                prop_assert_eq!(&directory.load(), &anew, "after {:?}", event);
                let said = by_events.said(&std::mem::take(&mut touched));
                prop_assert_eq!(&said, &anew, "told of {:?}", event);
            }
        }
        prop_assert_eq!(directory.load(), load(dir.path()));
    }
}

/// A directory of files that are old enough to be known by their times.
fn settled(dir: &Path) -> Directory {
    let mut directory = Directory::new(dir.to_owned());
    directory.load().expect("valid");
    assert!(
        !directory.is_stale(),
        "they are young: nothing else is known"
    );
    sleep(Duration::from_millis(150));
    assert!(directory.is_stale(), "may have changed without showing it");
    directory.load().expect("valid");
    assert!(!directory.is_stale());
    directory
}

/// The places of what the files say, by which it is told whether they were parsed again.
fn places(directory: &Directory) -> Vec<*const ()> {
    let files = directory.files.values();
    let services = files.flat_map(|it| &it.parsed.objects.services);
    services
        .map(|it| std::sync::Arc::as_ptr(it).cast())
        .collect()
}

#[test]
fn only_what_has_changed_is_read_again() {
    let dir = tempfile::tempdir().expect("directory");
    let at = |n: u8| dir.path().join(format!("{n}.yaml"));
    for n in 0..3 {
        fs::write(at(n), text(0, n)).expect("write");
    }
    let mut directory = settled(dir.path());
    let before = places(&directory);
    let Loaded { desired, .. } = directory.load().expect("valid");

    fs::write(at(1), text(1, 1)).expect("write");
    assert!(directory.is_stale());
    let after = directory.load().expect("valid").desired;
    let now = places(&directory);
    assert_eq!((now[0], now[2]), (before[0], before[2]));
    assert_ne!(now[1], before[1]);
    let same: Vec<bool> = desired
        .services
        .values()
        .zip(after.services.values())
        .map(|(one, other)| std::ptr::eq(one, other))
        .collect();
    assert_eq!(
        same,
        [true, false, true],
        "nor are other Services worked out again"
    );

    // Written once more: the same text is no news.
    let before = places(&directory);
    fs::write(dir.path().join(".draft"), text(1, 1)).expect("write");
    fs::rename(dir.path().join(".draft"), at(1)).expect("rename");
    directory.load().expect("valid");
    assert_eq!(places(&directory), before);
}

#[test]
fn a_text_of_the_same_length_and_times_is_found() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("web.yaml");
    fs::write(&file, text(0, 0)).expect("write");
    let mut directory = settled(dir.path());
    let modified = fs::metadata(&file).expect("file").modified().expect("time");
    assert_eq!(text(0, 0).len(), text(1, 0).len());
    fs::write(&file, text(1, 0)).expect("write");
    let times = FileTimes::new().set_modified(modified);
    let file = File::options().write(true).open(&file).expect("file");
    file.set_times(times).expect("times");
    assert_eq!(directory.load(), load(dir.path()));
}

#[test]
fn errors_come_and_go_and_are_told_as_they_were() {
    let dir = tempfile::tempdir().expect("directory");
    let at = |name: &str| dir.path().join(name);
    fs::write(at("web.yaml"), text(0, 0)).expect("write");
    let mut directory = settled(dir.path());
    let valid = directory.load();
    for broken in ["kind: [", "", "kind: Service\n"] {
        fs::write(at("other.yaml"), broken).expect("write");
        let error = directory.load().expect_err("refused");
        assert_eq!(Err(error.clone()), load(dir.path()));
        assert_eq!(directory.load(), Err(error), "as long as it is there");
        fs::remove_file(at("other.yaml")).expect("remove");
        assert_eq!(directory.load(), valid);
    }
    // Nothing is kept of what could not be read.
    symlink("missing", at("link.yaml")).expect("link");
    assert!(directory.load().is_err());
    fs::write(at("missing"), text(0, 1)).expect("write");
    assert_eq!(directory.load().expect("valid").desired.services.len(), 2);
    assert_eq!(contents(&at("link.yaml")).expect("text"), text(0, 1));
    fs::remove_dir_all(dir.path()).expect("remove");
    assert!(directory.load().is_err());
}

/// What is in force of a directory, by name and address, and what does not count.
fn in_force(directory: &mut Directory) -> (Vec<String>, Vec<String>) {
    let Loaded { desired, notes } = directory.in_force(&Touched::All).expect("valid in part");
    let services = desired.services.iter();
    let services = services.flat_map(|(name, it)| it.named().map(move |at| format!("{name} {at}")));
    let refused = notes.into_iter().filter(|it| it.refused);
    (
        services.collect(),
        refused.map(|it| it.to_string()).collect(),
    )
}

#[test]
fn an_object_that_is_not_valid_costs_no_other_one() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    let two = |first: &str| format!("{first}---\n{}", text(0, 2));
    write("a.yaml", &two(&text(0, 1)));
    write("b.yaml", &text(0, 3));
    let mut directory = Directory::new(dir.path().to_owned());
    let before = [
        "default/web1:81 10.1.0.0:81/tcp",
        "default/web2:82 10.1.0.0:82/tcp",
    ];
    assert_eq!(in_force(&mut directory).0[..2], before);

    // In its form, in its meaning, and by a text that cannot be read at all.
    let mistakes = [
        ("ports: [{port: 81}]", "ports: [{port: x}]"),
        ("loadBalancerIP: 10.1.0.0", "loadBalancerIP: nowhere"),
        ("kind: Service", "kind: [Service"),
    ];
    for (n, (right, wrong)) in (1..).zip(mistakes) {
        write("a.yaml", &two(&text(0, 1).replace(right, wrong)));
        write(
            "b.yaml",
            &text(1, 3).replace("port: 83", &format!("port: {n}")),
        );
        let (services, refused) = in_force(&mut directory);
        assert_eq!(services[..2], before, "{wrong}");
        assert_eq!(
            services[2],
            format!("default/web3:{n} 10.1.0.1:{n}/tcp"),
            "follows its change"
        );
        assert_eq!(refused.len(), 1, "{refused:?}");
        assert!(refused[0].starts_with("a.yaml:"), "{refused:?}");
        assert!(load(dir.path()).is_err(), "a check tells of it");
    }

    write("a.yaml", &two(&text(1, 1)));
    let (services, refused) = in_force(&mut directory);
    assert_eq!(services[0], "default/web1:81 10.1.0.1:81/tcp");
    assert_eq!(refused, Vec::<String>::new());

    // Where there was nothing before, the others count all the same.
    write("b.yaml", "kind: [");
    let mut directory = Directory::new(dir.path().to_owned());
    assert_eq!(in_force(&mut directory).0.len(), 2);
}

#[test]
fn of_two_objects_of_one_name_the_one_that_counted_does() {
    let dir = tempfile::tempdir().expect("directory");
    fs::write(dir.path().join("b.yaml"), text(0, 1)).expect("write");
    let mut directory = Directory::new(dir.path().to_owned());
    let before = in_force(&mut directory);
    fs::write(dir.path().join("a.yaml"), text(1, 1)).expect("write");
    let (services, refused) = in_force(&mut directory);
    assert_eq!(services, before.0);
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert!(
        refused[0].contains("already defined at b.yaml:1"),
        "{refused:?}"
    );
}

#[test]
fn what_is_no_manifest_is_passed_over_with_one_note() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    write("web.yaml", &text(0, 1));
    write(
        "kustomization.yaml",
        "resources: [web.yaml]\n---\nnamePrefix: a\n",
    );
    write("values.yaml", "image:\n  tag: '1'\n");
    write(
        "template.yaml",
        &text(0, 2).replace("web2", "{{ .Release.Name }}"),
    );
    write(
        "other.yaml",
        &format!(
            "# {{{{- if .Values.web }}}}\n{}",
            text(0, 3).replace("83", "{{ .p }}")
        ),
    );
    nix::unistd::mkfifo(&dir.path().join("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU)
        .expect("FIFO");
    let loaded = load(dir.path()).expect("valid");
    let notes: Vec<_> = loaded.notes.iter().map(ToString::to_string).collect();
    assert_eq!(notes.len(), 5, "{notes:?}");
    assert!(
        notes.iter().all(|it| it.contains(".yaml: ignored")),
        "{notes:?}"
    );
    assert_eq!(loaded.desired.services.len(), 1);
}

#[test]
fn beside_a_mistake_each_service_has_its_own_endpoints() {
    let dir = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("write");
    let slice = |n: u8, last: &[u8]| {
        let endpoints = last
            .iter()
            .map(|it| format!("{{addresses: [10.244.1.{it}]}}"));
        let one = format!("{{addresses: [10.244.2.{n}], nodeName: nuc01}}");
        text(2, n).replace(&one, &endpoints.collect::<Vec<_>>().join(", "))
    };
    write("a.yaml", &text(0, 1));
    write("b.yaml", &text(0, 2));
    write("a-slice.yaml", &slice(1, &[1, 2, 3]));
    write("b-slice.yaml", &slice(2, &[1, 2, 3]));
    let mut directory = Directory::new(dir.path().to_owned());
    let mut many = |file: &str| {
        let touched = Touched::Files([file.into()].into());
        let Loaded { desired, .. } = directory.in_force(&touched).expect("valid in part");
        let services = desired.services.values();
        services.map(|it| it.endpoints.len()).collect::<Vec<_>>()
    };
    assert_eq!(many("a.yaml"), [3, 3]);
    write("a.yaml", &text(0, 1).replace("port: 81", "port: 810000"));
    assert_eq!(many("a.yaml"), [3, 3]);
    write("b-slice.yaml", &slice(2, &[1]));
    assert_eq!(many("b-slice.yaml"), [3, 1]);
    write("a.yaml", "kind: [");
    assert_eq!(many("a.yaml"), [3, 1]);
    write("b-slice.yaml", &slice(2, &[2, 3]));
    assert_eq!(many("b-slice.yaml"), [3, 2]);
}

//! A directory of ordinary Kubernetes YAML.
//!
//! Files are those that end in `.yaml`, `.yml` or `.json` and are not hidden;
//! directories below are not entered. Symbolic links are followed, so a mounted
//! ConfigMap (`web.yaml → ..data/web.yaml`, `..data → ..2026_01_01`) reads as the
//! files it shows.

mod directory;
pub(crate) mod document;
mod last_valid;
mod suggest;

use std::{borrow::Cow, ffi::OsStr, io, path::Path, sync::Arc};

use lb_model::Desired;

pub(crate) use self::directory::{Directory, IDLE, Touched, UNFINISHED};
use super::{Findings, Origin, Outcome, documents, kubernetes};

/// Reads all manifests in `dir`, or the file that it is.
pub fn load(dir: &Path) -> Outcome {
    Directory::new(dir.to_owned()).load()
}

/// Reads one manifest file of this name and text, as if it were alone in its directory.
pub fn parse(file: &str, text: &str) -> Outcome {
    let mut findings = Findings::default();
    let mut objects = kubernetes::Objects::default();
    read_text(file, text, &mut objects, &mut findings);
    let all = std::iter::once(&objects);
    outcome(all, &mut kubernetes::Known::default(), findings)
}

fn outcome<'a>(
    objects: impl Iterator<Item = &'a kubernetes::Objects>,
    services: &mut kubernetes::Known,
    mut findings: Findings,
) -> Outcome {
    let objects = kubernetes::Objects::gathered(objects);
    match kubernetes::translate(objects, &kubernetes::Terms::default(), services) {
        Ok(loaded) => {
            findings.notes.extend(loaded.notes);
            findings.outcome(loaded.desired)
        }
        Err(rejected) => {
            findings.problems.extend(rejected.problems);
            findings.outcome(Desired::default())
        }
    }
}

/// Parses the text of one manifest file; what was refused is in the findings.
pub(crate) fn read_text(
    file: &str,
    text: &str,
    objects: &mut kubernetes::Objects,
    findings: &mut Findings,
) {
    let file: Arc<str> = Arc::from(file);
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.trim().is_empty() {
        // A writer that truncates first leaves the file like this for a moment.
        // Taking it for "no services" would take them out of force.
        findings.problem(
            &Origin::line(&file, 0),
            "",
            "the file is empty",
            "write objects into it, or remove the file",
        );
    }
    for document in documents::split(text) {
        document::read(&file, &document, objects, findings);
    }
}

fn no_files(dir: &Path, findings: &mut Findings) {
    let what = "there is no *.yaml, *.yml or *.json here, so there are no services";
    findings.note(&Origin::file(&dir.display().to_string()), "", what);
}

fn no_directory(dir: &Path, error: &io::Error, findings: &mut Findings) {
    findings.problem(
        &Origin::file(&dir.display().to_string()),
        "",
        format!("it cannot be read: {error}"),
        "name a file or a directory that exists and that naru may read",
    );
}

fn unreadable(path: &Path, error: &io::Error, findings: &mut Findings) {
    // Gone between listing and reading: the removal is a change of its own.
    if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() {
        return;
    }
    if error.kind() == io::ErrorKind::InvalidInput {
        return findings.note(&Origin::file(&name(path)), "", format!("ignored: {error}"));
    }
    findings.problem(
        &Origin::file(&name(path)),
        "",
        format!("the file cannot be read: {error}"),
        "make it readable text, or remove it",
    );
}

/// What a file is called in messages.
fn name(path: &Path) -> Cow<'_, str> {
    let name = path.file_name().unwrap_or(path.as_os_str());
    name.to_string_lossy()
}

/// Whether a file of this name would be read.
pub(crate) fn is_manifest_name(name: Option<&OsStr>) -> bool {
    let Some(name) = name else { return false };
    let name = name.as_encoded_bytes();
    !name.starts_with(b".")
        && [&b".yaml"[..], b".yml", b".json"]
            .iter()
            .any(|end| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;

    const SERVICE: &str =
        include_str!("../../../../lb-userspace/tests/golden/tutorial/nest-server.yaml");

    fn read(text: &str) -> Outcome {
        parse("x.yaml", text)
    }

    #[test]
    fn a_mounted_config_map_reads_as_its_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("..2026_01_01")).expect("directory");
        fs::write(at("..2026_01_01/web.yaml"), SERVICE).expect("write");
        std::os::unix::fs::symlink("..2026_01_01", at("..data")).expect("link");
        std::os::unix::fs::symlink("..data/web.yaml", at("web.yaml")).expect("link");
        fs::write(at(".hidden.yaml"), "{").expect("write");
        fs::write(at("web.yaml~"), "{").expect("write");
        let loaded = load(dir.path()).expect("valid");
        assert_eq!(loaded.desired.services.len(), 1);
    }

    #[test]
    fn a_directory_that_is_not_there_is_named() {
        let error = load(Path::new("/nonexistent/naru")).expect_err("refused");
        let text = error.to_string();
        assert!(
            text.starts_with("/nonexistent/naru: it cannot be read"),
            "{text}"
        );
    }

    #[test]
    fn the_line_of_an_error_counts_from_the_files_start() {
        let text = format!("{SERVICE}---\nkind: Service\napiVersion: v1\nspec:\n  ports: 3\n");
        let line = text.lines().count() as u64;
        let error = read(&text).expect_err("refused");
        let expected = Origin::line(&Arc::from("x.yaml"), line);
        assert_eq!(error.problems[0].origin, expected, "{error}");
    }

    #[test]
    fn json_may_be_indented_by_tabs() {
        let text = "{\n\t\"apiVersion\": \"v1\",\n\t\"kind\": \"Node\",\n\t\"metadata\": {\"name\": \"a\"}\n}\n";
        assert!(read(text).is_ok(), "{:?}", read(text));
    }

    const WEB: &str = "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  labels: {a: b}\nspec:\n  \
                       type: LoadBalancer\n  loadBalancerIP: 10.1.0.1\n  ports: [{port: 80}]\n";

    #[test]
    fn objects_are_read_in_every_form_that_kubectl_takes() {
        let object = |name: &str, head: &str| {
            format!(
                "{{{head}\"metadata\":{{\"name\":\"{name}\",\"labels\":{{\"a\":null}}}},\"spec\":{{\"type\":\
                 \"LoadBalancer\",\"loadBalancerIP\":\"10.1.0.1\",\"ports\":[{{\"port\":{}}}]}}}}",
                name.len()
            )
        };
        let head = "\"apiVersion\":\"v1\",\"kind\":\"Service\",";
        let (one, other) = (object("a", head), object("bb", head));
        let list = |kind: &str, items: &str| {
            format!("{{\"apiVersion\":\"v1\",\"kind\":\"{kind}\",\"items\":[{items}]}}")
        };
        let bare = format!("{},{}", object("a", ""), object("bb", ""));
        for text in [
            format!("{one}\n{other}\n"),
            format!("{one}{other}"),
            format!("{one}\n---\n{other}"),
            list("List", &format!("{one},{other}")),
            list("ServiceList", &bare),
        ] {
            let read = read(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
            let ports: Vec<_> = read
                .desired
                .services
                .keys()
                .map(ToString::to_string)
                .collect();
            assert_eq!(ports, ["default/a:1", "default/bb:2"], "{text}");
        }
        for (what, text) in [
            ("an empty label", WEB.replace("{a: b}", "\n    a:")),
            (
                "an empty annotation",
                WEB.replace("labels: {a: b}", "annotations:\n    a:"),
            ),
            (
                "JSON in an annotation",
                WEB.replace("labels: {a: b}", "annotations:\n    a: '{\n\"b\": 1\n}'"),
            ),
        ] {
            assert_eq!(read(&text).expect(what).desired.services.len(), 1, "{what}");
        }
    }

    #[test]
    fn what_was_probably_meant_is_named() {
        for (right, wrong, line, meant) in [
            ("kind: Service", "kind: Services", 1, "`kind: Service`"),
            ("apiVersion: v1", "apiVersion: V1", 1, "`apiVersion: v1`"),
            (
                "LoadBalancer\n",
                "“LoadBalancer”\n",
                7,
                "write straight quotes",
            ),
            ("  type", "\ttype", 7, "tab"),
        ] {
            let text = WEB.replace(right, wrong);
            let error = read(&text).expect_err(wrong);
            assert_eq!(error.problems.len(), 1, "{error}");
            let said = error.to_string();
            assert!(said.starts_with(&format!("x.yaml:{line}: ")), "{said}");
            assert!(said.contains(meant), "{said}");
        }
    }

    /// Any bytes, text that is nearly YAML, and a valid manifest with some of its bytes, or a value,
    /// exchanged.
    fn text() -> impl Strategy<Value = String> {
        let bytes = prop::collection::vec(any::<u8>(), 0..600);
        let yaml = "(---|\\.\\.\\.|[ \t\n:\\-\\[\\]{}&*!|>'\"%@`,?#]|kind|apiVersion|v1|Service|List|\
                    items|[a-z0-9]){0,120}";
        let edit = (any::<prop::sample::Index>(), any::<u8>(), 0..3_u8);
        let edited = prop::collection::vec(edit, 1..12).prop_map(|edits| {
            let mut bytes = SERVICE.as_bytes().to_vec();
            for (at, byte, how) in edits {
                let at = at.index(bytes.len());
                match how {
                    0 => bytes[at] = byte,
                    1 => bytes.insert(at, byte),
                    _ => drop(bytes.remove(at)),
                }
            }
            bytes
        });
        let value = "-?[0-9]{1,22}|null|true|\\[\\]|\\{\\}|\"\"|[a-z]{1,4}|0\\.5|1e400|\\.nan";
        let replaced = (any::<prop::sample::Index>(), value).prop_map(|(line, value)| {
            let mut lines: Vec<String> = SERVICE.lines().map(str::to_owned).collect();
            let line = line.index(lines.len());
            if let Some((key, _)) = lines[line].split_once(": ") {
                lines[line] = format!("{key}: {value}");
            }
            lines.join("\n")
        });
        let lossy = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        prop_oneof![
            bytes.prop_map(lossy),
            yaml,
            edited.prop_map(lossy),
            replaced
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2048))]

        #[test]
        fn no_text_makes_it_panic(text in text()) {
            let _ = read(&text);
        }
    }
}

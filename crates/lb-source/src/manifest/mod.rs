//! Loads a directory of Kubernetes manifests.
//!
//! Reads all files that end in `.yaml`, `.yml` or `.json` and are not hidden. Subdirectories are
//! not searched. Symbolic links are followed, so a mounted ConfigMap (`web.yaml → ..data/web.yaml`,
//! `..data → ..2026_01_01`) is read like ordinary files.

mod directory;
pub(crate) mod document;
mod saved;
mod suggest;

use std::{borrow::Cow, ffi::OsStr, io, path::Path, sync::Arc};

use lb_model::DesiredState;

pub(crate) use self::directory::{
    ChangedFiles, DirectoryListing, ManifestDirectory, WRITE_GRACE_PERIOD, WRITER_IDLE_TIMEOUT,
};
pub use self::saved::has_saved_versions;
use super::{Diagnostics, LoadResult, SourceLocation, documents, kubernetes, yaml::AliasBudget};

/// Loads all manifests in the directory `dir`, or a single manifest if `dir` is a file.
pub fn load(dir: &Path) -> LoadResult {
    ManifestDirectory::new(dir.to_owned()).load()
}

/// Parses and translates `text` as a single manifest. `file` is the file name used in diagnostics.
pub fn parse(file: &str, text: &str) -> LoadResult {
    let mut diagnostics = Diagnostics::default();
    let mut objects = kubernetes::KubernetesObjects::default();
    parse_objects(file, text, &mut objects, &mut diagnostics);
    let all = std::iter::once(&objects);
    translate_objects(
        all,
        &mut kubernetes::TranslationCache::default(),
        diagnostics,
    )
}

fn translate_objects<'a>(
    objects: impl Iterator<Item = &'a kubernetes::KubernetesObjects>,
    cache: &mut kubernetes::TranslationCache,
    mut diagnostics: Diagnostics,
) -> LoadResult {
    let objects = kubernetes::KubernetesObjects::concat(objects);
    match kubernetes::translate(&objects, &kubernetes::TranslateOptions::default(), cache) {
        Ok(loaded) => {
            diagnostics.warnings.extend(loaded.warnings);
            diagnostics.into_result(loaded.desired)
        }
        Err(rejected) => {
            diagnostics.problems.extend(rejected.problems);
            diagnostics.into_result(DesiredState::default())
        }
    }
}

/// Parses the text of a manifest file into `objects`, and records errors in `diagnostics`.
pub(crate) fn parse_objects(
    file: &str,
    text: &str,
    objects: &mut kubernetes::KubernetesObjects,
    diagnostics: &mut Diagnostics,
) {
    let file: Arc<str> = Arc::from(file);
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.trim().is_empty() {
        // A writer that truncates the file first leaves it empty for a moment. Treating that as
        // valid would remove its services.
        diagnostics.add_problem(
            &SourceLocation::at_line(&file, 0),
            "",
            "the file is empty",
            "write objects into it, or remove the file",
        );
    }
    let mut aliases = AliasBudget::default();
    for document in documents::split_documents(text) {
        document::parse_document(&file, &document, &mut aliases, objects, diagnostics);
    }
}

fn warn_no_manifests(dir: &Path, diagnostics: &mut Diagnostics) {
    let message = "there is no *.yaml, *.yml or *.json here, so there are no services";
    diagnostics.warn(
        &SourceLocation::whole_file(&dir.display().to_string()),
        "",
        message,
    );
}

fn report_unreadable_directory(dir: &Path, error: &io::Error, diagnostics: &mut Diagnostics) {
    diagnostics.add_problem(
        &SourceLocation::whole_file(&dir.display().to_string()),
        "",
        format!("it cannot be read: {error}"),
        "name a file or a directory that exists and that naru may read",
    );
}

fn report_unreadable_file(path: &Path, error: &io::Error, diagnostics: &mut Diagnostics) {
    // The file was deleted after the directory was listed. The deletion triggers its own reload.
    if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() {
        return;
    }
    if error.kind() == io::ErrorKind::InvalidInput {
        return diagnostics.warn(
            &SourceLocation::whole_file(&display_name(path)),
            "",
            format!("ignored: {error}"),
        );
    }
    diagnostics.add_problem(
        &SourceLocation::whole_file(&display_name(path)),
        "",
        format!("the file cannot be read: {error}"),
        "make it readable text, or remove it",
    );
}

/// Returns the file name to show in diagnostics.
fn display_name(path: &Path) -> Cow<'_, str> {
    let name = path.file_name().unwrap_or(path.as_os_str());
    name.to_string_lossy()
}

/// Returns whether a file name is that of a manifest: not hidden, and ending in `.yaml`, `.yml` or
/// `.json`.
pub(crate) fn is_manifest_name(name: Option<&OsStr>) -> bool {
    let Some(name) = name else { return false };
    let name = name.as_encoded_bytes();
    !name.starts_with(b".")
        && [&b".yaml"[..], b".yml", b".json"]
            .iter()
            .any(|end| name.ends_with(end))
}

/// Returns whether the directory `dir` holds a manifest. An unreadable directory holds none.
pub fn has_manifests(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| is_manifest_name(Some(&entry.file_name())))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;

    const SERVICE: &str =
        include_str!("../../../../lb-userspace/tests/golden/tutorial/nest-server.yaml");

    fn parse_test_manifest(text: &str) -> LoadResult {
        parse("x.yaml", text)
    }

    #[test]
    fn a_mounted_config_map_is_loaded_through_its_symlinks() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path_of = |name: &str| dir.path().join(name);
        fs::create_dir(path_of("..2026_01_01")).expect("directory");
        fs::write(path_of("..2026_01_01/web.yaml"), SERVICE).expect("write");
        std::os::unix::fs::symlink("..2026_01_01", path_of("..data")).expect("link");
        std::os::unix::fs::symlink("..data/web.yaml", path_of("web.yaml")).expect("link");
        fs::write(path_of(".hidden.yaml"), "{").expect("write");
        fs::write(path_of("web.yaml~"), "{").expect("write");
        let loaded = load(dir.path()).expect("valid");
        assert_eq!(loaded.desired.services.len(), 1);
    }

    #[test]
    fn a_missing_directory_is_reported_with_its_path() {
        let error = load(Path::new("/nonexistent/naru")).expect_err("refused");
        let text = error.to_string();
        assert!(
            text.starts_with("/nonexistent/naru: it cannot be read"),
            "{text}"
        );
    }

    #[test]
    fn error_line_numbers_are_relative_to_the_start_of_the_file() {
        let text = format!("{SERVICE}---\nkind: Service\napiVersion: v1\nspec:\n  ports: 3\n");
        let line = text.lines().count() as u64;
        let error = parse_test_manifest(&text).expect_err("refused");
        let expected = SourceLocation::at_line(&Arc::from("x.yaml"), line);
        assert_eq!(error.problems[0].origin, expected, "{error}");
    }

    #[test]
    fn tab_indented_json_is_accepted() {
        let text = "{\n\t\"apiVersion\": \"v1\",\n\t\"kind\": \"Node\",\n\t\"metadata\": {\"name\": \"a\"}\n}\n";
        assert!(
            parse_test_manifest(text).is_ok(),
            "{:?}",
            parse_test_manifest(text)
        );
    }

    const WEB: &str = "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  labels: {a: b}\nspec:\n  \
                       type: LoadBalancer\n  loadBalancerIP: 10.1.0.1\n  ports: [{port: 80}]\n";

    #[test]
    fn manifests_are_accepted_in_every_format_that_kubectl_accepts() {
        let object = |name: &str, head: &str| {
            format!(
                "{{{head}\"metadata\":{{\"name\":\"{name}\",\"labels\":{{\"a\":null}}}},\"spec\":{{\"type\":\
                 \"LoadBalancer\",\"loadBalancerIP\":\"10.1.0.1\",\"ports\":[{{\"port\":{}}}]}}}}",
                name.len()
            )
        };
        let head = "\"apiVersion\":\"v1\",\"kind\":\"Service\",";
        let (first, second) = (object("a", head), object("bb", head));
        let list = |kind: &str, items: &str| {
            format!("{{\"apiVersion\":\"v1\",\"kind\":\"{kind}\",\"items\":[{items}]}}")
        };
        let untyped_items = format!("{},{}", object("a", ""), object("bb", ""));
        for text in [
            format!("{first}\n{second}\n"),
            format!("{first}{second}"),
            format!("{first}\n---\n{second}"),
            list("List", &format!("{first},{second}")),
            list("ServiceList", &untyped_items),
        ] {
            let loaded =
                parse_test_manifest(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
            let ports: Vec<_> = loaded
                .desired
                .services
                .keys()
                .map(ToString::to_string)
                .collect();
            assert_eq!(ports, ["default/a:1", "default/bb:2"], "{text}");
        }
        for (case, text) in [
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
            assert_eq!(
                parse_test_manifest(&text)
                    .expect(case)
                    .desired
                    .services
                    .len(),
                1,
                "{case}"
            );
        }
    }

    #[test]
    fn common_typos_are_reported_with_a_suggested_correction() {
        for (right, wrong, line, suggestion) in [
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
            let error = parse_test_manifest(&text).expect_err(wrong);
            assert_eq!(error.problems.len(), 1, "{error}");
            let message = error.to_string();
            assert!(
                message.starts_with(&format!("x.yaml:{line}: ")),
                "{message}"
            );
            assert!(message.contains(suggestion), "{message}");
        }
    }

    #[test]
    fn no_diagnostic_repeats_a_password() {
        let peer = |spec: &str| {
            format!(
                "{{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {{name: a}},\n spec: {spec}}}"
            )
        };
        let secret = |data: &str| {
            format!("{{apiVersion: v1, kind: Secret, type: kubernetes.io/basic-auth,\n {data}}}")
        };
        let legacy = |peer: &str| {
            format!(
                "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: config, namespace: \
                 metallb-system}}, data: {{config: 'peers: [{peer}]'}}}}"
            )
        };
        for object in [
            peer("{peerASN: 1, password: x73519}"),
            peer("{myASN: one, password: x73519}"),
            peer("{myASN: 1, password: 73519}"),
            peer("{myASN: 1, password: 73519e999}"),
            peer("{myASN: 1, password: “x73519”}"),
            peer("{myASN: 1, “password”:“x73519”}"),
            peer("{myASN: 1, password: *x73519}"),
            peer("{myASN: 1, password:x73519}"),
            peer("password x73519"),
            secret("data: {password: x73519-}"),
            secret("stringData: x73519"),
            secret("stringData: {password: [x73519]}"),
            legacy("{my-asn: 1, password: a,x73519}"),
        ] {
            for text in [
                format!("{{apiVersion: v1, kind: List, items: [{object}]}}"),
                object,
            ] {
                let error = parse_test_manifest(&text).expect_err(&text).to_string();
                assert!(
                    !error.contains("73519") && !error.contains("symbol"),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn the_expansion_of_aliases_is_limited_for_the_file_as_a_whole() {
        let document = |text: &str, levels: usize| {
            let mut document = format!("---\nx0: &a0 {text}\n");
            for level in 1..=levels {
                let aliases = format!("*a{},", level - 1).repeat(9);
                document += &format!("x{level}: &a{level} [{aliases}]\n");
            }
            document
        };
        let long_text = "x".repeat(20_000);
        assert!(parse_test_manifest(&document(&long_text, 3)).is_ok());
        let comments = format!("[\n{} x]", "# comment\n".repeat(200));
        for text in [
            document(&long_text, 5),
            document("x", 30),
            document(&comments, 30),
            document(&long_text, 3).repeat(3),
        ] {
            let error = parse_test_manifest(&text).expect_err("refused").to_string();
            assert!(
                error.contains("the aliases of this file expand to more than"),
                "{error}"
            );
        }
    }

    /// Generates random bytes, YAML-like text, and valid manifests with a few bytes or one value
    /// changed.
    fn manifest_text_strategy() -> impl Strategy<Value = String> {
        let bytes = prop::collection::vec(any::<u8>(), 0..600);
        let yaml = "(---|\\.\\.\\.|[ \t\n:\\-\\[\\]{}&*!|>'\"%@`,?#]|kind|apiVersion|v1|Service|List|\
                    items|[a-z0-9]){0,120}";
        let edit = (any::<prop::sample::Index>(), any::<u8>(), 0..3_u8);
        let edited = prop::collection::vec(edit, 1..12).prop_map(|edits| {
            let mut bytes = SERVICE.as_bytes().to_vec();
            for (position, byte, operation) in edits {
                let position = position.index(bytes.len());
                match operation {
                    0 => bytes[position] = byte,
                    1 => bytes.insert(position, byte),
                    _ => drop(bytes.remove(position)),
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
        fn arbitrary_manifest_text_does_not_panic_the_parser(text in manifest_text_strategy()) {
            let _ = parse_test_manifest(&text);
        }
    }
}

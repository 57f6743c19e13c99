//! Reads a kubeconfig wherever `kubectl` does. The kube crate alone is stricter about lists of files, proxy
//! variables and client certificates.

mod certificate;

use std::{
    env, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use hyper::Uri;
use kube::{
    Config,
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};

pub use self::certificate::build_client;

/// Reads `file`, or else the files of `KUBECONFIG`, or else `~/.kube/config`.
///
/// # Errors
///
/// Fails if a file is invalid, or if none exists.
pub fn read_files(file: Option<&Path>) -> Result<Kubeconfig, KubeconfigError> {
    if let Some(file) = file {
        return merge_files(&[file.to_owned()]);
    }
    let list = env::var_os("KUBECONFIG").unwrap_or_default();
    let mut paths: Vec<PathBuf> = env::split_paths(&list).collect();
    paths.retain(|path| !path.as_os_str().is_empty());
    if paths.is_empty() {
        paths.extend(env::home_dir().map(|home| home.join(".kube/config")));
    }
    merge_files(&paths)
}

/// Merges the files that exist. The first one that gives a setting a value wins.
fn merge_files(paths: &[PathBuf]) -> Result<Kubeconfig, KubeconfigError> {
    let (mut merged, mut first_missing) = (None::<Kubeconfig>, None);
    for path in paths {
        let mut next = match Kubeconfig::read_from(path) {
            Err(KubeconfigError::ReadConfig(error, path))
                if error.kind() == io::ErrorKind::NotFound =>
            {
                first_missing.get_or_insert(KubeconfigError::ReadConfig(error, path));
                continue;
            }
            read => read?,
        };
        // kubectl writes an empty string for a setting without a value.
        for setting in [
            &mut next.current_context,
            &mut next.kind,
            &mut next.api_version,
        ] {
            setting.take_if(|value| value.is_empty());
        }
        merged = Some(merged.unwrap_or_default().merge(next)?);
    }
    merged.ok_or_else(|| first_missing.unwrap_or(KubeconfigError::FindPath))
}

/// Returns the client settings of the current context of `kubeconfig`.
///
/// # Errors
///
/// Fails if that context, its cluster or a file that it names is missing or invalid.
pub async fn load_current_context(kubeconfig: Kubeconfig) -> Result<Config, KubeconfigError> {
    let has_own_proxy = find_proxy_of_current_cluster(&kubeconfig).is_some();
    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    if !has_own_proxy && let Some(proxy) = config.proxy_url.take() {
        config.proxy_url = interpret_proxy_variable(proxy, &config.cluster_url)?;
    }
    Ok(config)
}

fn find_proxy_of_current_cluster(kubeconfig: &Kubeconfig) -> Option<&str> {
    let current = kubeconfig.current_context.as_ref()?;
    let mut contexts = kubeconfig.contexts.iter();
    let context = contexts.find(|context| context.name == *current)?;
    let name = &context.context.as_ref()?.cluster;
    let mut clusters = kubeconfig.clusters.iter();
    let cluster = clusters.find(|cluster| cluster.name == *name)?;
    let proxy = cluster.cluster.as_ref()?.proxy_url.as_deref();
    proxy.filter(|url| !url.is_empty())
}

/// Applies Go's rules to the `proxy` of `HTTPS_PROXY`: it is not for a server on this host, and its default scheme
/// is `http`.
fn interpret_proxy_variable(proxy: Uri, server: &Uri) -> Result<Option<Uri>, KubeconfigError> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    if host == "localhost" || host.parse().is_ok_and(is_loopback) {
        Ok(None)
    } else if proxy.scheme().is_some() {
        Ok(Some(proxy))
    } else {
        let url = format!("http://{proxy}").parse();
        url.map(Some).map_err(KubeconfigError::ParseProxyUrl)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_list_skips_missing_files_and_empty_contexts_but_no_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            (
                "empty",
                "kind: Config\ncurrent-context: \"\"\nclusters: null",
            ),
            ("first", "kind: Config\ncurrent-context: first"),
            ("second", "kind: Config\ncurrent-context: second"),
            ("invalid", "clusters: 7"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let read_context = |names: &str| {
            let paths = Vec::from_iter(names.split(':').map(|name| dir.path().join(name)));
            merge_files(&paths).map(|merged| merged.current_context)
        };
        let context = read_context("missing:empty:first:second:missing").unwrap();
        assert_eq!(context.as_deref(), Some("first"));
        assert_eq!(read_context("empty").unwrap(), None);
        assert!(read_context("invalid:first").is_err());
        let error = read_context("missing:absent").unwrap_err().to_string();
        assert!(error.contains("missing"), "{error}");
    }

    #[test]
    fn the_proxy_of_the_environment_is_only_for_other_hosts() {
        let proxy = "http://proxy.example:3128/";
        for (server, variable, expected) in [
            ("https://127.0.0.1:6443", proxy, None),
            ("https://[::1]:6443", proxy, None),
            ("https://localhost:6443", proxy, None),
            ("https://localhost.example:6443", proxy, Some(proxy)),
            ("https://192.0.2.1:6443", "proxy.example:3128", Some(proxy)),
        ] {
            let used =
                interpret_proxy_variable(variable.parse().unwrap(), &server.parse().unwrap());
            assert_eq!(used.unwrap(), expected.map(Uri::from_static), "{server}");
        }
    }

    #[tokio::test]
    async fn the_proxy_of_the_kubeconfig_also_leads_to_localhost() {
        let text = "
current-context: tunnel
contexts: [{name: tunnel, context: {cluster: far, user: admin}}]
users: [{name: admin, user: {}}]
clusters: [{name: far, cluster: {server: 'https://127.0.0.1:6443', proxy-url: 'socks5://127.0.0.1:1080'}}]";
        let config = load_current_context(Kubeconfig::from_yaml(text).unwrap()).await;
        assert_eq!(config.unwrap().proxy_url.unwrap().port_u16(), Some(1080));
    }
}

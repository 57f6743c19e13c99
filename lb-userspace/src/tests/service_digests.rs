//! Tests the digests of services that are read from a configuration file.

use lb_group::member::{ServiceDigest, digest_services};
use lb_model::Frontend;

fn digest_config(service: &str) -> ServiceDigest {
    let text = format!("services:\n- {{frontend: '192.0.2.1:80', {service}}}");
    let loaded = lb_source::config::parse_config("naru.yaml", &text).unwrap();
    let digests = digest_services(&loaded.desired).unwrap();
    digests[&Frontend::parse("192.0.2.1:80/tcp").unwrap()]
}

#[test]
fn digest_tells_other_backends_from_other_settings_and_ignores_names() {
    let plain = digest_config("backends: ['10.0.0.1:80']");
    let compare = |service: &str| {
        let other = digest_config(service);
        (
            other.backends == plain.backends,
            other.settings == plain.settings,
        )
    };
    assert_eq!(
        compare("name: web, backends: ['10.0.0.1:80']"),
        (true, true)
    );
    assert_eq!(compare("backends: ['10.0.0.1:81']"), (false, true));
    assert_eq!(
        compare("mode: dsr, backends: ['10.0.0.1:80']"),
        (true, false)
    );
    assert_eq!(
        plain.to_string(),
        "1720dab3 21f0dde2",
        "other releases compute this too"
    );
}

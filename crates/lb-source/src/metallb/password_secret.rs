//! Secrets that BGPPeers name, as much of them as counts.

use std::borrow::Cow;

use k8s_openapi::{
    api::core::v1::Secret,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use lb_model::Password;

use crate::object::{Key, Object, since};

/// The type of such Secrets.
pub(crate) const TYPE: &str = "kubernetes.io/basic-auth";
/// Where the password stands.
const KEY: &str = "password";

/// A Secret with a password.
#[derive(Clone, Debug, Default)]
pub struct Credential {
    metadata: ObjectMeta,
    /// None where it has none that is text.
    pub(super) password: Option<Password>,
}

impl From<Secret> for Credential {
    fn from(secret: Secret) -> Self {
        let plain = secret.string_data.unwrap_or_default().remove(KEY);
        let coded = secret.data.unwrap_or_default().remove(KEY);
        let coded = coded.and_then(|it| String::from_utf8(it.0).ok());
        Self {
            password: plain.or(coded).map(Password),
            metadata: secret.metadata,
        }
    }
}

impl Object for Credential {
    fn kind_name() -> Cow<'static, str> {
        "Secret".into()
    }

    fn key(&self) -> Key {
        Key::of(&self.metadata)
    }

    fn since(&self) -> Option<&Time> {
        since(&self.metadata)
    }
}

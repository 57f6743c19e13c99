//! The Secrets that hold BGP passwords, reduced to their metadata and password.

use std::borrow::Cow;

use k8s_openapi::{
    api::core::v1::Secret,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use lb_model::{InvalidPassword, Password};

use crate::object::{KubeObject, ObjectKey, last_modified};

/// The Kubernetes Secret type that a BGP password Secret must have.
pub(crate) const SECRET_TYPE: &str = "kubernetes.io/basic-auth";
/// The key of the password in the Secret's `data` or `stringData`.
const PASSWORD_KEY: &str = "password";

/// A Secret that holds the password of a BGP session.
#[derive(Clone, Debug, Default)]
pub struct PasswordSecret {
    metadata: ObjectMeta,
    /// The password. `None` if the Secret has no `password` key, or its value is not valid UTF-8.
    pub(super) password: Option<Result<Password, InvalidPassword>>,
}

impl From<Secret> for PasswordSecret {
    fn from(secret: Secret) -> Self {
        let from_string_data = secret.string_data.unwrap_or_default().remove(PASSWORD_KEY);
        let from_data = secret.data.unwrap_or_default().remove(PASSWORD_KEY);
        let from_data = from_data.and_then(|bytes| String::from_utf8(bytes.0).ok());
        Self {
            password: from_string_data.or(from_data).map(Password::new),
            metadata: secret.metadata,
        }
    }
}

impl KubeObject for PasswordSecret {
    fn kind_name() -> Cow<'static, str> {
        "Secret".into()
    }

    fn key(&self) -> ObjectKey {
        ObjectKey::from_metadata(&self.metadata)
    }

    fn last_modified(&self) -> Option<&Time> {
        last_modified(&self.metadata)
    }
}

//! Builds clients that can present a certificate of X.509 version 1, as MicroK8s issues them.
//!
//! rustls parses the client's own certificate only to compare it with the private key, and its parser knows only
//! version 3. It skips that comparison for a key that does not reveal its public half. The kube crate offers no
//! access to its TLS settings, so such keys come from the process's default [`CryptoProvider`]. The verification of
//! the server is not affected.

use std::{
    cell::Cell,
    sync::{Arc, Once},
};

use kube::{Client, Config, client::RustlsTlsError};
use rustls::{
    SignatureAlgorithm, SignatureScheme,
    crypto::{CryptoProvider, KeyProvider, ring},
    pki_types::PrivateKeyDer,
    sign::{Signer, SigningKey},
};

thread_local! {
    /// Whether the keys that this thread loads hide their public half.
    static HIDES_PUBLIC_KEYS: Cell<bool> = const { Cell::new(false) };
}

/// Builds a client with `config`. A client certificate that rustls cannot parse is left to the API server to judge.
///
/// # Errors
///
/// Fails if the credentials or the proxy cannot be used.
pub fn build_client(config: Config) -> kube::Result<Client> {
    static INSTALL_PROVIDER: Once = Once::new();
    INSTALL_PROVIDER.call_once(|| {
        #[allow(
            deprecated,
            reason = "rustls would choose the same provider for the kube crate"
        )]
        let provider = CryptoProvider {
            key_provider: &KeyLoader,
            ..ring::default_provider()
        };
        // With another default, the second attempt below returns the error of the first.
        provider.install_default().ok();
    });
    match Client::try_from(config.clone()) {
        Err(kube::Error::RustlsTls(RustlsTlsError::InvalidPrivateKey(
            rustls::Error::InvalidCertificate(_),
        ))) => {
            HIDES_PUBLIC_KEYS.set(true);
            let client = Client::try_from(config);
            HIDES_PUBLIC_KEYS.set(false);
            client
        }
        client => client,
    }
}

#[derive(Debug)]
struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        let key = ring::sign::any_supported_type(&der)?;
        Ok(match HIDES_PUBLIC_KEYS.get() {
            true => Arc::new(KeyWithoutPublicHalf(key)),
            false => key,
        })
    }
}

/// A key that keeps the default of [`SigningKey::public_key`], which is `None`.
#[derive(Debug)]
struct KeyWithoutPublicHalf(Arc<dyn SigningKey>);

impl SigningKey for KeyWithoutPublicHalf {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        self.0.choose_scheme(offered)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, engine::general_purpose::STANDARD};

    use super::*;

    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBGjCBwQIUDHHTEW5TLqrr7B8028g6vEx2vqcwCgYIKoZIzj0EAwIwEDEOMAwG
A1UEAwwFYWRtaW4wHhcNMjcwMTA2MTQyODA0WhcNMjcwMjA1MTQyODA0WjAQMQ4w
DAYDVQQDDAVhZG1pbjBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABI6PK9EjOwZn
VNwTuv8J4YlnBTFmqWKtZ2F+SZLz8Shaoc+WzruUlFHBSZykrY2LlcLWMdgEDd9S
hsMzGCb2fp0wCgYIKoZIzj0EAwIDSAAwRQIgZ2S5Vx9ujHhdxgYwteC7iKxfENMX
zQKggZ4FiwRRXnQCIQCtadNWzlqUTmvPBfOpFRMbdwu+oMWNAFWeIWvSoKIr6w==
-----END CERTIFICATE-----
";
    const VERSION_3: &str = "\
-----BEGIN CERTIFICATE-----
MIIBdTCCARugAwIBAgIUL5ETkaEeJmv6dL2t41dvC3IzlMswCgYIKoZIzj0EAwIw
EDEOMAwGA1UEAwwFYWRtaW4wHhcNMjcwMTA2MTQyOTQzWhcNMjcwMjA1MTQyOTQz
WjAQMQ4wDAYDVQQDDAVhZG1pbjBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABG2r
7Vcjf2xLRrtYw3UkkXOn5z9EbG0i61/Wm0LTeauRh0nlX1Cd4HhiHIrH9+c7DuUy
lGusMvCAFFEr0K60qQqjUzBRMB0GA1UdDgQWBBSdfK6f5Ggg3mkc82ftUDnLx9FO
zjAfBgNVHSMEGDAWgBSdfK6f5Ggg3mkc82ftUDnLx9FOzjAPBgNVHRMBAf8EBTAD
AQH/MAoGCCqGSM49BAMCA0gAMEUCIHATVuLaX1adAGHgoE7Yrl1hdTIdKYjJvjwl
hQ6hdyWjAiEA1e+0inNrJ9NaaTQtQJMujXVrP7MJP2jmNNVx98olMBw=
-----END CERTIFICATE-----
";
    /// The start of an Ed25519 key in PKCS #8, which any 32 bytes complete (RFC 8410, section 7).
    const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

    #[tokio::test]
    async fn only_a_certificate_that_rustls_cannot_parse_is_not_compared_with_the_key() {
        let (label, key) = (
            "PRIVATE KEY",
            STANDARD.encode([KEY_PREFIX, &[7; 32]].concat()),
        );
        let key = format!("-----BEGIN {label}-----\n{key}\n-----END {label}-----\n");
        let find_error = |certificate: &str| {
            let mut config = Config::new("https://127.0.0.1:6443".parse().unwrap());
            config.root_cert = Some(Vec::new());
            config.auth_info.client_certificate_data = Some(STANDARD.encode(certificate));
            config.auth_info.client_key_data = Some(STANDARD.encode(&key).into());
            build_client(config).err().map(|error| format!("{error:?}"))
        };
        assert_eq!(find_error(VERSION_1), None);
        assert!(find_error(VERSION_3).unwrap().contains("KeyMismatch"));
    }
}

//! Opens the TLS connection of an HTTPS check.

use std::{io, net::SocketAddr, path::Path, sync::Arc};

use lb_model::{ProbeClientCertificate, ProbeTls, ProbeTrustAnchors};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, Error,
    PeerIncompatible, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::error::truncate_untrusted_text;

/// The TLS signature schemes that the `ring` crate cannot verify. A health check that has certificate
/// verification turned off offers them to the server in addition to the supported schemes.
const UNVERIFIABLE_SCHEMES: [SignatureScheme; 5] = [
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ED448,
    // rsa_pss_pss_sha256, rsa_pss_pss_sha384 and rsa_pss_pss_sha512 of RFC 8446.
    SignatureScheme::Unknown(0x0809),
    SignatureScheme::Unknown(0x080a),
    SignatureScheme::Unknown(0x080b),
];

/// The advice that is appended to the error if the server aborts the TLS handshake. It lists all likely
/// causes, because a TLS alert does not say which algorithm the server needs.
const HANDSHAKE_REMEDY: &str = "; the server may need a client certificate, or an algorithm that \
    the check lacks: RSA or DHE key exchange, a CBC cipher, or a P-521 or Ed448 key; enable ECDHE \
    with AES-GCM or ChaCha20 and an RSA, P-256 or P-384 key on the server, or use a command check \
    with curl";

/// Verifies a server against the certificates that a check trusts, or accepts any server.
#[derive(Debug)]
struct ServerVerifier {
    /// The verifier of certificate chains. `None` turns verification off.
    web_pki: Option<Arc<WebPkiServerVerifier>>,
    trusted_certificates: Vec<CertificateDer<'static>>,
    schemes: Vec<SignatureScheme>,
}

/// Builds the provider with X25519 as its first group, for which the ClientHello carries a key share. The default
/// begins with P-384, which costs the agent and the backend several times the CPU time in every check.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but is the provider of the Kubernetes client too"
)]
fn build_provider() -> Arc<CryptoProvider> {
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};
    Arc::new(CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..ring::default_provider()
    })
}

/// Builds the client configuration for one check. The files are read each time, so that a renewed
/// certificate applies at once.
pub(super) async fn load_client_config(settings: &ProbeTls) -> Result<ClientConfig, String> {
    let provider = build_provider();
    let verifier = match &settings.trust_anchors {
        ProbeTrustAnchors::Unverified => ServerVerifier::accepting_any_server(&provider),
        ProbeTrustAnchors::CaPem(pem) => ServerVerifier::from_trusted_certificates(pem, &provider)
            .map_err(|error| format!("ca: {error}"))?,
        ProbeTrustAnchors::CaFile(path) => {
            load_pem_file("ca_file", path, |pem| {
                ServerVerifier::from_trusted_certificates(pem, &provider)
            })
            .await?
        }
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some(ProbeClientCertificate {
        cert_file,
        key_file,
    }) = &settings.client_certificate
    else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = load_pem_file("client_cert_file", cert_file, parse_certificates).await?;
    let parse_key = |pem: &[u8]| Ok(PrivateKeyDer::from_pem_slice(pem)?);
    let key = load_pem_file("client_key_file", key_file, parse_key).await?;
    builder.with_client_auth_cert(chain, key).map_err(|error| {
        let (cert_file, key_file) = (cert_file.display(), key_file.display());
        format!(
            "client_cert_file {cert_file} cannot be used with client_key_file {key_file}: {error}; \
             give an X.509 v3 certificate and its key"
        )
    })
}

async fn load_pem_file<T>(
    field: &str,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> anyhow::Result<T>,
) -> Result<T, String> {
    let pem = tokio::fs::read(path).await.map_err(anyhow::Error::from);
    pem.and_then(|pem| parse(&pem)).map_err(|error| {
        let path = path.display();
        format!("{field} {path} cannot be used: {error}; put a readable PEM file there")
    })
}

fn parse_certificates(pem: &[u8]) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    Ok(CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?)
}

/// Runs the TLS handshake on `stream`. Without a `server_name`, the certificate must name the
/// target's IP address.
pub(super) async fn handshake(
    config: ClientConfig,
    stream: TcpStream,
    server_name: Option<&str>,
    target: SocketAddr,
) -> Result<TlsStream<TcpStream>, String> {
    let name = match server_name {
        Some(name) => ServerName::try_from(name.to_owned())
            .map_err(|error| format!("server_name {name}: {error}"))?,
        None => target.ip().into(),
    };
    let connect = async {
        // Nagle's algorithm would hold the request until the handshake's last record is acknowledged.
        stream.set_nodelay(true)?;
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    };
    connect.await.map_err(|error| {
        // The error may list the names in the server's certificate.
        let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            // The text of this error lists every supported algorithm as bytes.
            Some(Error::InvalidCertificate(cause)) if is_unsupported_signature(cause) => {
                "a certificate has an unsupported signature algorithm".to_owned()
            }
            _ => truncate_untrusted_text(&error.to_string()),
        };
        format!("TLS with {target}: {cause}{}", suggest_remedy(&error))
    })
}

fn suggest_remedy(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(cause)) => suggest_certificate_remedy(cause),
        Some(Error::InvalidMessage(_)) => "; if the server does not use TLS, use an http check",
        Some(
            Error::AlertReceived(AlertDescription::ProtocolVersion)
            | Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13),
        ) => {
            "; the check lacks TLS 1.0 and 1.1; enable TLS 1.2 on the server, or use a command \
             check with curl"
        }
        Some(
            Error::AlertReceived(
                AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
            )
            | Error::PeerIncompatible(_),
        ) => HANDSHAKE_REMEDY,
        // Some servers close the connection instead of sending an alert.
        None if matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ) =>
        {
            HANDSHAKE_REMEDY
        }
        _ => "",
    }
}

fn suggest_certificate_remedy(error: &CertificateError) -> &'static str {
    match error {
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "; set server_name to a name in the certificate"
        }
        // rustls has no variant for this error of webpki.
        CertificateError::Other(cause) if cause.to_string().contains("UnsupportedCertVersion") => {
            "; the check cannot verify an X.509 v1 certificate; issue one with a subject \
             alternative name, or set verify to false"
        }
        CertificateError::UnknownIssuer | CertificateError::Other(_) => {
            "; give the check the CA that signed the certificate"
        }
        CertificateError::BadSignature => {
            "; give the check the CA that signed the certificate, and use no RSA key below 2048 bits"
        }
        _ if is_unsupported_signature(error) => {
            "; the check cannot verify signatures with SHA-1, P-521 or Ed448, or ECDSA with SHA-512; \
             give it the server's own certificate in place of the CA, or use a command check with curl"
        }
        _ => "",
    }
}

fn is_unsupported_signature(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
}

/// Returns whether `error` means that the certificate has no valid chain to a trusted CA. With such an
/// error, webpki has already checked the certificate's validity period, but not its name.
fn is_trust_chain_error(error: &CertificateError) -> bool {
    // `openssl req -x509` marks a self-signed certificate as a CA, which webpki refuses as `Other`.
    is_unsupported_signature(error)
        || matches!(
            error,
            CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::Other(_)
        )
}

// === impl ServerVerifier ===

impl ServerVerifier {
    fn accepting_any_server(provider: &CryptoProvider) -> Self {
        let mut schemes = provider
            .signature_verification_algorithms
            .supported_schemes();
        schemes.extend(UNVERIFIABLE_SCHEMES);
        Self {
            web_pki: None,
            trusted_certificates: Vec::new(),
            schemes,
        }
    }

    fn from_trusted_certificates(
        pem: &[u8],
        provider: &Arc<CryptoProvider>,
    ) -> anyhow::Result<Self> {
        let trusted = parse_certificates(pem)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let web_pki = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone());
        let web_pki = web_pki.build()?;
        Ok(Self {
            schemes: web_pki.supported_verify_schemes(),
            web_pki: Some(web_pki),
            trusted_certificates: trusted,
        })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(web_pki) = &self.web_pki else {
            return Ok(ServerCertVerified::assertion());
        };
        match web_pki.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            // A certificate that is trusted itself needs no chain.
            Err(Error::InvalidCertificate(error))
                if is_trust_chain_error(&error)
                    && self.trusted_certificates.contains(certificate) =>
            {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match &self.web_pki {
            Some(web_pki) => web_pki.verify_tls12_signature(message, certificate, signature),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match &self.web_pki {
            Some(web_pki) => web_pki.verify_tls13_signature(message, certificate, signature),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A certificate for `web.test` from `openssl req -x509`, valid from December 2026 to 2036.
    const SELF_SIGNED: &str = "\
-----BEGIN CERTIFICATE-----
MIIBkTCCATagAwIBAgIUBNoD0S0RGWKjWFoNkg5W843uuTswCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwId2ViLnRlc3QwHhcNMjYxMjI2MTYwNDIxWhcNMzYxMjIzMTYw
NDIxWjATMREwDwYDVQQDDAh3ZWIudGVzdDBZMBMGByqGSM49AgEGCCqGSM49AwEH
A0IABBZSKlqni12wiWH/ord8iw28/1Yf1/P670QwnhOFTlzJj84ndMaUXCzIAcvm
LRmS/raYNPjVNn+rtmhT/QT0ghGjaDBmMB0GA1UdDgQWBBTV5gc5VP/b6iaztn0o
oDxXjTjUTTAfBgNVHSMEGDAWgBTV5gc5VP/b6iaztn0ooDxXjTjUTTAPBgNVHRMB
Af8EBTADAQH/MBMGA1UdEQQMMAqCCHdlYi50ZXN0MAoGCCqGSM49BAMCA0kAMEYC
IQCElOxAzfioRj0aLC/Ilgnx0ioNH5iz1cZSTvgYMRNzOwIhAMkU0GIkQxEAvqPL
ksdefix1XbxXuU3Zq/me3sQ5CyJZ
-----END CERTIFICATE-----
";

    #[test]
    fn a_check_prefers_the_cheapest_key_exchange() {
        use rustls::NamedGroup::{X25519, secp256r1, secp384r1};
        let groups = Vec::from_iter(build_provider().kx_groups.iter().map(|group| group.name()));
        assert_eq!(groups, [X25519, secp256r1, secp384r1]);
    }

    #[test]
    fn a_trusted_self_signed_certificate_must_be_valid_and_name_the_server() {
        let provider = build_provider();
        let mut verifier =
            ServerVerifier::from_trusted_certificates(SELF_SIGNED.as_bytes(), &provider).unwrap();
        let certificate = verifier.trusted_certificates[0].clone();
        let is_accepted = |verifier: &ServerVerifier, name: &'static str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
            let name = name.try_into().unwrap();
            verifier
                .verify_server_cert(&certificate, &[], &name, &[], now)
                .is_ok()
        };
        assert!(is_accepted(&verifier, "web.test", 2030));
        assert!(!is_accepted(&verifier, "other.test", 2030));
        assert!(!is_accepted(&verifier, "web.test", 2020));
        assert!(!is_accepted(&verifier, "web.test", 2040));
        verifier.trusted_certificates.clear();
        assert!(!is_accepted(&verifier, "web.test", 2030));
    }
}

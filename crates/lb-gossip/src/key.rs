//! The shared key that authenticates gossip messages.

use std::{
    fs,
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Minimum key length in bytes. A shorter key could be guessed.
const MIN_KEY_LEN: usize = 16;
/// Maximum number of bytes read from a key file. A longer file is unlikely to be a key.
const MAX_KEY_FILE_LEN: u64 = 4096;
/// Length of an HMAC-SHA256 authentication tag, in bytes.
pub(super) const TAG_LEN: usize = 32;

/// Instructions for creating a key, appended to error messages.
const CREATE_KEY_HINT: &str = "make one with `openssl rand -base64 32 > FILE; chmod 600 FILE` and copy it \
                      to every node";

/// The secret key with which gossip datagrams are authenticated by HMAC-SHA256 (RFC 2104).
#[derive(Clone)]
pub struct GossipKey(Hmac<Sha256>);

/// The gossip keys of a node. Accepting a second key lets the nodes rotate the key one after another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipKeys {
    /// The key that signs outgoing datagrams and verifies received ones.
    pub primary: GossipKey,
    /// An additional key that verifies received datagrams during a key rotation, and never signs any.
    pub verification_only_key: Option<GossipKey>,
}

/// An error from loading the gossip key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key file cannot be read.
    #[error("gossip key {path}: {source}; {CREATE_KEY_HINT}")]
    Unreadable {
        /// The path of the key file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The key file is accessible to users other than its owner.
    #[error("gossip key {path} has mode {mode:04o}, so other users can read it; chmod 600")]
    InsecurePermissions {
        /// The path of the key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The key is shorter than the minimum length.
    #[error(
        "gossip key {path} has {length} bytes, but needs at least {MIN_KEY_LEN}; {CREATE_KEY_HINT}"
    )]
    TooShort {
        /// The path of the key file.
        path: PathBuf,
        /// The key's length in bytes, without trailing whitespace.
        length: usize,
    },
}

// === impl GossipKeys ===

impl GossipKeys {
    /// Loads the keys from their files. A second key file that is missing or empty means no second
    /// key.
    pub fn load_files(primary: &Path, second: &Path) -> Result<Self, KeyError> {
        let second = match GossipKey::load_file(second) {
            Err(KeyError::TooShort { length: 0, .. }) => None,
            Err(KeyError::Unreadable { source, .. })
                if source.kind() == io::ErrorKind::NotFound =>
            {
                None
            }
            loaded => Some(loaded?),
        };
        let primary = GossipKey::load_file(primary)?;
        Ok(Self {
            primary,
            verification_only_key: second,
        })
    }

    /// Computes the HMAC tag of a message.
    pub(super) fn compute_tag(&self, message: &[u8]) -> [u8; TAG_LEN] {
        self.primary.compute_tag(message)
    }

    /// Returns the message that follows the tag of a datagram, if either key has made that tag.
    pub(super) fn verify_datagram<'a>(&self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        let mut keys = [&self.primary]
            .into_iter()
            .chain(&self.verification_only_key);
        keys.find_map(|key| key.verify_datagram(datagram))
    }
}

// === impl GossipKey ===

impl GossipKey {
    /// Loads the key from a file that must be accessible only to its owner. Trailing whitespace is
    /// ignored.
    pub fn load_file(path: &Path) -> Result<Self, KeyError> {
        let unreadable = |source| KeyError::Unreadable {
            path: path.to_path_buf(),
            source,
        };
        let file = fs::File::open(path).map_err(unreadable)?;
        let mode = file.metadata().map_err(unreadable)?.permissions().mode() & 0o7777;
        if mode & 0o077 != 0 {
            let path = path.to_path_buf();
            return Err(KeyError::InsecurePermissions { path, mode });
        }
        let mut bytes = Vec::new();
        file.take(MAX_KEY_FILE_LEN)
            .read_to_end(&mut bytes)
            .map_err(unreadable)?;
        let secret = bytes.trim_ascii_end();
        if secret.len() < MIN_KEY_LEN {
            return Err(KeyError::TooShort {
                path: path.to_path_buf(),
                length: secret.len(),
            });
        }
        Ok(Self::new(secret))
    }

    /// Creates a key from the raw secret bytes.
    pub fn new(secret: &[u8]) -> Self {
        // HMAC accepts keys of any length, so this cannot fail.
        let mac = Hmac::new_from_slice(secret).unwrap_or_else(|_| Hmac::new(&Default::default()));
        Self(mac)
    }

    /// Computes the HMAC tag of a message.
    fn compute_tag(&self, message: &[u8]) -> [u8; TAG_LEN] {
        let mut mac = self.0.clone();
        mac.update(message);
        mac.finalize().into_bytes().into()
    }

    /// Verifies the HMAC tag at the start of a datagram. Returns the message that follows, or
    /// `None` if the tag is invalid.
    fn verify_datagram<'a>(&self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        let (tag, message) = datagram.split_first_chunk::<TAG_LEN>()?;
        let mut mac = self.0.clone();
        mac.update(message);
        mac.verify_slice(tag).is_ok().then_some(message)
    }
}

impl PartialEq for GossipKey {
    fn eq(&self, other: &Self) -> bool {
        self.compute_tag(&[]) == other.compute_tag(&[])
    }
}

impl Eq for GossipKey {}

impl std::fmt::Debug for GossipKey {
    /// Prints a placeholder, so that the secret never appears in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_is_rejected_if_readable_by_others_too_short_or_missing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let load = |text: &str, mode: u32| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let key = GossipKey::load_file(&path);
            fs::remove_file(&path).unwrap();
            key.map_err(|error| error.to_string())
        };
        let secret = "0123456789abcdef";
        assert!(load(secret, 0o600).is_ok());
        assert!(load(secret, 0o400).is_ok());
        assert!(load(secret, 0o640).unwrap_err().contains("chmod 600"));
        assert!(
            load("short\n\n\n\n\n\n\n\n\n\n\n\n\n", 0o600)
                .unwrap_err()
                .contains("has 5 bytes")
        );
        assert!(
            GossipKey::load_file(&path)
                .unwrap_err()
                .to_string()
                .contains("openssl rand")
        );
    }

    #[test]
    fn verification_fails_for_a_flipped_bit_a_wrong_key_or_a_truncated_datagram() {
        let key = GossipKey::new(b"0123456789abcdef");
        let mut datagram = key.compute_tag(b"hello").to_vec();
        datagram.extend(b"hello");
        assert_eq!(key.verify_datagram(&datagram), Some(&b"hello"[..]));
        assert_eq!(
            GossipKey::new(b"0123456789abcdeF").verify_datagram(&datagram),
            None
        );
        for bit in 0..datagram.len() * 8 {
            datagram[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.verify_datagram(&datagram), None, "bit {bit}");
            datagram[bit / 8] ^= 1 << (bit % 8);
        }
        for length in 0..datagram.len() {
            assert_eq!(
                key.verify_datagram(&datagram[..length]),
                None,
                "{length} bytes"
            );
        }
    }
}

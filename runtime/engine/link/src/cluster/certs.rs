//! Certificates: whether a peer belongs to a cluster, and which node it is.
//!
//! Each node has a directory with the three files that cert-manager would mount:
//!
//! | file | contents |
//! |---|---|
//! | `ca.crt` | the certificate authority; the same for all nodes of a cluster |
//! | `tls.crt` | this node's certificate; its name is the node's, for example `n2` |
//! | `tls.key` | the secret key of `tls.crt` |
//!
//! The directory of the authority also has `ca.key`, which can issue certificates for more nodes.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use tidings_config::text_file;
use tidings_resources::descriptors::LINKS;
use tidings_resources::private_dir;
use tidings_types::id::{ClusterId, NodeId};
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_parser::parse_x509_certificate;

pub const AUTHORITY: &str = "ca.crt";
pub const AUTHORITY_KEY: &str = "ca.key";
pub const CERTIFICATE: &str = "tls.crt";
pub const KEY: &str = "tls.key";

/// The prefix of the first line of an authority that is younger than its cluster.
pub(crate) const CLUSTER_LABEL: &str = "tidings cluster ";

const DAY: Duration = Duration::from_secs(24 * 3_600);
const VALIDITY: Duration = Duration::from_secs(3_652 * DAY.as_secs());

#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error("cannot read {path}: {problem}")]
    Read { path: PathBuf, problem: io::Error },
    #[error("cannot write {path}: {problem}")]
    Write { path: PathBuf, problem: io::Error },
    #[error("{path} is not valid: {problem}")]
    Invalid { path: PathBuf, problem: String },
    #[error(
        "{0} already exists; a new certificate authority would prevent this cluster's nodes from \
         connecting"
    )]
    Exists(PathBuf),
}

/// Creates a certificate authority, valid for ten years: `ca.crt` and `ca.key`. `cluster` is the id
/// of a cluster that exists already, because a lone node gets its certificate only now.
///
/// # Errors
/// If the directory already has an authority, or cannot be written.
pub fn create_authority(dir: &Path, cluster: Option<ClusterId>) -> Result<(), CertsError> {
    for name in [AUTHORITY, AUTHORITY_KEY] {
        if dir.join(name).exists() {
            return Err(CertsError::Exists(dir.join(name)));
        }
    }
    let key = KeyPair::generate().expect("the system has random numbers");
    let key_pem = key.serialize_pem();
    let authority = CertifiedIssuer::self_signed(authority_params(&key), key)
        .expect("our own parameters are valid");
    create_dir(dir)?;
    write(&dir.join(AUTHORITY_KEY), &key_pem, 0o600)?;
    let label = cluster.map(|cluster| format!("{CLUSTER_LABEL}{cluster}\n")).unwrap_or_default();
    write(&dir.join(AUTHORITY), &(label + &authority.pem()), 0o644)
}

/// Creates a node's directory: `ca.crt`, `tls.crt` and `tls.key`, valid for ten years. Files that
/// exist are replaced.
///
/// # Errors
/// If `authority_dir` has no authority made by [`create_authority`], or `target_dir` cannot be
/// written.
pub fn issue(authority_dir: &Path, node: NodeId, target_dir: &Path) -> Result<(), CertsError> {
    let key_path = authority_dir.join(AUTHORITY_KEY);
    let authority_key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| {
        CertsError::Invalid { path: key_path.clone(), problem: error.to_string() }
    })?;
    let authority = read(&authority_dir.join(AUTHORITY))?;
    let issuer = Issuer::new(authority_params(&authority_key), authority_key);

    let name = node.to_string();
    let mut params = valid_from_now(CertificateParams::new([name.clone()]).expect("n2 is ASCII"));
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate().expect("the system has random numbers");
    let certificate = params.signed_by(&key, &issuer).expect("our own parameters are valid");

    create_dir(target_dir)?;
    write(&target_dir.join(AUTHORITY), &authority, 0o644)?;
    write(&target_dir.join(KEY), &key.serialize_pem(), 0o600)?;
    write(&target_dir.join(CERTIFICATE), &certificate.pem(), 0o644)
}

/// The id of the cluster with these certificates: the first 16 bytes of the SHA-256 hash of the first
/// public key in `ca.crt`, so that nobody has to invent an id or copy it. Renewing the authority with
/// the same key keeps the id. The text before its certificate names the id of a cluster that is older.
///
/// # Errors
/// If there is no valid `ca.crt` in the directory.
pub fn cluster_id(dir: &Path) -> Result<ClusterId, CertsError> {
    let path = dir.join(AUTHORITY);
    let text = read(&path)?;
    let invalid = |problem: String| CertsError::Invalid { path: path.clone(), problem };
    if let Some(id) = text.lines().next().and_then(|line| line.strip_prefix(CLUSTER_LABEL)) {
        let id = u128::from_str_radix(id.trim(), 16).map_err(|error| invalid(error.to_string()))?;
        return Ok(ClusterId::new(id.to_be_bytes()));
    }
    let certificate = CertificateDer::from_pem_slice(text.as_bytes())
        .map_err(|error| invalid(error.to_string()))?;
    let (_, certificate) =
        parse_x509_certificate(&certificate).map_err(|error| invalid(error.to_string()))?;
    Ok(ClusterId::new(hash_start(&certificate.public_key().subject_public_key.data)))
}

/// The parameters of the certificate of the authority with this key. The parameters are the same for each call with
/// this key, because issuing needs them again. The name has the key's hash, so that a certificate of another authority
/// is recognised as such.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = valid_from_now(CertificateParams::default());
    let id = ClusterId::new(hash_start(key.der_bytes()));
    params.distinguished_name.push(DnType::CommonName, format!("tidings cluster {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn valid_from_now(mut params: CertificateParams) -> CertificateParams {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_1970.unwrap_or_default();
    // The clocks of two machines may differ.
    params.not_before = now - DAY;
    params.not_after = now + VALIDITY;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
}

fn hash_start(bytes: &[u8]) -> [u8; 16] {
    let hash = digest(&SHA256, bytes);
    *hash.as_ref().first_chunk().expect("the hash has 32 bytes")
}

pub(crate) fn read(path: &Path) -> Result<String, CertsError> {
    let _refill = LINKS.refill_on_drop();
    LINKS
        .open(|| text_file::read(path))
        .map_err(|problem| CertsError::Read { path: path.to_owned(), problem })
}

fn create_dir(dir: &Path) -> Result<(), CertsError> {
    private_dir::create(dir).map_err(|problem| CertsError::Write { path: dir.to_owned(), problem })
}

/// Replaces the file in one step, so that a crash leaves the old or the new file.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CertsError> {
    let replace = || {
        let unfinished = path.with_extension("tmp");
        let _ = fs::remove_file(&unfinished);
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(mode).open(&unfinished)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&unfinished, path)
    };
    replace().map_err(|problem| CertsError::Write { path: path.to_owned(), problem })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn nodes_get_certificates_that_only_their_owner_can_use() {
        let dir = tempfile::tempdir().unwrap();
        create_authority(dir.path(), None).unwrap();
        for n in [1, 2] {
            let node_dir = dir.path().join(format!("n{n}/certs"));
            issue(dir.path(), NodeId::new(n), &node_dir).unwrap();
            assert_eq!(cluster_id(&node_dir).unwrap(), cluster_id(dir.path()).unwrap());
            let mode = fs::metadata(node_dir.join(KEY)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
        let mode = fs::metadata(dir.path().join(AUTHORITY_KEY)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_cluster_can_be_older_than_its_authority() {
        let dir = tempfile::tempdir().unwrap();
        let id = ClusterId::new(*b"0123456789abcdef");
        create_authority(dir.path(), Some(id)).unwrap();
        let node_dir = dir.path().join("n2");
        issue(dir.path(), NodeId::new(2), &node_dir).unwrap();
        assert_eq!(cluster_id(&node_dir).unwrap(), id);
        let authority = read(&node_dir.join(AUTHORITY)).unwrap();
        CertificateDer::from_pem_slice(authority.as_bytes()).unwrap();
    }

    #[test]
    fn a_renewed_authority_keeps_the_id_of_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        create_authority(dir.path(), None).unwrap();
        let id = cluster_id(dir.path()).unwrap();
        let key = KeyPair::from_pem(&read(&dir.path().join(AUTHORITY_KEY)).unwrap()).unwrap();
        let mut params = authority_params(&key);
        params.not_after += VALIDITY;
        fs::write(dir.path().join(AUTHORITY), params.self_signed(&key).unwrap().pem()).unwrap();
        assert_eq!(cluster_id(dir.path()).unwrap(), id);
    }

    /// The nodes of a running cluster would no longer trust new certificates.
    #[test]
    fn an_authority_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        create_authority(dir.path(), None).unwrap();
        let id = cluster_id(dir.path()).unwrap();
        assert!(matches!(create_authority(dir.path(), None), Err(CertsError::Exists(_))));
        assert_eq!(cluster_id(dir.path()).unwrap(), id);
    }
}

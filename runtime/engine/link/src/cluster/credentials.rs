//! The certificates of this node while it runs.
//!
//! Operators and cert-manager replace the files at any time. They are read again on a timer, and soon
//! after a handshake has failed. Links that are up keep the certificates with which they were made.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_resources::descriptors::is_exhausted;
use tidings_types::id::{ClusterId, NodeId};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::cluster::carrier::CertificateStatus;
use crate::cluster::certs::{AUTHORITY, CLUSTER_LABEL, CertsError, cluster_id};
use crate::cluster::tls::Tls;

const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two readings of the files. Anybody who can reach the port can make handshakes fail.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(crate) struct Credentials {
    node: NodeId,
    cluster: ClusterId,
    dir: PathBuf,
    state: Mutex<State>,
    has_failed_handshake: Notify,
}

struct State {
    /// The result of the last reading that succeeded.
    tls: Arc<Tls>,
    /// The error of the last reading.
    error: Option<String>,
}

impl Credentials {
    /// Reads the certificates of a node from a directory.
    ///
    /// # Errors
    /// If a file is missing or invalid, or if peers would refuse the certificate.
    pub(crate) fn load(node: NodeId, cluster: ClusterId, dir: &Path) -> Result<Self, CertsError> {
        let state = Mutex::new(State { tls: Arc::new(Tls::load(node, dir)?), error: None });
        Ok(Self { node, cluster, dir: dir.to_owned(), state, has_failed_handshake: Notify::new() })
    }

    pub(crate) fn current(&self) -> Arc<Tls> {
        Arc::clone(&self.state.lock().tls)
    }

    pub(crate) fn status(&self) -> CertificateStatus {
        let state = self.state.lock();
        CertificateStatus {
            dir: self.dir.clone(),
            own_expires_ms: state.tls.expiry.own_ms,
            authority_expires_ms: state.tls.expiry.authority_ms,
            error: state.error.clone(),
        }
    }

    /// Asks for a new reading of the files after a failed handshake. The files may have been replaced by files that
    /// work.
    pub(crate) fn handshake_failed(&self) {
        self.has_failed_handshake.notify_one();
    }

    /// Reads the files again at intervals, and after failed handshakes. It never returns.
    pub(crate) async fn keep_fresh(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = sleep(RELOAD_INTERVAL) => {}
                () = self.has_failed_handshake.notified() => {}
            }
            let credentials = Arc::clone(&self);
            if let Err(error) = spawn_blocking(move || credentials.reload()).await {
                warn!(%error, "the certificates were not read again");
            }
            sleep(RELOAD_INTERVAL_MIN).await;
        }
    }

    /// Reads the files again. Files that cannot be used leave the earlier certificates in place.
    fn reload(&self) {
        let loaded = Tls::load(self.node, &self.dir);
        let wrong_cluster = loaded.is_ok().then(|| self.check_cluster().err()).flatten();
        let error = match loaded.as_ref().err().or(wrong_cluster.as_ref()) {
            // That says nothing about the files, and the node reports the shortage.
            Some(CertsError::Read { problem, .. }) if is_exhausted(problem) => return,
            error => error.map(ToString::to_string),
        };
        let mut state = self.state.lock();
        state.error = error;
        if let Ok(tls) = loaded {
            if tls.expiry != state.tls.expiry {
                info!(dir = %self.dir.display(), "new certificates are in use");
            }
            state.tls = Arc::new(tls);
        }
    }

    /// Checks that the files still stand for the cluster of this node. A new authority works at once, but the next
    /// start takes the id of the cluster from it.
    fn check_cluster(&self) -> Result<(), CertsError> {
        let found = cluster_id(&self.dir)?;
        let own = self.cluster;
        if found == own {
            return Ok(());
        }
        let problem = format!(
            "it stands for cluster {found}; to keep this cluster, make `{CLUSTER_LABEL}{own}` its \
             first line"
        );
        Err(CertsError::Invalid { path: self.dir.join(AUTHORITY), problem })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;
    use crate::cluster::certs::{CERTIFICATE, KEY};

    const NODE: NodeId = NodeId::new(1);
    const YEAR_2100_MS: u64 = 4_102_444_800_000;
    const YEAR_2200_MS: u64 = 7_258_118_400_000;

    /// Writes a new authority and a certificate from it, which expire when these years begin.
    fn write(dir: &Path, authority_year: i32, own_year: i32) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("until {authority_year}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(authority_year, 1, 1);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let mut params = CertificateParams::new([NODE.to_string()]).unwrap();
        params.not_after = rcgen::date_time_ymd(own_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        fs::write(dir.join(AUTHORITY), authority.pem()).unwrap();
        fs::write(dir.join(KEY), key.serialize_pem()).unwrap();
        fs::write(dir.join(CERTIFICATE), params.signed_by(&key, &authority).unwrap().pem())
            .unwrap();
    }

    /// The status describes the certificates in use, and says what is wrong with newer files.
    #[test]
    fn the_status_follows_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let authority = dir.join(AUTHORITY);
        write(dir, 2100, 2200);
        let cluster = cluster_id(dir).unwrap();
        let first = fs::read_to_string(&authority).unwrap();
        let credentials = Credentials::load(NODE, cluster, dir).unwrap();
        let reloaded = || {
            credentials.reload();
            let status = credentials.status();
            ((status.authority_expires_ms, status.own_expires_ms), status.error)
        };
        assert_eq!(reloaded(), ((YEAR_2100_MS, YEAR_2200_MS), None));

        write(dir, 2200, 2001);
        let (expiry, error) = reloaded();
        assert_eq!(expiry, (YEAR_2100_MS, YEAR_2200_MS), "the earlier ones stay in use");
        assert!(error.unwrap().contains("has expired"));

        write(dir, 2200, 2100);
        let (expiry, error) = reloaded();
        assert_eq!(expiry, (YEAR_2200_MS, YEAR_2100_MS));
        assert!(error.unwrap().contains(&format!("`tidings cluster {cluster}`")));

        // While the authority changes, the file has both authorities. The older authority has
        // issued nothing here.
        fs::write(&authority, first + &fs::read_to_string(&authority).unwrap()).unwrap();
        assert_eq!(reloaded(), ((YEAR_2200_MS, YEAR_2100_MS), None));
    }
}

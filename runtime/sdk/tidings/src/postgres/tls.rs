//! Gives the TLS parameters of a URL the meaning that they have in libpq.

use std::str::FromStr;
use std::sync::Arc;

use tokio_postgres::Socket;
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// The value of `sslrootcert` that means the authorities of the operating system.
const SYSTEM: &str = "system";

/// The parameters whose names begin with `ssl`.
#[derive(Clone, Debug, Default)]
pub(super) struct Tls {
    pub(super) mode: Option<Mode>,
    pub(super) root_certificates: Option<String>,
    pub(super) certificate: Option<String>,
    pub(super) key: Option<String>,
    /// `sslsni=0`.
    pub(super) hides_name: bool,
    /// `ssl_min_protocol_version=TLSv1.3`.
    pub(super) needs_1_3: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "disable" => Ok(Self::Disable),
            // Both accept a server with or without TLS.
            "allow" | "prefer" => Ok(Self::Prefer),
            "require" => Ok(Self::Require),
            "verify-ca" => Ok(Self::VerifyCa),
            "verify-full" => Ok(Self::VerifyFull),
            _ => Err(format!(
                "sslmode is {text:?}, but must be disable, allow, prefer, require, verify-ca or verify-full"
            )),
        }
    }
}

impl Tls {
    /// The mode for the driver. The driver decides only whether there is TLS.
    pub(super) fn mode_of_driver(&self) -> SslMode {
        match self.mode() {
            Mode::Disable => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        }
    }

    /// Reads the files.
    pub(super) fn client_config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = Verifier {
            roots: self.roots()?,
            is_name_checked: self.mode() == Mode::VerifyFull,
            algorithms: provider.signature_verification_algorithms,
        };
        let versions =
            if self.needs_1_3 { &[&rustls::version::TLS13] } else { rustls::DEFAULT_VERSIONS };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("the default provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match (&self.certificate, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(certificate), Some(key)) => {
                let key = read_pem(key)
                    .and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()))
                    .map_err(|error| format!("cannot read the key in {key}: {error}"))?;
                builder
                    .with_client_auth_cert(read_certificates(certificate)?, key)
                    .map_err(|error| format!("cannot use {certificate} with its key: {error}"))?
            }
            _ => return Err("sslcert and sslkey must be given together".into()),
        };
        config.enable_sni = !self.hides_name;
        // `sslnegotiation=direct` needs it.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    fn mode(&self) -> Mode {
        let is_system = self.root_certificates.as_deref() == Some(SYSTEM);
        self.mode.unwrap_or(if is_system { Mode::VerifyFull } else { Mode::Prefer })
    }

    fn roots(&self) -> Result<Option<RootCertStore>, String> {
        let certificates = match (self.root_certificates.as_deref(), self.mode()) {
            (Some(SYSTEM), Mode::VerifyFull) => rustls_native_certs::load_native_certs().certs,
            // Anybody can get a certificate from a public authority, so only the name proves something.
            (Some(SYSTEM), _) => return Err("sslrootcert=system needs sslmode=verify-full".into()),
            (None, Mode::VerifyCa | Mode::VerifyFull) => {
                return Err("verify-ca and verify-full need sslrootcert=FILE or =system".into());
            }
            (None, _) | (_, Mode::Disable) => return Ok(None),
            (Some(path), _) => read_certificates(path)?,
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err("sslrootcert has no certificate of an authority".into());
        }
        Ok(Some(roots))
    }
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = String;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, String> {
        let mut rustls = MakeRustlsConnect::new(self.client_config()?);
        MakeTlsConnect::<Socket>::make_tls_connect(&mut rustls, host).map_err(|it| it.to_string())
    }
}

fn read_pem(path: &str) -> Result<String, pem::Error> {
    tidings_config::text_file::read(path).map_err(pem::Error::Io)
}

fn read_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    read_pem(path)
        .and_then(|text| CertificateDer::pem_slice_iter(text.as_bytes()).collect())
        .map_err(|error| format!("cannot read the certificates in {path}: {error}"))
}

/// Checks the certificate of the server as far as the mode asks for. The verifier of rustls always checks both the
/// authority and the name, which only `verify-full` asks for.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    is_name_checked: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // Only `prefer` and `require` can lack authorities. They encrypt, but authenticate nobody.
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let certificate = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, roots, chain, now, algorithms)?;
        if self.is_name_checked {
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // The parser of rustls refuses X.509 version 1, which the commands in PostgreSQL's manual can make.
        let parsed = x509_parser::parse_x509_certificate(certificate);
        let (_, parsed) = parsed.map_err(|_| rustls::CertificateError::BadEncoding)?;
        let key = parsed.public_key().raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

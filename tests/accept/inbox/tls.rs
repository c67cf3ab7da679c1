//! The TLS parameters of a URL mean what they mean to libpq.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rcgen::{CertificateParams, DnType, KeyPair};
use tidings::postgres::Connector;

use crate::harness::*;
use crate::postgres::Postgres;

const IS_ENCRYPTED: &str = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";

/// `expected` says whether the connection is encrypted, or has a part of the error. `psql` must agree.
#[track_caller]
fn assert_connects(url: &str, expected: Result<bool, &str>) {
    let url = format!("{url}&connect_timeout=60");
    let connected = RUNTIME.block_on(Connector::new(&url).unwrap().connect());
    match (connected, expected) {
        (Ok(client), Ok(is_encrypted)) => {
            let row = RUNTIME.block_on(client.query_one(IS_ENCRYPTED, &[])).unwrap();
            assert_eq!(row.get::<_, bool>(0), is_encrypted, "{url}");
        }
        (Err(error), Err(part)) => assert_contains(&error.to_string(), part),
        (other, _) => panic!("{url}: {other:?}"),
    }
    let of_libpq =
        tool("psql", ".ci/install-tools").args(["-XAtwc", IS_ENCRYPTED, &url]).try_text();
    assert_eq!(of_libpq.as_ref().ok().map(|it| it.trim() == "t"), expected.ok(), "{of_libpq:?}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_wrong_authority_or_name_is_refused_as_by_libpq() {
    let mut postgres = Postgres::with_tls();
    let port = postgres.port;
    let ca = postgres.ca_file().display().to_string();
    let url =
        |host: &str, query: &str| format!("postgres://postgres@{host}:{port}/postgres?{query}");
    let (certificate, key) = client_certificate(&postgres.folder);
    for (mode, is_encrypted) in [("disable", false), ("prefer", true), ("require", true)] {
        assert_connects(&url("127.0.0.1", &format!("sslmode={mode}")), Ok(is_encrypted));
    }
    for (host, mode, authority, expected) in [
        ("localhost", "verify-full", &ca, Ok(true)),
        ("127.0.0.1", "verify-ca", &ca, Ok(true)),
        ("127.0.0.1", "verify-full", &ca, Err("not valid for name")),
        ("localhost", "verify-full", &certificate, Err("UnknownIssuer")),
        ("localhost", "verify-ca", &certificate, Err("UnknownIssuer")),
        ("localhost", "require", &certificate, Err("UnknownIssuer")),
    ] {
        assert_connects(&url(host, &format!("sslmode={mode}&sslrootcert={authority}")), expected);
    }

    // Connections with TLS now need the certificate of the client.
    postgres.folder.write("hba.conf", "hostssl all all all cert\nhostnossl all all all trust\n");
    postgres.session().run(&format!("alter system set ssl_ca_file = '{certificate}'"));
    postgres.crash();
    postgres.start();
    assert_connects(&url("localhost", "sslmode=require"), Err("client certificate"));
    // The server has become the owner of its folder, so the key lies in another folder.
    let own = Folder::new();
    let key = own.write("client.key", key.serialize_pem());
    fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
    let query = format!("sslmode=require&sslcert={certificate}&sslkey={}", key.display());
    assert_connects(&url("localhost", &query), Ok(true));

    let plain = Postgres::started();
    assert_connects(&format!("{}?sslmode=prefer", plain.url()), Ok(false));
    assert_connects(&format!("{}?sslmode=require", plain.url()), Err("does not support TLS"));
}

/// OpenSSL 3.0 signs a request without extensions as X.509 version 1, which rustls 0.23 does not parse.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_certificate_without_extensions_encrypts_as_with_libpq() {
    let mut postgres = Postgres::with_tls();
    postgres.crash();
    for arguments in [
        "req -new -key server.key -subj /CN=localhost -out server.csr",
        "x509 -req -in server.csr -signkey server.key -out server.crt",
    ] {
        let mut openssl = tool("openssl", ".ci/install-tools");
        openssl.args(arguments.split(' ')).current_dir(postgres.folder.path()).text();
    }
    postgres.start();
    assert_connects(&format!("{}?sslmode=prefer", postgres.url()), Ok(true));
    let verified = format!(
        "{}?sslmode=verify-ca&sslrootcert={}",
        postgres.url(),
        postgres.ca_file().display()
    );
    assert_connects(&verified, Err("invalid peer certificate"));
    let of_sqlalchemy = postgres.url().replace("postgres://", "postgresql+psycopg://");
    RUNTIME.block_on(Connector::new(&of_sqlalchemy).unwrap().connect()).unwrap();
}

/// The path of a self-signed certificate for the role `postgres`, and its key.
fn client_certificate(folder: &Folder) -> (String, KeyPair) {
    let mut client = CertificateParams::default();
    let key = KeyPair::generate().unwrap();
    client.distinguished_name.push(DnType::CommonName, "postgres");
    let path = folder.write("client.crt", client.self_signed(&key).unwrap().pem());
    (path.display().to_string(), key)
}

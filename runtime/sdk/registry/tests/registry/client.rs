//! A registry that is absent must make a record wait, and only one that works may have it refused.

use std::net::TcpListener;
use std::time::Duration;

use serde_json::json;
use tidings_registry::{Credentials, Error, Framed, NotFramed, Registry, SchemaId, Settings};

use crate::server::{Server, decode};

const NOT_FOUND: &str = r#"{"error_code": 40403}"#;

fn server() -> Server {
    let reference = json!({ "name": "A", "subject": "a", "version": 1 });
    Server::start(&json!({
        "/schemas/ids/1": { "schema": r#""int""# },
        "/schemas/ids/2": { "schema": r#""int""#, "references": [reference] },
        "/subjects/a/versions/1": { "schema": r#""int""# },
    }))
}

async fn reason_to_wait(registry: &Registry, id: u32) -> String {
    match decode(registry, id, &[14]).await {
        Err(Error::Unavailable(unavailable)) => unavailable.to_string(),
        other => panic!("the record does not wait: {other:?}"),
    }
}

#[tokio::test]
async fn a_failing_registry_refuses_nothing_and_is_asked_again() {
    let server = server();
    let registry = server.registry();
    for status in [301, 400, 401, 403, 429, 500, 503] {
        server.answer_next(status, NOT_FOUND);
        let reason = reason_to_wait(&registry, 1).await;
        assert!(reason.contains(&format!("at {} answers {status}", server.url)), "{reason}");
    }
    server.answer_next(200, "<html>Log in</html>");
    assert!(reason_to_wait(&registry, 1).await.ends_with("check its URL"));
    assert_eq!(decode(&registry, 1, &[14]).await.unwrap().json, b"7");
}

#[tokio::test]
async fn an_outage_between_a_schema_and_its_reference_waits() {
    let server = server();
    let registry = server.registry();
    let reference = json!({ "name": "A", "subject": "a", "version": 1 });
    server.answer_next(200, &json!({ "schema": "", "references": [reference] }).to_string());
    server.answer_next(503, "");
    reason_to_wait(&registry, 2).await;
    assert!(decode(&registry, 2, &[14]).await.is_ok());
    assert!(server.requests()[1].starts_with("GET /subjects/a/versions/1?deleted=true "));
}

#[tokio::test]
async fn the_subjects_of_the_topic_select_the_context_of_an_id() {
    let server = server();
    let settings = Settings { topic: Some("orders".to_owned()), ..Settings::new(&server.url) };
    let registry = Registry::new(settings).unwrap();
    let record = || Framed::parse(&[0, 0, 0, 0, 1, 1], None).unwrap();
    server.answer_next(200, &json!({ "schema": r#""boolean""# }).to_string());
    assert_eq!(registry.decode(record()).await.unwrap().json, b"true");
    // The producer of the keys names its subjects in another way.
    server.answer_next(404, NOT_FOUND);
    assert_eq!(registry.decode_key(record()).await.unwrap().json, b"-1");

    let requests = server.requests();
    let paths = requests.iter().map(|request| request.split(' ').nth(1).unwrap());
    let queries: Vec<_> = paths.filter_map(|path| path.strip_prefix("/schemas/ids/1")).collect();
    assert_eq!(queries, ["?subject=orders-value", "?subject=orders-key", ""]);
}

#[tokio::test]
async fn a_reference_stays_in_the_context_of_its_schema() {
    let server = server();
    let reference = json!({ "name": "A", "subject": "a", "version": 1 });
    let schema = json!({ "schema": r#""int""#, "subject": ":.eu:b", "references": [reference] });
    server.answer_next(200, &schema.to_string());
    server.answer_next(200, &json!({ "schema": r#""int""# }).to_string());
    decode(&server.registry(), 2, &[14]).await.unwrap();
    assert!(server.requests()[1].starts_with("GET /subjects/:.eu:a/versions/1"));
}

#[tokio::test]
async fn a_wrong_path_in_the_url_waits() {
    let registry = Registry::new(Settings::new(server().url + "/apis/ccompat/v0/")).unwrap();
    assert!(reason_to_wait(&registry, 1).await.ends_with("check the path of its URL"));
}

#[tokio::test]
async fn a_silent_or_absent_registry_waits_and_shows_no_password() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let settings = Settings::new(format!("http://ann:sesame@{address}"));
    let impatient = Settings { timeout: Duration::from_millis(50), ..settings.clone() };
    assert_eq!(
        reason_to_wait(&Registry::new(impatient).unwrap(), 1).await,
        format!("the schema registry at http://{address} did not answer within 50ms")
    );

    // Nothing listens on the first port.
    let absent = Settings { url: "http://ann:sesame@127.0.0.1:1".to_owned(), ..settings };
    let reason = reason_to_wait(&Registry::new(absent).unwrap(), 1).await;
    assert!(reason.contains("cannot be reached") && !reason.contains("sesame"), "{reason}");
}

#[tokio::test]
async fn a_cached_schema_needs_no_registry() {
    let server = server();
    let registry = server.registry();
    decode(&registry, 1, &[14]).await.unwrap();
    server.answer_next(503, "");
    decode(&registry, 1, &[14]).await.unwrap();
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn a_full_cache_forgets_a_schema() {
    let server = server();
    let settings = Settings { cache_bytes_max: 1, ..Settings::new(&server.url) };
    let registry = Registry::new(settings).unwrap();
    for id in [1, 1, 2, 1] {
        decode(&registry, id, &[14]).await.unwrap();
    }
    let requests = server.requests();
    assert_eq!(requests.iter().filter(|request| request.contains("/ids/1 ")).count(), 2);
}

#[tokio::test]
async fn a_server_that_lags_is_asked_again() {
    let server = server();
    server.answer_next(404, NOT_FOUND);
    assert!(decode(&server.registry(), 1, &[14]).await.is_ok());
}

/// Only the first id is asked for twice, and a repeated or impossible id not at all.
#[tokio::test]
async fn unknown_ids_are_refused_without_a_pause_for_each() {
    let server = server();
    let registry = server.registry();
    for id in [7, 8, 7, u32::MAX] {
        let Err(Error::Undecodable(error)) = decode(&registry, id, &[14]).await else {
            panic!("schema {id} is not refused");
        };
        let reason = "cannot be decoded: the registry does not have this schema";
        assert_eq!(error.to_string(), format!("the record with schema {id} {reason}"));
    }
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn a_guid_is_refused_by_a_registry_without_guids_such_as_apicurio_3_3_3() {
    let record = Framed::parse(&[14], Some(&[1; 17])).unwrap();
    assert!(matches!(server().registry().decode(record).await, Err(Error::Undecodable(_))));
}

#[tokio::test]
async fn a_huge_schema_is_refused() {
    let server = server();
    server.answer_next(200, &" ".repeat((8 << 20) + 1));
    let error = decode(&server.registry(), 1, &[14]).await.unwrap_err();
    assert!(matches!(error, Error::Undecodable(_)));
    assert!(error.to_string().ends_with("its schema exceeds 8 MiB"), "{error}");
}

#[tokio::test]
async fn credentials_are_sent() {
    let server = server();
    let basic = Credentials::Basic { user: "ann".to_owned(), password: "a@b".to_owned() };
    let bearer = Credentials::Bearer { token: "sesame\n".to_owned() };
    let with =
        |credentials| Settings { credentials: Some(credentials), ..Settings::new(&server.url) };
    let in_url = Settings::new(server.url.replace("//", "//ann:a%40b@"));
    for (settings, header) in [
        (with(basic), "authorization: Basic YW5uOmFAYg=="),
        (in_url, "authorization: Basic YW5uOmFAYg=="),
        (with(bearer), "authorization: Bearer sesame"),
    ] {
        decode(&Registry::new(settings).unwrap(), 1, &[14]).await.unwrap();
        assert!(server.requests().last().unwrap().lines().any(|line| line == header), "{header}");
    }
}

#[test]
fn wrong_settings_are_named() {
    let setting = |settings| Registry::new(settings).err().unwrap().setting;
    assert_eq!(setting(Settings::new("registry:8081")), "url");
    let no_authority = Settings { ca_pem: Some(Vec::new()), ..Settings::new("https://registry") };
    assert_eq!(setting(no_authority), "ca_pem");
}

#[test]
fn a_header_counts_before_a_prefix() {
    let id = |payload, header| Framed::parse(payload, header).map(|record| record.id);
    assert_eq!(id(&[0, 0, 0, 1, 2], None), Ok(SchemaId::Number(258)));
    assert_eq!(id(&[0, 0, 0, 1, 2], Some(&[0, 0, 0, 0, 7])), Ok(SchemaId::Number(7)));
    assert_eq!(id(&[0, 0, 0, 1, 2], Some(&[1, 2])), Err(NotFramed::InvalidHeader));
    assert_eq!(id(&[0, 0, 0, 1], None), Err(NotFramed::Missing));
    assert_eq!(id(b"{\"a\":1}", None), Err(NotFramed::Missing));
}

/// A bridge runs on a runtime with several threads.
#[test]
fn the_future_can_move_between_threads() {
    fn assert_send(_: impl Send) {}
    assert_send(decode(&Registry::new(Settings::new("http://registry")).unwrap(), 1, &[]));
}

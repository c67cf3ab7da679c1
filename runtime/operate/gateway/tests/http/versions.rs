//! A node never ignores a part of a request that only a newer version knows.

use tidings_api::routes::Route;

use crate::common::Served;
use crate::roles::request_of;

#[test]
fn every_route_refuses_unknown_parameters_and_fields() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    for &route in Route::ALL.iter().filter(|route| route.is_versioned()) {
        let request = request_of(route);
        let (method, path) = request.split_once(' ').unwrap();
        let check = |query: &str, body: &str| {
            let headers = "content-type: application/json\r\n";
            let answer = node.ask(method, &format!("{path}{query}"), headers, body);
            let is_refused = matches!(answer.status, 400 | 422);
            assert!(is_refused && answer.text().contains("novelty"), "{request}: {answer:?}");
        };
        let has_body = matches!(method, "POST" | "PUT");
        check("?novelty=1", if has_body { "{}" } else { "" });
        // A JSON Schema may have any keyword.
        if has_body && route != Route::RegisterSchema {
            check(if route == Route::SetState { "?key=k" } else { "" }, r#"{"novelty":1}"#);
        }
    }
}

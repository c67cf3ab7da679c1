//! A wrong signature must get a compiler error that says which part of it is wrong.

/// The messages in `tests/ui` depend on the compiler, whose version is in `tests/ui/rustc-version`. To
/// record them again: `TRYBUILD=overwrite cargo test -p tidings --test authoring -- --ignored`.
#[test]
#[ignore = "checks all dependencies again, and needs one version of the compiler; `just compiler-errors` runs it"]
fn wrong_signatures_get_readable_errors() {
    trybuild::TestCases::new().compile_fail("tests/ui/*.rs");
}

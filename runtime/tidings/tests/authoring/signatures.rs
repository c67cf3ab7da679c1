//! A wrong signature must get a compiler error that shows the right one.

/// After a change of these messages, `TRYBUILD=overwrite cargo test -p tidings signatures` records them.
#[test]
fn wrong_signatures_get_readable_errors() {
    trybuild::TestCases::new().compile_fail("tests/ui/*.rs");
}

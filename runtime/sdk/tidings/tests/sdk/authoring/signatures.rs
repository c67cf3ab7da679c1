//! A wrong signature must get a compiler error that says which part of it is wrong.

mod slow {
    /// The messages in `tests/ui` come from the compiler in `tests/ui/rustc-version`, and another one may
    /// fail this test. To record them again: `TRYBUILD=overwrite cargo test --test sdk signatures -- --ignored`.
    #[test]
    #[ignore = "slow"]
    fn wrong_signatures_get_readable_errors() {
        trybuild::TestCases::new().compile_fail("tests/ui/*.rs");
    }
}

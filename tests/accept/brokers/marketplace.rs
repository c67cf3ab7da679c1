//! The marketplace begins on a plain cluster and grows to three cells at NATS, under load and with kills.

/// Its nodes and instances need all cores.
mod alone {
    use crate::harness::*;

    /// The driver kills a node, a whole cell or the broker during each move, and fails unless all criteria hold.
    #[test]
    #[ignore = "broker"]
    fn all_criteria_hold_while_the_marketplace_grows() {
        tool("nats-server", ".ci/install-tools");
        let mut driver = script("services/marketplace/driver/growth.py");
        driver.arg(binary()).arg(example("marketplace")).args(["--nodes", sized("1", "3")]);
        let report = driver.text();
        println!("{report}");
        assert_contains(&report, "during the move");
    }
}

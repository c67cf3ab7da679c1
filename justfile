# `just check` runs the same checks as CI, which takes most of an hour, and edits nothing; `just fix` edits.

check:
    .ci/run

# The fast tier of tests, for daily work; .cargo/config.toml selects them.
quick:
    cargo quick

fix: fmt-dashboard
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all

# Formats the sources of the dashboard; needs npm. `.ci/run` uses the same version.
fmt-dashboard mode="--write":
    npx --yes prettier@3.10.3 --log-level warn {{mode}} runtime/operate/gateway/ui

# Every execution of what threads share; prints how many there were of each model.
loom:
    CARGO_TARGET_DIR=target/loom RUSTFLAGS="--cfg tidings_loom" cargo test -p tidings-types --release --lib --locked sync -- --nocapture

# The messages for wrong signatures of handlers. Run it after a change of the public traits; it needs the compiler in runtime/sdk/tidings/tests/ui/rustc-version.
compiler-errors:
    cargo test --test authoring -- --ignored

accept_tests := "cargo test --release --test accept -- --include-ignored --test-threads 1 --nocapture"

# The acceptance tests without brokers on a release build, or only the tests whose paths contain one of the filters.
accept *filters:
    cargo build --release --bin tidings --bin welcome --bin users --bin notifications --bin analytics
    {{accept_tests}} --skip brokers:: --skip release:: {{filters}}

# The release binary on a bad disk, under SIGKILLs, and 1,000 simulated worlds.
proof: (accept "disk_faults::" "guarantees_hold_when_a_lone_node_is_killed")
    cargo run --release -p tidings-sim -- run --nodes 1 --seeds 0..250
    cargo run --release -p tidings-sim -- run --nodes 3 --seeds 0..500
    cargo run --release -p tidings-sim -- run --nodes 5 --seeds 0..250

# The acceptance tests with a broker: nats, kafka, rabbitmq, or the URL of a broker that runs already.
brokers broker filter="brokers::":
    cargo build --release -p tidings-cli --features "brokers${ACCEPT_KAFKA_TLS:+,kafka-tls}"
    cargo build --release -p tidings-bridges --features brokers --example broker_load
    ACCEPT_BROKER={{broker}} {{accept_tests}} {{filter}}

# The checks that a release must pass: 45 minutes on a machine that does nothing else.
release-checks filter="": compiler-errors
    cargo build --release --bin tidings --bin welcome
    {{accept_tests}} release::{{filter}}

# Plants each bug of tests/bugs in a copy of the sources; the simulator must catch all of them.
bugs *patches="":
    tests/bugs/run.sh {{patches}}

# Each fuzz target for so many seconds; needs nightly and cargo-fuzz.
fuzz seconds="600" *targets="":
    tests/fuzz/run.sh {{seconds}} {{targets}}

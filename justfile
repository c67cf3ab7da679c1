# `just check` runs the same checks as CI, which takes most of an hour, and edits nothing; `just fix` edits.

check:
    .ci/run

fix: fmt-dashboard
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all

# Formats the sources of the dashboard; needs npm. `.ci/run` uses the same version.
fmt-dashboard mode="--write":
    npx --yes prettier@3.10.3 --log-level warn {{mode}} runtime/gateway/ui

# Every execution of what threads share; prints how many there were of each model.
loom:
    CARGO_TARGET_DIR=target/loom RUSTFLAGS="--cfg tidings_loom" cargo test -p tidings-types --release --lib --locked sync -- --nocapture

# The release binary on a bad disk, under SIGKILLs, and 1,000 simulated worlds.
proof:
    cargo build --release --bin tidings
    tests/accept/proof.sh target/release/tidings

# Plants each bug of tests/bugs in a copy of the sources; the simulator must catch all of them.
bugs *patches="":
    tests/bugs/run.sh {{patches}}

# Each fuzz target for so many seconds; needs nightly and cargo-fuzz.
fuzz seconds="600" *targets="":
    tests/fuzz/run.sh {{seconds}} {{targets}}

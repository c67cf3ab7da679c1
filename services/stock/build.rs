//! Generates the gRPC code with the `protoc` of a crate, so that the machine needs none.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = tonic_prost_build::Config::new();
    config.protoc_executable(protoc_bin_vendored::protoc_bin_path()?);
    Ok(tonic_prost_build::configure().compile_with_config(
        config,
        &["proto/stock.proto"],
        &["proto"],
    )?)
}

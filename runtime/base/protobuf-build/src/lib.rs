//! Generates the messages of raft-rs with a parser in Rust, so that no build needs `protoc`.
//!
//! The build script of `raft-proto` calls the crate `protobuf-build`. That crate runs `protoc`, brings none for Apple
//! silicon, and refuses all releases from 22 on. This crate has the same name, and only the five functions that the
//! script calls.

use std::fs;
use std::path::PathBuf;

/// Collects the `.proto` files of a build script.
#[derive(Debug, Default)]
pub struct Builder {
    inputs: Vec<PathBuf>,
    includes: Vec<PathBuf>,
}

impl Builder {
    /// Returns a builder without files.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds each `.proto` file that lies directly in `folder`.
    ///
    /// # Panics
    ///
    /// If the folder cannot be read.
    pub fn search_dir_for_protos(&mut self, folder: &str) -> &mut Self {
        for entry in fs::read_dir(folder).expect("the package has its folder of .proto files") {
            let path = entry.expect("the folder of a package is readable").path();
            if path.extension().is_some_and(|extension| extension == "proto") {
                self.inputs.push(path);
            }
        }
        self
    }

    /// Sets the folders in which imports are searched.
    pub fn includes(&mut self, folders: &[String]) -> &mut Self {
        self.includes = folders.iter().map(PathBuf::from).collect();
        self
    }

    /// Does nothing, because the parser already has Google's files and `rustproto.proto`.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes a module for each file into `$OUT_DIR/protos`, and a `mod.rs` that declares them.
    ///
    /// # Panics
    ///
    /// If it is called outside a build script, or if a file cannot be parsed or written.
    pub fn generate(&self) {
        let out_dir = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for a build script");
        let target = PathBuf::from(out_dir).join("protos");
        fs::create_dir_all(&target).expect("OUT_DIR is writable");
        protobuf_codegen_pure::Codegen::new()
            .out_dir(&target)
            .includes(&self.includes)
            .inputs(&self.inputs)
            .run()
            .expect("the files of raft-proto are valid");

        let names = self.inputs.iter().filter_map(|input| input.file_stem());
        let modules: String = names.map(|name| format!("pub mod {};\n", name.display())).collect();
        fs::write(target.join("mod.rs"), modules).expect("OUT_DIR is writable");
    }
}

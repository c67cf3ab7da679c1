//! The manifests and licenses that the repository must repeat, because each package manager reads only one folder.

use std::fs;

use serde_json::{Map, Value, json};

use crate::harness::*;

const TYPESCRIPT: &str = "runtime/sdk/typescript";

/// npm installs a git URL from the repository's root. Every field counts, so that a new one cannot be forgotten.
#[test]
fn the_root_package_is_the_typescript_library() {
    let library = text_of(in_repository(&format!("{TYPESCRIPT}/package.json")));
    let library = library.replace("\"./dist/", &format!("\"./{TYPESCRIPT}/dist/"));
    let mut expected: Map<String, Value> = serde_json::from_str(&library).unwrap();
    // Node.js reads the first two from the library's own manifest, which is packed too. Users need none of the others.
    for field in ["type", "imports", "keywords", "scripts", "devDependencies"] {
        expected.remove(field);
    }
    let files = expected["files"].as_array_mut().unwrap();
    files.push(json!("package.json"));
    // The root has its own licenses.
    for file in files.iter_mut().filter(|file| **file != "LICENSE-*") {
        *file = json!(format!("{TYPESCRIPT}/{}", file.as_str().unwrap()));
    }

    let mut root: Map<String, Value> =
        serde_json::from_str(&text_of(in_repository("package.json"))).unwrap();
    for field in ["//", "private", "workspaces"] {
        root.remove(field);
    }
    assert_eq!(root, expected);
}

#[test]
fn every_package_has_the_licenses() {
    let workspace: toml::Table = toml::from_str(&text_of(in_repository("Cargo.toml"))).unwrap();
    let mut folders = vec![TYPESCRIPT, "runtime/sdk/python"];
    // npm leaves out a link, and in a source distribution for Python it would dangle.
    for folder in &folders {
        for entry in fs::read_dir(in_repository(folder)).unwrap() {
            let path = entry.unwrap().path();
            assert!(!path.is_symlink(), "{} must be a copy", path.display());
        }
    }
    folders.push(workspace["patch"]["crates-io"]["protobuf-build"]["path"].as_str().unwrap());
    for dependency in workspace["workspace"]["dependencies"].as_table().unwrap().values() {
        // Only the published crates have both.
        if let (Some(path), Some(_)) = (dependency.get("path"), dependency.get("version")) {
            folders.push(path.as_str().unwrap());
        }
    }
    assert!(folders.contains(&"runtime/sdk/tidings"), "{folders:?}");

    for folder in folders {
        for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
            let copy = fs::read_to_string(in_repository(folder).join(license)).unwrap_or_default();
            assert!(copy == text_of(in_repository(license)), "{folder} lacks the root's {license}");
        }
    }
}

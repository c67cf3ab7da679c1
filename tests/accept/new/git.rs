//! Projects from a command that `cargo install --git` has installed.
//!
//! These tests only write Cargo's record beside the binary. `packaging/check_git.py` runs the real installation.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde_json::json;

use super::{installation, shell};
use crate::harness::*;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// Creates the project `billing` with a command that Cargo has installed from `source`.
fn project(source: &str, language: &str) -> Folder {
    let installation = installation();
    let key = format!("tidings-cli {} ({source})", env!("CARGO_PKG_VERSION"));
    let other = format!("other 1.0.0 (git+https://git.example/other#{COMMIT})");
    let record =
        json!({ "installs": { other: { "bins": ["other"] }, key: { "bins": ["tidings"] } } });
    fs::write(installation.path().join(".crates2.json"), record.to_string()).unwrap();

    let folder = Folder::new();
    symlink(installation.path().join("bin/tidings"), folder.join("link")).unwrap();
    let mut command = isolated(folder.join("link"));
    command.args(["new", "billing", "--lang"]).args(language.split(' '));
    command.current_dir(folder.path()).text();
    folder
}

/// The text of all the project's files.
fn all_text(folder: &Folder) -> String {
    shell(folder, "find . -type f -exec cat {} +")
}

/// Commits the checkout's files to a new repository, because the checkout may have changes, or no history. Returns the
/// repository, and its source as Cargo records it.
fn repository() -> (Folder, String) {
    let folder = Folder::new();
    let git = |words: &str| {
        let mut git = tool("git", "apt-get install git");
        git.current_dir(in_repository("")).env("GIT_CONFIG_GLOBAL", "/dev/null");
        git.arg("--git-dir").arg(folder.path()).args(words.split(' ')).text()
    };
    git("init --bare");
    git("--work-tree . add --all");
    git(
        "--work-tree . -c user.name=test -c user.email=test@localhost commit --quiet --message=all",
    );
    let source = format!("git+file://{}#{}", folder.path().display(), git("rev-parse HEAD").trim());
    (folder, source)
}

#[test]
fn a_project_depends_on_the_url_and_the_commit() {
    let url = "https://git.example/team/tidings.git";
    let cargo = format!(r#"{{ git = "{url}", rev = "{COMMIT}""#);
    let pip = format!("@ git+{url}@{COMMIT}#subdirectory=runtime/sdk/python\n");
    let checkout = fs::canonicalize(in_repository("")).unwrap();
    for (language, file, dependency) in [
        ("rust", "Cargo.toml", format!("tidings = {cargo}")),
        ("rust --thin", "Cargo.toml", format!("tidings = {cargo}")),
        ("python", "requirements.txt", format!("tidings[testing] {pip}")),
        ("django", "requirements.txt", format!("tidings[django] {pip}")),
        ("typescript", "package.json", format!(r#""tidings": "git+{url}#{COMMIT}""#)),
    ] {
        let folder = project(&format!("git+{url}?branch=main#{COMMIT}"), language);
        assert_contains(&text_of(folder.join("billing").join(file)), &dependency);
        assert!(!all_text(&folder).contains(&format!("{}/", checkout.display())), "{language}");
    }
}

#[test]
fn credentials_stay_out_of_a_project() {
    for (typed, kept) in [
        ("https://ada:s3cr3t@git.example/tidings", "https://git.example/tidings"),
        ("https://s3cr3t@git.example:8443/tidings", "https://git.example:8443/tidings"),
        ("http://git.example/tidings?token=s3cr3t", "http://git.example/tidings"),
        ("ssh://git:s3cr3t@git.example/tidings", "ssh://git@git.example/tidings"),
    ] {
        for language in ["rust", "python", "django", "typescript"] {
            let text = all_text(&project(&format!("git+{typed}#{COMMIT}"), language));
            assert_contains(&text, kept);
            assert!(!text.contains("s3cr3t"), "{language} keeps the secret of {typed}");
        }
    }
}

#[test]
fn npm_gets_a_url_of_the_git_protocol_without_a_prefix() {
    let folder = project(&format!("git+git://git.example/tidings#{COMMIT}"), "typescript");
    assert_contains(
        &text_of(folder.join("billing/package.json")),
        r#""git://git.example/tidings#"#,
    );
}

#[test]
fn a_command_that_cargo_installed_from_a_path_uses_the_checkout() {
    let folder = project("path+file:///tidings/runtime/tools/cli", "python");
    let requirement = text_of(folder.join("billing/requirements.txt"));
    let library = requirement.strip_suffix("[testing]\n").unwrap();
    assert!(Path::new(library).join("pyproject.toml").is_file(), "{library}");
}

#[test]
#[ignore = "acceptance"]
fn pip_installs_the_library_with_its_licenses() {
    let (_repository, source) = repository();
    let folder = project(&source, "python");
    shell(&folder, "pip install --no-deps --target library --requirement requirements.txt");
    assert_contains(&shell(&folder, "PYTHONPATH=library pytest test_service.py"), "1 passed");
    assert_contains(&shell(&folder, "cat library/tidings-*/direct_url.json"), "commit_id");
    for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
        let installed = shell(&folder, &format!("cat library/tidings-*/licenses/{license}"));
        assert_eq!(installed, text_of(in_repository(license)));
    }
}

#[test]
#[ignore = "acceptance"]
fn npm_installs_the_library_with_its_types_and_licenses() {
    let (_repository, source) = repository();
    let folder = project(&source, "typescript");
    shell(&folder, "npm install --prefer-offline --no-audit");
    // This checks the types, and imports both `tidings` and `tidings/testing`.
    assert_contains(&shell(&folder, "npm test"), "pass 1");
    for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
        let installed = text_of(folder.join("billing/node_modules/tidings").join(license));
        assert_eq!(installed, text_of(in_repository(license)));
    }
}

/// The upstream `protobuf-build`, which needs `protoc`, is not among the tested crates.
#[test]
#[ignore = "acceptance"]
fn cargo_chooses_only_the_tested_versions() {
    let (_repository, source) = repository();
    let tested = crates_of_the_registry(&in_repository("Cargo.lock"));
    let home = cargo_home();
    for language in ["rust", "rust --thin"] {
        let folder = project(&source, language);
        // Like a build, this completes the lock file.
        let mut cargo = isolated(env!("CARGO"));
        cargo.args(["tree", "--depth=1"]).env("CARGO_HOME", home.path());
        let tree = cargo.current_dir(folder.join("billing")).text();
        assert_contains(line_after(&tree, "tidings v"), "?rev=");

        let chosen = crates_of_the_registry(&folder.join("billing/Cargo.lock"));
        assert!(chosen.len() > 100 && chosen.len() < tested.len(), "{chosen:?}");
        let untested: Vec<_> = chosen.difference(&tested).collect();
        assert!(untested.is_empty(), "{language}: {untested:?}");
    }
}

/// A home for Cargo with the user's settings and crates, so that the clone of a test stays out of the user's cache.
fn cargo_home() -> Folder {
    let default = env::home_dir().unwrap().join(".cargo");
    let own = env::var_os("CARGO_HOME").map_or(default, PathBuf::from);
    let home = Folder::new();
    for name in ["config.toml", "registry"] {
        symlink(own.join(name), home.join(name)).unwrap();
    }
    home
}

fn crates_of_the_registry(lock_file: &Path) -> BTreeSet<String> {
    let lock: toml::Table = toml::from_str(&text_of(lock_file)).unwrap();
    let packages = lock["package"].as_array().unwrap().iter();
    let downloaded = packages.filter(|package| package.get("checksum").is_some());
    downloaded.map(|package| format!("{} {}", package["name"], package["version"])).collect()
}

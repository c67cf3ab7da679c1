//! `tidings new` in a checkout. `packaging/check.py` tries it with the built packages.

mod git;
mod packages;

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use tempfile::TempDir;

use crate::harness::*;

fn new(folder: &Folder, words: &str) -> Command {
    let mut command = tidings(&format!("new {words}"));
    command.current_dir(folder.path());
    command
}

/// A folder with the binary in `bin`, as both a package and Cargo install it.
fn installation() -> TempDir {
    // A hard link needs the file system of the binary.
    let folder = tempfile::tempdir_in(binary().parent().unwrap()).unwrap();
    fs::create_dir(folder.path().join("bin")).unwrap();
    fs::hard_link(binary(), folder.path().join("bin/tidings")).unwrap();
    folder
}

/// Runs a line of the shell in the project `billing`, and returns its output.
#[track_caller]
fn shell(folder: &Folder, line: &str) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).current_dir(folder.join("billing"));
    // No project may need the machine's protoc.
    shell.env("PROTOC", "/bin/false");
    shell.env("TIDINGS_BIN", binary()).env_remove("CARGO_TARGET_DIR").text()
}

#[test]
fn an_existing_folder_and_wrong_names_are_refused() {
    let folder = Folder::new();
    new(&folder, "billing --lang python").text();
    let edited = folder.write("billing/service.py", "my work");
    assert_contains(&new(&folder, "billing --lang python").error(), "exists");
    assert_eq!(text_of(edited), "my work");

    for name in ["Billing", "billing/inner", "1st", "a.b", "tidings", "a".repeat(41).as_str()] {
        new(&folder, &format!("{name} --lang rust")).exits_with(2);
    }
    assert_contains(&new(&folder, "shop --lang python --thin").error(), "only for --lang rust");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

/// A project must outlast the installation that made it.
#[test]
fn a_packed_library_is_copied_into_the_project() {
    let package = installation();
    let [bin, library] = ["bin", "share/tidings/rust/runtime"].map(|it| package.path().join(it));
    fs::create_dir_all(&library).unwrap();
    fs::write(library.join("file"), "packed").unwrap();

    let folder = Folder::new();
    let mut command = Command::new(bin.join("tidings"));
    command.args(["new", "billing", "--lang", "rust"]).current_dir(folder.path()).text();
    assert_eq!(text_of(folder.join("billing/vendor/runtime/file")), "packed");
    assert_contains(&text_of(folder.join("billing/Cargo.toml")), r#"path = "vendor/runtime/"#);
}

#[test]
fn a_project_in_rust_starts_from_the_tested_versions() {
    for flags in ["", "--thin"] {
        let folder = Folder::new();
        new(&folder, &format!("billing --lang rust {flags}")).text();
        assert_contains(&text_of(folder.join("billing/Cargo.lock")), r#"name = "ractor""#);
    }
}

#[test]
#[ignore = "acceptance"]
fn the_test_in_python_passes_with_the_installed_library() {
    let folder = Folder::new();
    new(&folder, "billing --lang python").text();
    assert_contains(&shell(&folder, "pytest"), "1 passed");
}

#[test]
#[ignore = "acceptance"]
fn the_tests_in_django_pass_with_the_installed_library() {
    let folder = Folder::new();
    new(&folder, "billing --lang django").text();
    assert_contains(&text_of(folder.join("billing/README.md")), "manage.py runservices");
    assert_contains(&shell(&folder, "python3 manage.py test 2>&1"), "Ran 2 tests");
}

#[test]
#[ignore = "acceptance"]
fn the_test_in_typescript_passes_with_the_installed_library() {
    let folder = Folder::new();
    new(&folder, "billing --lang typescript").text();
    symlink(in_repository("node_modules"), folder.join("billing/node_modules")).unwrap();
    assert_contains(&shell(&folder, "npm test"), "pass 1");
}

/// These tests fetch and build the dependencies, as a user does.
mod slow {
    use super::*;

    /// Tests and runs a new project, and returns its cluster. `language` may be followed by further flags.
    fn follow_the_readme(language: &str, success: &str) -> Cluster {
        let cluster = Cluster::new(&[RELAXED]);
        new(&cluster.folder, &format!("billing --lang {language}")).text();
        let readme = text_of(cluster.folder.join("billing/README.md"));
        assert_contains(&shell(&cluster.folder, line_after(&readme, "    ")), success);

        cluster.up("--project billing/tidings.project.toml").text();
        let event = line_after(&readme, "tidings publish ").replace('\'', "");
        cluster.run(&format!("publish {event}"));
        cluster.wait_for_text("tail totals --from start --no-follow -o jsonl", r#""cents":950"#);
        passes_a_chaos_test(&cluster);
        cluster
    }

    fn passes_a_chaos_test(cluster: &Cluster) {
        cluster.run("down");
        let mut verify = cluster.command("verify project --for 15s --fault kill:5s -o json");
        assert_eq!(verify.current_dir(cluster.folder.join("billing")).json()["verdict"], "pass");
    }

    #[test]
    #[ignore = "acceptance"]
    fn a_project_in_python_is_tested_and_runs() {
        follow_the_readme("python", "1 passed");
    }

    #[test]
    #[ignore = "acceptance"]
    fn a_project_in_django_is_tested_and_runs() {
        let cluster = Cluster::new(&[RELAXED]);
        new(&cluster.folder, "billing --lang django").text();
        let readme = text_of(cluster.folder.join("billing/README.md"));
        let test = format!("{} 2>&1", line_after(&readme, "    "));
        assert_contains(&shell(&cluster.folder, &test), "Ran 2 tests");

        cluster.up("--project billing/tidings.project.toml").text();
        shell(&cluster.folder, &format!("curl --fail {}", line_after(&readme, "    curl ")));
        cluster.wait_for_text("tail totals --from start --no-follow -o jsonl", r#""cents":950"#);
        passes_a_chaos_test(&cluster);
    }

    #[test]
    #[ignore = "acceptance"]
    fn a_project_in_typescript_is_tested_and_runs() {
        follow_the_readme("typescript", "pass 1");
    }

    mod alone {
        use super::{assert_contains, shell};

        #[test]
        #[ignore = "acceptance"]
        fn a_project_in_rust_is_tested_and_runs() {
            super::follow_the_readme("rust", "2 passed");
        }

        #[test]
        #[ignore = "acceptance"]
        fn a_thin_project_is_tested_and_runs_only_as_an_instance() {
            let cluster = super::follow_the_readme("rust --thin", "1 passed");
            let refusal = shell(&cluster.folder, "! target/debug/billing 2>&1");
            assert_contains(&refusal, "TIDINGS_CONNECT");
            assert_contains(&refusal, "`server` feature");
        }
    }
}

//! Checks the project's own rules, which no compiler checks, by scanning the source text.
//!
//! Each test reports all violations of its rule at once. A crate may depend only on the crates
//! before it in [`LAYERS`], and modules inside a crate form no cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folder and package of each crate, lowest layer first.
const LAYERS: [(&str, &str); 34] = [
    ("runtime/base/protobuf-build", "protobuf-build"),
    ("runtime/base/types", "tidings-types"),
    ("runtime/base/api", "tidings-api"),
    ("runtime/base/schema", "tidings-schema"),
    ("cluster-config", "tidings-config"),
    ("runtime/base/cloudevents", "tidings-cloudevents"),
    ("runtime/base/resources", "tidings-resources"),
    ("runtime/storage/log", "tidings-log"),
    ("runtime/storage/store", "tidings-store"),
    ("runtime/storage/state-machine", "tidings-state-machine"),
    ("runtime/storage/replica", "tidings-replica"),
    ("runtime/storage/backup", "tidings-backup"),
    ("runtime/engine/core", "tidings-core"),
    ("runtime/engine/workflow", "tidings-workflow"),
    ("runtime/engine/node-core", "tidings-node-core"),
    ("runtime/engine/cells", "tidings-cells"),
    ("runtime/engine/link", "tidings-link"),
    ("runtime/engine/actors", "tidings-actors"),
    ("runtime/engine/node", "tidings-node"),
    ("runtime/operate/http", "tidings-http"),
    ("runtime/operate/admin", "tidings-admin"),
    ("runtime/operate/gateway", "tidings-gateway"),
    ("runtime/sdk/derive", "tidings-derive"),
    ("runtime/sdk/tidings", "tidings"),
    ("runtime/sdk/registry", "tidings-registry"),
    ("runtime/sdk/bridges", "tidings-bridges"),
    ("runtime/tools/allocator", "tidings-allocator"),
    ("runtime/tools/migrate", "tidings-migrate"),
    ("runtime/tools/checker", "tidings-checker"),
    ("runtime/tools/client", "tidings-client"),
    ("runtime/tools/launcher", "tidings-launcher"),
    ("runtime/tools/command", "tidings-command"),
    ("runtime/tools/devtools", "tidings-devtools"),
    ("runtime/tools/cli", "tidings-cli"),
];

/// A word, its replacement, and the folders or files where it is allowed outside tests.
const BANNED: [(&str, &str, &[&str]); 10] = [
    ("FIXME", "fix it, or file an issue", &[]),
    ("dbg!", "tracing::debug!", &[]),
    ("todo!", "write it, or leave the item out", &[]),
    ("unwrap()", "expect(\"why it cannot fail\")", &[]),
    ("Instant::now", "the clock of types/seam", &EDGES),
    ("SystemTime::now", "the clock of types/seam", &EDGES),
    ("tokio::spawn", "an actor, or a named runtime handle", &[]),
    ("raft::", "the types of tidings-replica", &["runtime/storage/replica/"]),
    (
        "ractor::",
        "the handles of tidings-actors",
        &[
            "runtime/engine/link/",
            "runtime/engine/actors/",
            "runtime/engine/node/",
            "runtime/sdk/tidings/",
        ],
    ),
    (
        "env::var",
        "tidings_config::load",
        &[
            "cluster-config/",
            "runtime/base/protobuf-build/",
            "runtime/storage/backup/src/bucket.rs",
            "runtime/tools/launcher/src/secrets.rs",
            "services/marketplace/src/main.rs",
        ],
    ),
];

/// The words of the engine that users do not meet, and the words that they meet instead.
const INTERNAL_WORDS: [(&str, &str); 3] =
    [("group", "service"), ("consumer", "service or handler"), ("member", "instance")];

/// The parts of the book that do without those words. Only the glossary explains them.
const PLAIN_PAGES: [&str; 5] =
    ["docs/start/", "docs/concepts/", "docs/recipes/", "docs/operations/", HELP_PAGE];

/// The page that is generated from the help of all commands.
const HELP_PAGE: &str = "docs/reference/commands.md";

/// A line with one of these texts speaks of other software, and may use its words.
const OTHER_SENSES: [&str; 5] = ["Kafka", "NATS", "JetStream", "RabbitMQ", "process group"];

/// The crates that only a program with the feature `server` may compile.
const SERVER_CRATES: &str = "tidings-log tidings-store tidings-state-machine tidings-replica \
    tidings-node-core tidings-node tidings-admin tidings-gateway raft redb ractor_cluster rcgen \
    x509-parser jsonschema tokio-websockets";

/// The most crates that a program without that feature may compile.
const THIN_CRATES_MAX: usize = 190;

/// Commands that delete data, skip events, or deliver settled events again.
const DESTRUCTIVE: [&str; 15] = [
    "cell retire",
    "dead discard",
    "down --wipe",
    "event cancel",
    "node continue-without",
    "node recover",
    "service forget",
    "service rm",
    "service seek",
    "service unsubscribe",
    "state rm",
    "state set",
    "topic give-up",
    "topic rm",
    "topic set",
];

/// The files that name such a command and give no advice: they show the action that a user has chosen, or they
/// concern the header of a file.
const NO_ADVICE: [&str; 3] = [
    "runtime/operate/gateway/ui/dialogs.js",
    "runtime/tools/cli/src/command/recover.rs",
    "runtime/tools/launcher/src/cluster.rs",
];

/// Where clocks may be read. All other code gets the time as an argument.
const EDGES: [&str; 16] = [
    "runtime/engine/cells/",
    "tests/sim/src/cells/env.rs",
    "runtime/sdk/bridges/",
    "runtime/sdk/registry/src/client.rs",
    "runtime/engine/link/",
    "runtime/engine/actors/",
    "runtime/engine/node/",
    "runtime/operate/http/",
    "runtime/operate/gateway/",
    "runtime/tools/client/",
    "runtime/tools/launcher/",
    "runtime/tools/command/",
    "runtime/tools/devtools/",
    "runtime/tools/cli/",
    "runtime/storage/log/src/thread.rs",
    "runtime/storage/log/src/disk/real.rs",
];

/// The folders and texts at the top level to which the rules apply. Anything else there, such as the
/// settings of an editor, notes or a scratch project, belongs to the owner of the checkout. The
/// scripts in `findings` describe other software in its own words.
const CHECKED: &str = "runtime services cluster-config tests benches docs Cargo.toml README.md \
    ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md clippy.toml rustfmt.toml deny.toml";

/// The folders that builds, generators and package managers fill.
const GENERATED: [&str; 6] = ["target", "node_modules", "dist", "generated", "venv", "__pycache__"];

/// The extensions of Python and TypeScript.
const SCRIPTS: [&str; 3] = ["py", "ts", "mts"];

/// A word that the libraries for Python and TypeScript must not have, and its replacement.
const BANNED_IN_LIBRARIES: [(&str, &str); 6] = [
    ("FIXME", "fix it, or file an issue"),
    ("TODO", "write it, or leave the item out"),
    ("breakpoint()", "a log line"),
    ("debugger;", "a log line"),
    ("@ts-ignore", "a correct type"),
    ("@ts-nocheck", "a correct type"),
];

/// There is no import cycle between files or between top-level modules, and no import through the
/// re-exports of the crate root, which would hide a cycle.
#[test]
fn modules_form_no_cycle() {
    let mut wrong = Vec::new();
    let mut n_edges = 0;
    let sources = sources();
    for folder in crate_folders() {
        let is_of = |source: &&Source| source.krate == folder && !source.is_test;
        let files: Vec<_> = sources.iter().filter(is_of).collect();
        let modules: BTreeSet<_> = files.iter().map(|source| source.module.clone()).collect();
        let mut fine = Graph::new();
        let mut coarse = Graph::new();
        for source in files.iter().filter(|source| !source.module.is_empty()) {
            for path in imported_paths(source) {
                let Some(target) = module_of(&path, &modules) else {
                    if folder.starts_with("runtime") {
                        wrong.push(format!("{}: crate::{path} is no module", source.path));
                    }
                    continue;
                };
                n_edges += 1;
                add_edge(&mut fine, &source.module, &target);
                add_edge(&mut coarse, top_of(&source.module), top_of(&target));
            }
        }
        wrong.extend(cycle(&fine).or(cycle(&coarse)).map(|way| format!("{folder}: cycle {way}")));
    }
    tell(&format!("modules: {n_edges} edges, no cycle"), &wrong);
}

/// Crates depend only on lower layers. The services, which users copy, depend only on the public
/// crate, and the simulator only on the crates without I/O.
#[test]
fn crates_use_only_those_below() {
    let mut wrong = Vec::new();
    let mut n_uses = 0;
    // The fuzz targets and the benchmarks may use every crate.
    for folder in crate_folders().into_iter().filter(|it| it != "tests/fuzz" && it != "benches") {
        let rank = LAYERS.iter().position(|(of_layer, _)| *of_layer == folder);
        let cores = [
            "types",
            "checker",
            "log",
            "store",
            "state-machine",
            "replica",
            "core",
            "node-core",
            "cells",
        ];
        let below: Vec<_> = match rank {
            None if folder == "tests/sim" => LAYERS
                .map(|(_, package)| package)
                .into_iter()
                .filter(|package| {
                    cores.iter().any(|core| package.strip_prefix("tidings-") == Some(core))
                })
                .collect(),
            Some(_) if folder == "cluster-config" => vec!["tidings-types"],
            Some(rank) => LAYERS.iter().take(rank).map(|(_, package)| *package).collect(),
            None => vec!["tidings"],
        };
        // The demo and `test-node` run the example services.
        let is_service = |used: &str| {
            ["users", "notifications", "analytics", "orders", "marketplace"]
                .iter()
                .any(|service| used.strip_prefix("tidings-") == Some(service))
        };
        for used in own_dependencies(&folder) {
            n_uses += 1;
            let is_shown = ["runtime/tools/devtools", "runtime/tools/cli"]
                .contains(&folder.as_str())
                && is_service(&used);
            if !below.contains(&used.as_str()) && !is_shown {
                wrong.push(format!("{folder} must not use {used}"));
            }
        }
        if rank.is_none() && !folder.starts_with("services/") && folder != "tests/sim" {
            wrong.push(format!("{folder} has no place in the order of crates"));
        }
    }
    tell(&format!("crates: {}, {n_uses} uses, all downwards", crate_folders().len()), &wrong);
}

/// The two commands of the README share one build only if the tests enable no further feature of its crates.
#[test]
fn tests_reuse_the_build_of_the_demo() {
    let [demo, tests] = ["normal,build", "normal,build,dev"]
        .map(|edges| cargo_tree(&["--format={p} [{f}]", "--edges", edges]));
    let advice = "gets more features in tests; enable them in the root package too";
    let wrong: Vec<_> = demo.difference(&tests).map(|it| format!("{it} {advice}")).collect();
    tell(&format!("features: {} crates are built once", demo.len()), &wrong);
}

/// A program without the feature `server` must compile no part of a node, also in its tests.
#[test]
fn a_thin_build_has_no_server() {
    let thin = ["--package=tidings", "--no-default-features", "--features=testkit"];
    let crates = cargo_tree(&[thin.as_slice(), &["--edges=normal,build"]].concat());
    let is_built = |name: &&str| crates.iter().any(|line| line.starts_with(&format!("{name} v")));
    assert!(is_built(&"tidings-actors"), "the tree is not understood: {crates:?}");
    let built = SERVER_CRATES.split_whitespace().filter(is_built);
    let mut wrong: Vec<_> = built.map(|name| format!("a thin build compiles {name}")).collect();
    if crates.len() > THIN_CRATES_MAX {
        wrong.push(format!("a thin build of {} crates exceeds {THIN_CRATES_MAX}", crates.len()));
    }
    tell(&format!("thin build: {} crates", crates.len()), &wrong);
}

/// The different lines that `cargo tree` prints with these arguments.
fn cargo_tree(arguments: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--locked", "--prefix=none"]).args(arguments);
    let output = tree.current_dir(root()).output().expect("cargo runs this test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// The first line of a file must say what it is for.
#[test]
fn files_open_with_one_sentence() {
    let opens = |source: &Source| {
        let first = source.text.lines().next().unwrap_or_default();
        // `test-node` includes this file, and an included file cannot have an inner doc comment.
        let mark = if source.path == "services/welcome/src/main.rs" { "// " } else { "//! " };
        first.starts_with(mark) && first.ends_with('.')
    };
    let sources = sources();
    let wrong: Vec<_> = sources.iter().filter(|source| !opens(source)).collect();
    let mut wrong: Vec<_> = wrong.iter().map(|source| format!("{}: line 1", source.path)).collect();
    let libraries = library_files();
    for path in &libraries {
        let text = read(path);
        let mark = if path.ends_with(".py") { r#"""""# } else { "// " };
        let first = text.lines().next().and_then(|line| line.strip_prefix(mark));
        if !first.is_some_and(|line| line.trim_end_matches('"').ends_with('.')) {
            wrong.push(format!("{path}: line 1"));
        }
    }
    tell(&format!("openings: {} files", sources.len() + libraries.len()), &wrong);
}

/// The pages for contributors must match the code: the code map lists every crate, and every path exists.
#[test]
fn contributor_pages_name_what_exists() {
    let mut wrong = Vec::new();
    let code_map = read("runtime/README.md");
    let mut pages =
        ["ARCHITECTURE.md", "CONTRIBUTING.md", "runtime/README.md"].map(str::to_owned).to_vec();
    for folder in crate_folders().iter().filter(|folder| folder.starts_with("runtime/")) {
        if !code_map.contains(folder.as_str()) {
            wrong.push(format!("{folder} is not in runtime/README.md"));
        }
        let readme = format!("{folder}/README.md");
        if root().join(&readme).exists() {
            pages.push(readme);
        }
    }
    let tops = ["runtime/", "services/", "tests/", "benches/", "cluster-config/"];
    let mut n_paths = 0;
    for page in pages {
        for path in prose(&read(&page)).split('`').skip(1).step_by(2) {
            if path.contains(['*', '<', ' ', '{']) || !tops.iter().any(|top| path.starts_with(top))
            {
                continue;
            }
            n_paths += 1;
            if !root().join(path).exists() {
                wrong.push(format!("{page} names {path}, which does not exist"));
            }
        }
    }
    tell(&format!("contributor pages: {n_paths} paths"), &wrong);
}

/// A file that moves, or a heading that changes, must take its links along.
#[test]
fn pages_link_to_what_exists() {
    let mut wrong = Vec::new();
    let mut n_links = 0;
    let mut anchors_by_page = BTreeMap::new();
    for page in checked_files(&root(), "md") {
        let name = from_root(&page);
        let text = prose(&read(&name));
        let links = ["](", "src=\"", "srcset=\""].iter().flat_map(|it| text.split(it).skip(1));
        let links = links.filter_map(|rest| rest.split([')', '"']).next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            // A folder is shown with its README.
            let shown = if target.is_dir() { target.join("README.md") } else { target.clone() };
            let mut has_anchor = |page| {
                anchors_by_page
                    .entry(from_root(page))
                    .or_insert_with_key(|it| anchors(&read(it)))
                    .contains(anchor)
            };
            n_links += 1;
            if !(target.exists() && (anchor.is_empty() || has_anchor(&shown))) {
                wrong.push(format!("{name} links to {link}, which does not exist"));
            }
        }
    }
    tell(&format!("pages: {n_links} links"), &wrong);
}

/// A page without its fenced code.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// The anchors that GitHub and mdBook give to the headings of a page.
fn anchors(page: &str) -> BTreeSet<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    prose(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// mdBook leaves out a page that its table of contents lacks, and only mdBook hides the lines of Rust that begin
/// with `#`. Errors and comments name pages by their paths.
#[test]
fn book_is_complete() {
    let contents = read("docs/SUMMARY.md");
    let mut wrong = Vec::new();
    let pages: Vec<_> = checked_files(&root(), "md").iter().map(|page| from_root(page)).collect();
    for page in pages.iter().filter_map(|page| page.strip_prefix("docs/")) {
        if page != "SUMMARY.md" && !contents.contains(&format!("]({page})")) {
            wrong.push(format!("docs/SUMMARY.md lacks {page}"));
        }
        let text = read(&format!("docs/{page}"));
        if text.split("```").any(|code| code.starts_with("rust") && code.contains("\n# ")) {
            wrong.push(format!("docs/{page} has an example with hidden lines"));
        }
    }
    let kinds = ["rs", "toml", "yaml", "js"].into_iter().chain(SCRIPTS);
    for name in kinds.flat_map(|kind| checked_files(&root(), kind)).map(|file| from_root(&file)) {
        for rest in read(&name).split("docs/").skip(1) {
            let after = rest.trim_start_matches(|c: char| c.is_alphanumeric() || "/-".contains(c));
            let page = format!("docs/{}.md", rest.strip_suffix(after).unwrap_or_default());
            if after.starts_with(".md") && !pages.contains(&page) {
                wrong.push(format!("{name} names {page}, which does not exist"));
            }
        }
    }
    tell("book: all pages are listed", &wrong);
}

/// Each example of the concepts and recipes serves the readers of all languages, and is tested. The libraries for
/// Python and TypeScript find their blocks themselves, but a page with Rust must be included as a doc test.
#[test]
fn examples_are_in_all_languages() {
    let doc_tests = read("runtime/sdk/tidings/src/lib.rs");
    let mut wrong = Vec::new();
    let pages = ["docs/concepts", "docs/recipes", "docs/start/kafka.md"]
        .map(|path| files_at(root().join(path)));
    for page in pages.concat().iter().map(|page| from_root(page)) {
        let text = read(&page);
        let faults = faults_of_examples(&text).into_iter();
        wrong.extend(faults.map(|(line, advice)| format!("{page}:{line}: {advice}")));
        if text.contains("```rust") && !doc_tests.contains(&format!("/{page}\")]")) {
            wrong.push(format!("runtime/sdk/tidings/src/lib.rs does not include {page}"));
        }
        let mut prose = text.split("```").step_by(2);
        if text.contains("```rust") && prose.any(|part| part.contains("\n\n    ")) {
            wrong.push(format!("{page} has an indented block, which rustdoc would run; fence it"));
        }
    }
    tell("book: all examples are in all languages", &wrong);
}

/// The check must find a missing language and an untested block, and must accept a declared exception.
#[test]
fn incomplete_examples_are_found() {
    let [rust, python, typescript] =
        ["rust,no_run", "python", "typescript"].map(|it| format!("```{it}\ncode\n```\n\n"));
    for (page, lines) in [
        (format!("Text\n\n{rust}{python}{typescript}```sh\nls\n```\n"), vec![]),
        (format!("**Only in Python and TypeScript:** text\n\n{python}{typescript}"), vec![]),
        (format!("Text\n\n{rust}{python}"), vec![3]),
        (format!("Text\n\n{rust}Text\n\n{python}{typescript}"), vec![3, 9]),
        (format!("**Only in Rust:** text\n\n{python}"), vec![3]),
        (format!("**Only in Rust:** text\n\nText\n\n{rust}"), vec![5]),
        (format!("Text\n\n```rust,ignore\n```\n{python}{typescript}"), vec![3]),
        ("Text\n\n```ts\ncode\n```\n".to_owned(), vec![3]),
    ] {
        let found: Vec<_> = faults_of_examples(&page).into_iter().map(|(line, _)| line).collect();
        assert_eq!(found, lines, "{page}");
    }
}

/// The line and the advice for each example of a page that lacks a language, or that no test would run.
fn faults_of_examples(page: &str) -> Vec<(usize, String)> {
    /// Blocks of code with no text between them.
    struct Example<'a> {
        line: usize,
        paragraph_before: &'a str,
        languages: Vec<&'a str>,
    }

    let mut faults = Vec::new();
    let mut examples: Vec<Example<'_>> = Vec::new();
    let mut line = 1;
    let mut parts = page.split("```");
    while let (Some(text), Some(block)) = (parts.next(), parts.next()) {
        line += text.matches('\n').count();
        if examples.is_empty() || !text.trim().is_empty() {
            let paragraph_before = text.trim().rsplit("\n\n").next().unwrap_or_default();
            examples.push(Example { line, paragraph_before, languages: Vec::new() });
        }
        let fence = block.lines().next().unwrap_or_default();
        let language = match fence.split(',').next().unwrap_or_default() {
            "rust" => Some("Rust"),
            "python" => Some("Python"),
            "typescript" => Some("TypeScript"),
            "rs" | "py" | "ts" | "js" | "javascript" => {
                faults.push((line, format!("write rust, python or typescript instead of {fence}")));
                None
            }
            _ => None,
        };
        if language.is_some() && (fence.contains("ignore") || text.ends_with(' ')) {
            faults.push((line, "no test runs a block that is ignored or indented".to_owned()));
        }
        examples.last_mut().expect("the first block starts one").languages.extend(language);
        line += block.matches('\n').count();
    }
    for Example { line, paragraph_before, languages } in examples {
        let exception = format!("**Only in {}:**", languages.join(" and "));
        let is_complete = languages.is_empty() || languages == ["Rust", "Python", "TypeScript"];
        if !is_complete && !paragraph_before.contains(&exception) {
            let advice = "show rust, python and typescript in this order, or write before it";
            faults.push((line, format!("{advice}: {exception}")));
        }
    }
    faults
}

/// The packages of all languages are released together.
#[test]
fn libraries_have_the_version_of_the_crates() {
    let version = concat!('"', env!("CARGO_PKG_VERSION"), '"');
    for file in ["python/pyproject.toml", "typescript/package.json", "typescript/src/settings.ts"] {
        assert!(read(&format!("runtime/sdk/{file}")).contains(version), "{file} lacks {version}");
    }
    for chart in ["tidings", "tidings-service"] {
        let file = format!("cluster-config/helm/{chart}/Chart.yaml");
        assert!(read(&file).contains(version), "{file} lacks {version}");
    }
}

/// The service in the README must be the program that is compiled and tested.
#[test]
fn readme_shows_the_welcome_service() {
    let program = read("services/welcome/src/main.rs");
    let (_, code) = program.split_once("\n\n").expect("the file begins with a comment");
    assert!(read("README.md").contains(code), "README.md differs from services/welcome");
}

/// The tutorial must show the code that `tidings new` creates, which is compiled and tested.
#[test]
fn tutorial_shows_the_rust_template() {
    let files = ["main.rs", "tests.rs"]
        .map(|file| read(&format!("runtime/tools/cli/templates/rust/src/{file}")));
    let template = files.concat().replace("my-service", "shop");
    let tutorial = read("docs/start/rust.md");
    let blocks: Vec<_> = tutorial.split("```").filter(|block| block.starts_with("rust")).collect();
    assert_eq!(blocks.len(), files.len());
    for block in blocks {
        let (_, code) = block.split_once('\n').expect("the first line names the language");
        assert!(template.contains(code), "the template does not contain:\n{code}");
    }
}

/// Some words mark code that must not be shipped or must not stand in this place.
#[test]
fn banned_words_stay_out() {
    let mut wrong = Vec::new();
    for source in sources().iter().filter(|source| !source.is_test) {
        for (idx, line) in source.code().lines().enumerate() {
            for (word, instead, places) in BANNED {
                let is_allowed = places.iter().any(|place| source.path.starts_with(place));
                if !is_allowed && has_word(line, word) {
                    let path = &source.path;
                    wrong.push(format!("{path}:{}: {word} is banned; write {instead}", idx + 1));
                }
            }
        }
    }
    for path in library_files() {
        let text = read(&path);
        for (word, instead) in BANNED_IN_LIBRARIES.iter().filter(|(it, _)| has_word(&text, it)) {
            wrong.push(format!("{path}: {word} is banned; write {instead}"));
        }
    }
    tell(&format!("banned words: {} looked for", BANNED.len() + BANNED_IN_LIBRARIES.len()), &wrong);
}

/// The code is the Rust that its readers know from other projects.
#[test]
fn rust_is_ordinary() {
    let sources = sources();
    let mut wrong = Vec::new();
    // This file has examples of what is refused.
    for source in sources.iter().filter(|source| source.path != "tests/tidy.rs") {
        for (line, advice) in unusual_rust(&source.text) {
            wrong.push(format!("{}:{line}: {advice}", source.path));
        }
    }
    tell(&format!("ordinary Rust: {} files", sources.len()), &wrong);
}

/// The check must find each form, also across lines, and must pass the ordinary code that looks like it.
#[test]
fn unusual_rust_is_told_from_ordinary_rust() {
    for (code, line) in [
        ("fn f((a, b): (u8, u8)) {}", 1),
        ("pub fn f(\n    &self,\n    pair: &(Vec<u8>, fn()),\n) {}", 3),
        ("let (a, b) = (f(1, 2), 3);", 1),
        ("f();\n(self.a, self.b) =\n    (1, 2);", 2),
        ("if 0 < n {}", 1),
        ("assert!(0.5 <= share && n < 3);", 1),
        ("match is_up {\n    true => 1,\n    _ => 0,\n}", 2),
    ] {
        let lines: Vec<_> = unusual_rust(code).into_iter().map(|(line, _)| line).collect();
        assert_eq!(lines, [line], "{code}");
    }
    for code in [
        "fn f(error: &(dyn Error + 'static), all: &[(u8, u8)]) -> (u8, u8) {}",
        "fn f() {\n    let add = |(a, b): (u8, u8)| a + b;\n}",
        "fn f(Row { pair: (a, b) }: Row) {}",
        "let (a, b) = (0..9).partition(f);",
        "let (Some(a), Some(b)) = (a, b) else { return };",
        "let pair: (u8, u8) = (1, 2);",
        "if 0 < n && n <= 9 {}",
        "if n + 1 < len || pair.0 < len || f().0 < len {}",
        "match (is_up, leads) {\n    (true, _) => 1,\n    _ => 0,\n}",
        "// 0 < n",
    ] {
        assert!(unusual_rust(code).is_empty(), "{code}");
    }
}

/// The numbers of the lines that have a form which `CONTRIBUTING.md` refuses, each with what to write instead.
fn unusual_rust(text: &str) -> Vec<(usize, &'static str)> {
    let code = without_comments(text);
    let mut found = Vec::new();
    let mut is_signature = false;
    let mut rest = code.as_str();
    for (number, line) in (1..).zip(code.split_inclusive('\n')) {
        // The code before and after each match in this line. What comes after it includes the later lines.
        let around = |mark: &'static str| {
            let split = move |(at, _): (usize, &str)| (&line[..at], &rest[at + mark.len()..]);
            line.match_indices(mark).map(split)
        };
        is_signature |= has_word(line, "fn ");
        // Between braces, a colon belongs to the pattern of a struct.
        let mut types = around(": ").filter(|(before, _)| before.rfind('{') <= before.rfind('}'));
        if is_signature && types.any(|(_, after)| is_tuple_type(after)) {
            found.push((number, "a parameter is a tuple; pass a struct, or separate arguments"));
        }
        is_signature &= !line.trim_end().ends_with(['{', '}', ';']);
        if is_packed_assignment(rest.trim_start_matches(' ')) {
            found.push((number, "write one assignment in each statement"));
        }
        let mut comparisons = around(" < ").chain(around(" <= "));
        if comparisons.any(|(left, right)| ends_with_lone_number(left) && !is_range_check(right)) {
            found.push((number, "write the subject first, as in `n > 0`"));
        }
        let arms = ["true =>", "true if ", "false =>", "false if "];
        if arms.iter().any(|arm| line.trim_start().starts_with(arm)) {
            found.push((number, "write `if` instead of `match` on a boolean"));
        }
        rest = &rest[line.len()..];
    }
    found
}

fn is_tuple_type(code: &str) -> bool {
    after_tuple(code.trim_start_matches("&mut ").trim_start_matches('&')).is_some()
}

fn is_packed_assignment(code: &str) -> bool {
    after_tuple(code.trim_start_matches("let "))
        .and_then(|rest| rest.strip_prefix(" ="))
        .and_then(|values| after_tuple(values.trim_start()))
        .is_some_and(|rest| rest.starts_with(';'))
}

/// The code after the tuple with which this code begins, if it begins with one.
fn after_tuple(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (at, c) in inside.char_indices() {
        match c {
            ')' if depth == 0 => return has_comma.then_some(&inside[at + 1..]),
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => has_comma = true,
            _ => {}
        }
    }
    None
}

/// Whether the code ends with a number that is no part of a longer expression, such as `n + 1`.
fn ends_with_lone_number(code: &str) -> bool {
    let before = code.trim_end_matches(|c: char| c.is_alphanumeric() || "_.".contains(c));
    let operators = [" + ", " - ", " * ", " / ", " % ", " << ", " >> ", " & "];
    code[before.len()..].starts_with(|c: char| c.is_ascii_digit())
        && !operators.iter().any(|operator| before.ends_with(operator))
}

/// Whether the code after a lower bound goes on to an upper bound, as `n && n < 9` does.
fn is_range_check(code: &str) -> bool {
    code.split_once("&&").is_some_and(|(subject, next)| {
        next.trim_start().starts_with(&format!("{} <", subject.trim_end()))
    })
}

/// People paste the commands that problems, errors, hints and the dashboard print. So a destructive command is
/// named only in a form that explains its effect and changes nothing.
#[test]
fn no_advice_destroys_data() {
    let rust = sources().into_iter().filter(|it| !it.is_test).map(|it| (it.code(), it.path));
    let scripts = checked_files(&root(), "js").into_iter().map(|file| from_root(&file));
    let scripts = scripts.chain(library_files().into_iter().filter(|path| path.contains("/src/")));
    let mut wrong = Vec::new();
    for (code, path) in rust.chain(scripts.map(|path| (read(&path), path))) {
        if !path.starts_with("runtime/") || NO_ADVICE.contains(&path.as_str()) {
            continue;
        }
        for command in destructive_commands(&code) {
            wrong.push(format!("{path}: `{command}` needs --dry-run or --help"));
        }
    }
    tell(&format!("destructive commands: {} looked for", DESTRUCTIVE.len()), &wrong);
}

/// The commands in this code's texts that would destroy data.
fn destructive_commands(code: &str) -> Vec<String> {
    // A text can continue on the next line.
    let code = code.split_whitespace().filter(|word| *word != "\\").collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for command in DESTRUCTIVE {
        for before in ["tidings ", "\"", "`"] {
            for rest in code.split(&format!("{before}{command}")).skip(1) {
                let flags = rest.split(['`', '"']).next().unwrap_or_default();
                let is_harmless = ["--dry-run", "--help", "--age forever"].iter().any(|flag| flags.contains(flag))
                        // It neither skips an event nor repeats a handled one.
                        || command == "service seek" && flags.ends_with(" --to missed");
                if !is_harmless {
                    found.push(format!("{command}{flags}"));
                }
            }
        }
    }
    found
}

#[test]
fn only_a_seek_to_missed_events_is_harmless_advice() {
    let found = |command| destructive_commands(&format!("Run `tidings {command}`."));
    assert_eq!(found("service seek mail --topic jobs --to missed"), [""; 0]);
    for command in [
        "service seek mail --topic jobs --to end",
        "service seek mail --topic missed --to start",
        "service seek mail --reset-state",
        "service rm mail --to missed",
    ] {
        assert_eq!(found(command), [command]);
    }
}

/// Users meet one word for a service and one for its process, in the book and in the help of the commands.
#[test]
fn users_meet_services_and_instances() {
    let mut pages: Vec<_> = checked_files(&root(), "md").iter().map(|it| from_root(it)).collect();
    pages.retain(|page| PLAIN_PAGES.iter().any(|part| page.starts_with(part)));
    let mut wrong = Vec::new();
    for page in pages.iter().filter(|page| *page != "docs/concepts/glossary.md") {
        for (line, advice) in internal_words(&read(page), page == HELP_PAGE) {
            wrong.push(format!("{page}:{line}: {advice}"));
        }
    }
    tell(&format!("words for users: {} pages", pages.len()), &wrong);
}

#[test]
fn internal_words_are_found_in_prose_and_in_help() {
    let page = "Each Group waits.\n`group` is [a field](http.md#services).\n```\nGROUP\n```\n\
        Kafka has consumer groups.\nIt remembers [its members](a.md).";
    let lines = |is_help| -> Vec<_> {
        internal_words(page, is_help).into_iter().map(|(line, _)| line).collect()
    };
    assert_eq!(lines(false), [1, 7]);
    assert_eq!(lines(true), [1, 2, 4, 7]);
}

/// The numbers of the lines that have one of [`INTERNAL_WORDS`], each with what to write instead. Code names fields
/// and routes, so it counts only in the help. The targets of links never count.
fn internal_words(page: &str, is_help: bool) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut is_fenced = false;
    for (number, line) in (1..).zip(page.lines()) {
        is_fenced ^= line.trim_start().starts_with("```");
        let is_code = is_fenced || line.starts_with("    ");
        if (is_code && !is_help) || OTHER_SENSES.iter().any(|sense| line.contains(sense)) {
            continue;
        }
        let parts: Vec<_> = line.split('`').step_by(if is_help { 1 } else { 2 }).collect();
        let mut text = parts.join(" ").to_lowercase();
        while let Some((before, link)) = text.split_once("](") {
            text = format!("{before} {}", link.split_once(')').map_or("", |(_, after)| after));
        }
        let words = words(&text);
        for (internal, instead) in INTERNAL_WORDS {
            if words.iter().any(|word| word.strip_suffix('s').unwrap_or(word) == internal) {
                found.push((number, format!("write {instead} instead of {internal}")));
            }
        }
    }
    found
}

/// The words of a text in lower case, including the words inside identifiers: `DeadLetter` has two.
fn words(text: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut was_lower = false;
    for c in text.chars() {
        if !c.is_alphabetic() || c.is_uppercase() && was_lower {
            words.push(String::new());
        }
        if c.is_alphabetic() {
            words.last_mut().expect("there is one").extend(c.to_lowercase());
        }
        was_lower = c.is_lowercase();
    }
    words.retain(|word| !word.is_empty());
    words
}

/// The typed fields, the reference file and the variables in the documentation agree.
#[test]
fn settings_are_documented() {
    let fields = config_fields();
    let keys = toml_keys(&read("cluster-config/reference.toml"));
    let differ = fields.symmetric_difference(&keys);
    let mut wrong: Vec<_> = differ
        .map(|key| format!("{key} is not both a field and a key of reference.toml"))
        .collect();
    let variable = |key: &String| format!("TIDINGS_{}", key.replace('.', "__").to_uppercase());
    let mut variables: BTreeSet<_> = keys.iter().map(variable).collect();
    // The test kits of the libraries read the second variable.
    variables.extend(["TIDINGS_CONFIG", "TIDINGS_BIN"].map(str::to_owned));
    for path in checked_files(&root(), "md") {
        let text = fs::read_to_string(&path).expect("a file that was listed can be read");
        let is_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        for name in text.split(|c| !is_name(c)).filter(|name| name.starts_with("TIDINGS_")) {
            // The name of the bridge is between table and key.
            let parts: Vec<_> = name.split("__").collect();
            let is_of_bridge = matches!(*parts, [table @ ("TIDINGS_BRIDGE" | "TIDINGS_OUTBOX" | "TIDINGS_WEBHOOK"), _, key, ..]
                if variables.contains(&format!("{table}__{key}")));
            let is_option = matches!(*parts, ["TIDINGS_BROKER" | "TIDINGS_CELL", "OPTIONS", _, ..]);
            if name != "TIDINGS_" && !variables.contains(name) && !is_of_bridge && !is_option {
                wrong.push(format!("{}: {name} does not exist", path.display()));
            }
        }
    }
    tell(&format!("settings: {}", keys.len()), &wrong);
}

/// One actor a file, or its story cannot be told in order.
#[test]
fn actor_files_hold_one_actor() {
    let is_actor = |line: &&str| line.starts_with("impl") && line.contains("Actor for ");
    let count = |source: &Source| source.code().lines().filter(is_actor).count();
    let sources = sources();
    let counted = sources.iter().filter(|source| !source.is_test);
    let actors: Vec<_> = counted.map(|source| (count(source), &source.path)).collect();
    let wrong: Vec<_> = actors.iter().filter(|(n_actors, _)| *n_actors > 1).collect();
    let wrong: Vec<_> =
        wrong.iter().map(|(n_actors, path)| format!("{path}: {n_actors}")).collect();
    let n_files = actors.iter().filter(|(n_actors, _)| *n_actors == 1).count();
    tell(&format!("actors: {n_files} files, one each"), &wrong);
}

/// The planted bugs and the trial release must not rot: the lines that each hunk replaces stand exactly once in its file.
#[test]
fn planted_bugs_still_apply() {
    let patches = checked_files(&root(), "patch");
    let mut wrong = Vec::new();
    for name in patches.iter().map(|path| from_root(path)) {
        let patch = read(&name);
        for part in patch.split("\n--- a/").skip(1) {
            let (_, diff) = part.split_once("\n+++ b/").expect("a diff names its file twice");
            let (file, _) = diff.split_once('\n').expect("hunks follow the name of the file");
            let text = fs::read_to_string(root().join(file)).unwrap_or_default();
            for hunk in diff.split("\n@@").skip(1) {
                let old_lines =
                    hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', '-']));
                let old = format!("\n{}\n", old_lines.collect::<Vec<_>>().join("\n"));
                if text.matches(&old).count() != 1 {
                    wrong
                        .push(format!("{name} no longer applies to {file}; make its change again"));
                }
            }
        }
    }
    assert!(!patches.is_empty(), "tests/bugs has no patches");
    tell(&format!("planted bugs: {} patches apply", patches.len()), &wrong);
}

/// A folder that is renamed must not escape the rules unnoticed.
#[test]
fn checked_entries_exist() {
    let names = CHECKED.split_whitespace();
    let missing = names.clone().filter(|name| !root().join(name).exists());
    let wrong: Vec<_> = missing.map(|name| format!("{name} does not exist")).collect();
    tell(&format!("top level: {} entries checked", names.count()), &wrong);
}

/// Files that a user or a tool leaves in a checkout must reach no rule. The test builds a small
/// checkout that has them.
#[test]
fn stray_files_are_not_checked() {
    let top = Path::new(option_env!("CARGO_TARGET_TMPDIR").unwrap_or("/tmp"));
    let top = top.join(format!("tidy-checkout-{}", std::process::id()));
    let own = [
        "README.md",
        "docs/reference/http.md",
        "runtime/storage/log/Cargo.toml",
        "runtime/storage/log/src/lib.rs",
    ];
    let stray = "notes.md try.rs scratch/Cargo.toml scratch/src/main.rs .github/issue.md \
        findings/a.sh runtime/storage/log/src/._lib.rs runtime/storage/log/target/out.rs \
        runtime/sdk/typescript/node_modules/zod/README.md runtime/sdk/python/venv/a.toml";
    for path in own.into_iter().chain(stray.split_whitespace()).map(|name| top.join(name)) {
        fs::create_dir_all(path.parent().expect("a file is in a folder")).expect("it is ours");
        fs::write(path, "").expect("the folder is ours");
    }
    let found = ["md", "toml", "rs", "sh"].map(|extension| checked_files(&top, extension));
    fs::remove_dir_all(&top).expect("the folder is ours");
    assert_eq!(found.concat(), own.map(|name| top.join(name)));
}

/// One file of the tree.
struct Source {
    /// The path from the root of the repository.
    path: String,
    /// Folder of its crate, from the root; empty for the suite's own tests.
    krate: String,
    /// `layout::records`; empty for the root of a crate and for a file that is no module of it.
    module: String,
    text: String,
    is_test: bool,
}

impl Source {
    /// Without the tests at its end.
    fn plain(&self) -> &str {
        let is_tests = |(start, _): &(usize, &str)| {
            let rest = self.text.get(start + 1..).unwrap_or_default();
            let mut lines = rest.lines();
            let condition = lines.next().unwrap_or_default();
            let opened = lines.next().unwrap_or_default();
            condition.contains("test") && opened.starts_with("mod ") && opened.ends_with('{')
        };
        let start = self.text.match_indices("\n#[cfg(").find(is_tests);
        let start = start.map_or(self.text.len(), |(start, _)| start);
        self.text.get(..start).expect("a match begins at a character")
    }

    /// Without tests and comments, line by line as in the file.
    fn code(&self) -> String {
        without_comments(self.plain())
    }
}

fn without_comments(text: &str) -> String {
    let strip = |line: &str| line.split("//").next().unwrap_or_default().to_owned() + "\n";
    text.lines().map(strip).collect()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Fails with all violations, or prints the summary past the capture of the test harness.
fn tell(summary: &str, wrong: &[String]) {
    assert!(wrong.is_empty(), "{} broken:\n  {}", wrong.len(), wrong.join("\n  "));
    writeln!(std::io::stdout().lock(), "tidy: {summary}").expect("stdout is open");
}

fn crate_folders() -> Vec<String> {
    let manifests = checked_files(&root(), "toml").into_iter();
    let manifests = manifests.filter(|path| path.file_name().is_some_and(|n| n == "Cargo.toml"));
    let folders = manifests.map(|path| from_root(path.parent().expect("a file is in a folder")));
    folders.filter(|folder| !folder.is_empty()).collect()
}

/// The sources and tests of the libraries for Python and TypeScript.
fn library_files() -> Vec<String> {
    let files = SCRIPTS.iter().flat_map(|kind| checked_files(&root(), kind));
    files.map(|file| from_root(&file)).filter(|path| path.starts_with("runtime/sdk/")).collect()
}

fn sources() -> Vec<Source> {
    let folders = crate_folders();
    let describe = |file: PathBuf| {
        let path = from_root(&file);
        let holds = |folder: &&String| path.starts_with(&format!("{folder}/"));
        let krate = folders.iter().filter(holds).max_by_key(|folder| folder.len());
        let krate = krate.cloned().unwrap_or_default();
        let inside =
            path.strip_prefix(&format!("{krate}/src/")).map(|path| path.replace(".rs", ""));
        let module = inside.unwrap_or_default().replace('/', "::");
        let is_root = ["lib", "main"].contains(&module.as_str());
        let module = if is_root { String::new() } else { module };
        // The simulator is a program, although it is in the folder of the tests.
        let is_test = ["tests/", "benches/"].iter().any(|top| path.starts_with(top))
            && !path.starts_with("tests/sim/src/")
            || path.contains("/tests/")
            || path.ends_with("_test.rs");
        let text = fs::read_to_string(&file).expect("a file that was listed can be read");
        Source { path, krate, module, text, is_test }
    };
    let mut sources: Vec<_> = checked_files(&root(), "rs").into_iter().map(describe).collect();
    let test_modules: BTreeSet<_> = sources.iter().flat_map(test_modules).collect();
    for source in &mut sources {
        source.is_test |= test_modules.contains(&(source.krate.clone(), source.module.clone()));
    }
    sources
}

/// Crate and name of the modules in files of their own that exist only for tests.
fn test_modules(source: &Source) -> Vec<(String, String)> {
    let prefix =
        if source.module.is_empty() { String::new() } else { source.module.clone() + "::" };
    let declared = source.text.split("\n#[cfg(test)]\n").skip(1);
    let name = |rest: &str| {
        let line = rest.lines().next()?;
        let line = line.trim_start_matches("pub(crate) ").trim_start_matches("pub ");
        line.strip_prefix("mod ")?.strip_suffix(';').map(|name| format!("{prefix}{name}"))
    };
    declared.filter_map(name).map(|module| (source.krate.clone(), module)).collect()
}

fn from_root(path: &Path) -> String {
    let path = path.strip_prefix(root()).expect("what was listed lies below the root");
    path.to_string_lossy().into_owned()
}

/// The files of a checkout that have this extension and to which the rules apply, sorted.
fn checked_files(top: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        CHECKED.split_whitespace().flat_map(|name| files_at(top.join(name))).collect();
    files.retain(|path| path.extension().is_some_and(|of_path| of_path == extension));
    files.sort();
    files
}

/// The file at this path, or all files below it, without hidden files and the output of builds.
fn files_at(path: PathBuf) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if GENERATED.contains(&name.as_ref()) || name.starts_with('.') || !path.exists() {
        return Vec::new();
    }
    if !path.is_dir() {
        return vec![path];
    }
    let entries = fs::read_dir(path).expect("a folder of the tree can be listed");
    let paths = entries.map(|entry| entry.expect("a folder of the tree can be listed").path());
    paths.flat_map(files_at).collect()
}

fn own_dependencies(folder: &str) -> Vec<String> {
    let manifest = read(&format!("{folder}/Cargo.toml"));
    let mut is_dependency = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_dependency = line.ends_with("dependencies]");
        }
        let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
        // A crate may depend on itself in its dev-dependencies, to enable a feature.
        let is_itself = manifest.contains(&format!("\nname = \"{name}\"\n"));
        if is_dependency && name.starts_with("tidings") && !is_itself {
            names.push(name.to_owned());
        }
    }
    names
}

/// The paths after `crate::` and `super::`, relative to the crate root; one for each member of a
/// group.
fn imported_paths(source: &Source) -> Vec<String> {
    let code = source.code();
    let above = paths_after("super::", &code);
    let above = above.iter().map(|path| path_from_parent(&source.module, path));
    paths_after("crate::", &code).into_iter().chain(above).collect()
}

fn path_from_parent(module: &str, path: &str) -> String {
    let parent = module.rsplit_once("::").map_or("", |(parent, _)| parent);
    match path.strip_prefix("super::") {
        Some(path) => path_from_parent(parent, path),
        None if parent.is_empty() => path.to_owned(),
        None => format!("{parent}::{path}"),
    }
}

fn paths_after(keyword: &str, code: &str) -> Vec<String> {
    let is_path = |c: &char| c.is_alphanumeric() || *c == '_' || *c == ':';
    let path_at = |text: &str| text.trim_start().chars().take_while(is_path).collect::<String>();
    let mut paths = Vec::new();
    for (start, found) in code.match_indices(keyword) {
        let before = code.get(..start).and_then(|text| text.chars().next_back());
        if before.is_some_and(|c| c.is_alphanumeric() || "_$:".contains(c)) {
            continue;
        }
        let rest = code.get(start + found.len()..).unwrap_or_default();
        match rest.strip_prefix('{') {
            Some(group) => {
                let group = group.split('}').next().unwrap_or_default();
                paths.extend(group.split(',').map(path_at).filter(|path| !path.is_empty()));
            }
            None => paths.push(path_at(rest)),
        }
    }
    paths
}

/// The longest module that the path begins with.
fn module_of(path: &str, modules: &BTreeSet<String>) -> Option<String> {
    let holds = |module: &&String| path == *module || path.starts_with(&format!("{module}::"));
    modules
        .iter()
        .filter(|module| !module.is_empty())
        .filter(holds)
        .max_by_key(|m| m.len())
        .cloned()
}

fn top_of(module: &str) -> &str {
    module.split("::").next().unwrap_or_default()
}

type Graph = BTreeMap<String, BTreeSet<String>>;

fn add_edge(graph: &mut Graph, source: &str, target: &str) {
    if source != target {
        graph.entry(source.to_owned()).or_default().insert(target.to_owned());
    }
}

/// The modules that lie on cycles, if any. They are left when modules that use nothing, or that
/// nothing uses, are taken out again and again.
fn cycle(graph: &Graph) -> Option<String> {
    let mut left = graph.clone();
    loop {
        let n_before = n_edges(&left);
        let users: BTreeSet<_> = left.keys().cloned().collect();
        let used: BTreeSet<_> = left.values().flatten().cloned().collect();
        left.retain(|user, _| used.contains(user));
        left.values_mut().for_each(|targets| targets.retain(|target| users.contains(target)));
        left.retain(|_, targets| !targets.is_empty());
        if n_edges(&left) == n_before {
            break;
        }
    }
    let show = |(user, targets): (&String, &BTreeSet<String>)| {
        format!("{user} -> {}", targets.iter().cloned().collect::<Vec<_>>().join(" | "))
    };
    let ways: Vec<_> = left.iter().map(show).collect();
    (!ways.is_empty()).then(|| format!("among\n    {}", ways.join("\n    ")))
}

fn n_edges(graph: &Graph) -> usize {
    graph.values().map(BTreeSet::len).sum()
}

fn has_word(line: &str, word: &str) -> bool {
    let is_inner = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(start, _)| {
        let before = line.get(..start).and_then(|text| text.chars().next_back());
        !before.is_some_and(is_inner)
    })
}

/// `http.port` for the field `port` of `HttpConfig`.
fn config_fields() -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    let mut table = None;
    for line in read("cluster-config/src/config.rs").lines() {
        let opened =
            line.strip_prefix("pub struct ").and_then(|rest| rest.strip_suffix("Config {"));
        match (opened, line) {
            (Some(name), _) => table = Some(name.to_lowercase()),
            (None, "}") => table = None,
            _ => {}
        }
        let field = line.strip_prefix("    pub ").and_then(|rest| rest.split_once(':'));
        match (table.as_deref(), field) {
            (Some(""), Some((_, of_type))) if of_type.contains("Config") => {}
            (Some(table), Some((field, _))) => {
                fields.insert(full_key(table, field.trim_start_matches("r#")));
            }
            _ => {}
        }
    }
    // The fields of a connection are written into each table that has one.
    let connection: Vec<_> =
        fields.iter().filter_map(|key| key.strip_prefix("connection.")).collect();
    let keys_of = |key: &String| match key.strip_suffix(".connection") {
        Some(table) => connection.iter().map(|field| full_key(table, field)).collect(),
        None => vec![key.clone()],
    };
    fields.iter().filter(|key| !key.starts_with("connection.")).flat_map(keys_of).collect()
}

fn full_key(table: &str, key: &str) -> String {
    if table.is_empty() { key.to_owned() } else { format!("{table}.{key}") }
}

fn toml_keys(text: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut table = "";
    let mut is_example = false;
    let mut has_free_keys = false;
    for line in text.lines() {
        // The settings of a bridge are in comments, below the name of an example.
        is_example |= line.starts_with("# [");
        let line = if is_example { line.trim_start_matches("# ") } else { line };
        let is_key = |key: &str| key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            let mut parts = name.split('.');
            table = parts.next().unwrap_or_default();
            // A further table is a setting, after the name of a bridge.
            let name = parts.nth(usize::from(!matches!(table, "broker" | "cell")));
            keys.extend(name.map(|key| format!("{table}.{key}")));
            has_free_keys = name.is_some_and(|name| name != "registry");
            table = name.unwrap_or(table);
        } else if let Some((key, _)) = line.split_once(" = ").filter(|(key, _)| is_key(key))
            && !has_free_keys
        {
            keys.insert(full_key(table, key));
        }
    }
    keys
}

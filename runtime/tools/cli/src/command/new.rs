//! `tidings new`: makes a folder with a service, its test and a project file.
//!
//! No registry has the libraries, so a project never asks one for `tidings`. It gets a copy of the library that was
//! packed with this binary, or else the path of the checkout in which this binary was built.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use clap::ValueEnum;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::shell_quote;

/// The length of the longest name. It leaves room for derived names, such as the name of the topic for timers.
const NAME_BYTES_MAX: usize = 40;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service and its new directory, such as billing
    #[arg(value_parser = parse_name)]
    name: String,
    /// Language of the service, or django for a Django project
    #[arg(long)]
    lang: Language,
    /// Build a Rust service without the embedded node, so that it compiles faster
    #[arg(long)]
    thin: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Language {
    Rust,
    Python,
    Django,
    Typescript,
}

struct Template {
    /// The name and the text of each file. A final `.in` hides a manifest from tools, and is left out in the project.
    /// Of two files with one name, the later one counts.
    files: &'static [(&'static str, &'static str)],
    /// The commands that install the dependencies and run the test.
    test: &'static str,
    /// The folder of a package that becomes `vendor`. `packaging/build.py` fills it.
    packed: &'static str,
    library_in_project: &'static str,
    library_in_checkout: &'static str,
}

macro_rules! files {
    ($($folder:literal: $($name:literal),+);+) => {
        &[
            ("README.md", include_str!("../../templates/README.md.in")),
            ("verify.toml", include_str!("../../templates/verify.toml")),
            $($(($name, include_str!(concat!("../../templates/", $folder, "/", $name)))),+),+
        ]
    };
}

const RUST: Template = Template {
    files: files!("rust": ".gitignore", "tidings.project.toml", "Cargo.toml.in", "src/main.rs",
        "src/tests.rs"),
    test: "cargo test",
    packed: "share/tidings/rust",
    library_in_project: "vendor/runtime/sdk/tidings",
    library_in_checkout: "runtime/sdk/tidings",
};

/// The same service without the feature `server`.
const THIN_RUST: Template = Template {
    files: files!("rust": ".gitignore", "tidings.project.toml", "src/main.rs";
        "rust-thin": "Cargo.toml.in", "src/tests.rs"),
    ..RUST
};

const PYTHON: Template = Template {
    files: files!("python": ".gitignore", "tidings.project.toml", "requirements.txt.in",
        "pytest.ini", "service.py", "test_service.py"),
    test: "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt && .venv/bin/pytest",
    packed: "share/tidings/python",
    library_in_project: concat!("vendor/tidings-", env!("CARGO_PKG_VERSION"), "-py3-none-any.whl"),
    library_in_checkout: "runtime/sdk/python",
};

/// A web app with PostgreSQL, which has its own README.
const DJANGO: Template = Template {
    files: files!("python": ".gitignore";
        "django": "README.md.in", "tidings.project.toml", "requirements.txt.in", "postgres.sh",
        "manage.py", "config/__init__.py", "config/settings.py", "config/test_settings.py",
        "config/urls.py", "config/wsgi.py", "orders/__init__.py", "orders/events.py",
        "orders/handlers.py", "orders/models.py", "orders/tests.py", "orders/views.py",
        "orders/migrations/__init__.py", "orders/migrations/0001_initial.py"),
    test: "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt && .venv/bin/python3 manage.py test",
    ..PYTHON
};

const TYPESCRIPT: Template = Template {
    files: files!("typescript": ".gitignore", "tidings.project.toml", "package.json.in",
        "tsconfig.json", "main.mts", "service.mts", "service.test.mts"),
    test: "npm install && npm test",
    packed: "share/tidings/typescript",
    library_in_project: concat!("vendor/tidings-", env!("CARGO_PKG_VERSION"), ".tgz"),
    library_in_checkout: "runtime/sdk/typescript",
};

pub(crate) fn run(context: &Context, Args { name, lang, thin }: Args) -> Result<(), CliError> {
    let template = match lang {
        Language::Rust if thin => THIN_RUST,
        Language::Rust => RUST,
        _ if thin => {
            return Err(CliError::Usage {
                what: "--thin is only for --lang rust".to_owned(),
                help: "leave it out: Python and TypeScript services never embed a node",
            });
        }
        Language::Python => PYTHON,
        Language::Django => DJANGO,
        Language::Typescript => TYPESCRIPT,
    };
    let packed = find_packed(&template);
    let mut library = template.library_in_project.to_owned();
    let mut test = template.test.to_owned();
    if packed.is_none() {
        let checkout = find_checkout(&template)?;
        library = checkout.join(template.library_in_checkout).display().to_string();
        // npm compiles a linked library, but does not install its compiler.
        if lang == Language::Typescript && !checkout.join("node_modules").exists() {
            let checkout = shell_quote(&checkout.display().to_string());
            test = format!("(cd {checkout} && npm install) && {test}");
        }
    }

    let folder = Path::new(&name);
    let failed =
        |error: io::Error| CliError::File { path: folder.into(), reason: error.to_string() };
    // This fails if the folder exists, so no file is ever replaced.
    fs::create_dir(folder).map_err(failed)?;
    for (file, text) in template.files {
        let path = folder.join(file.trim_end_matches(".in"));
        let text = text.replace("my-service", &name);
        let text = text.replace("{library}", &library).replace("{test}", &test);
        fs::create_dir_all(path.parent().unwrap_or(folder)).map_err(failed)?;
        fs::write(path, text).map_err(failed)?;
    }
    if let Some(packed) = packed {
        copy(&packed, &folder.join("vendor")).map_err(failed)?;
    }
    context.output.hint(&format!(
        "created {name}; its README.md explains the next steps:\n  cd {name}\n  {test}\n  tidings up\n  tidings verify project"
    ));
    Ok(())
}

/// Parses the name of a new project. The name must suit a group, a credential, a crate and an npm package.
fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_lowercase());
    if !starts_well || !name.chars().all(is_allowed) || name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "use up to {NAME_BYTES_MAX} of a-z, 0-9, '-' and '_', and begin with a-z"
        ));
    }
    if name == "tidings" {
        return Err("this name is taken by the library".to_owned());
    }
    Ok(name.to_owned())
}

/// Finds the library of a template in the installed package. Each package has the binary in `bin`, beside `share`. The
/// command on the `PATH` may be a link to it.
fn find_packed(template: &Template) -> Option<PathBuf> {
    let binary = env::current_exe().and_then(fs::canonicalize).ok()?;
    Some(binary.parent()?.parent()?.join(template.packed)).filter(|folder| folder.is_dir())
}

fn find_checkout(template: &Template) -> Result<&'static Path, CliError> {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    let checkout = checkout.filter(|it| it.join(template.library_in_checkout).is_dir());
    checkout.ok_or_else(|| CliError::Usage {
        what: format!("the library is missing: this installation has no {}", template.packed),
        help: "install the complete package, including its bin and share directories; or build tidings from a checkout",
    })
}

fn copy(source: &Path, target: &Path) -> io::Result<()> {
    if !source.is_dir() {
        return fs::copy(source, target).map(drop);
    }
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let name = entry?.file_name();
        copy(&source.join(&name), &target.join(&name))?;
    }
    Ok(())
}

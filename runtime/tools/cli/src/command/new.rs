//! `tidings new`: makes a folder with a service, its test and a project file.

mod origin;

use std::path::Path;
use std::{fs, io};

use clap::ValueEnum;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::shell_quote;

use crate::command::new::origin::Origin;

/// The tested versions of all crates. A project's first build keeps those that it needs, and drops the others.
const CARGO_LOCK: &str = include_str!("../../../../../Cargo.lock");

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
    let origin = Origin::find(template.packed)?;
    let mut test = template.test.to_owned();
    // npm compiles a linked library, but does not install its compiler.
    if let Origin::Checkout(checkout) = origin
        && lang == Language::Typescript
        && !checkout.join("node_modules").exists()
    {
        let checkout = shell_quote(&checkout.display().to_string());
        test = format!("(cd {checkout} && npm install) && {test}");
    }
    let placeholders = [
        ("my-service", name.clone()),
        ("{test}", test.clone()),
        ("{origin}", origin.to_string()),
        ("{cargo tidings}", origin.for_cargo("runtime/sdk/tidings")),
        ("{cargo protobuf-build}", origin.for_cargo("runtime/base/protobuf-build")),
        ("{pip testing}", origin.for_pip("testing")),
        ("{pip django}", origin.for_pip("django")),
        ("{npm}", origin.for_npm()),
    ];

    let folder = Path::new(&name);
    let failed =
        |error: io::Error| CliError::File { path: folder.into(), reason: error.to_string() };
    // This fails if the folder exists, so no file is ever replaced.
    fs::create_dir(folder).map_err(failed)?;
    for (file, text) in template.files {
        let path = folder.join(file.trim_end_matches(".in"));
        let mut text = (*text).to_owned();
        for (placeholder, value) in &placeholders {
            text = text.replace(placeholder, value);
        }
        fs::create_dir_all(path.parent().unwrap_or(folder)).map_err(failed)?;
        fs::write(path, text).map_err(failed)?;
    }
    if lang == Language::Rust {
        fs::write(folder.join("Cargo.lock"), CARGO_LOCK).map_err(failed)?;
    }
    if let Origin::Package(packed) = origin {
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

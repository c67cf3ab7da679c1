//! Where a new project gets the library from, and how each language's manifest names that place.
//!
//! No registry has the libraries, so a project never asks one for `tidings`. It follows the way in which this binary
//! was installed, and so its library always matches the binary.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use serde::Deserialize;
use serde::de::IgnoredAny;
use tidings_command::error::CliError;
use url::Url;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PYTHON_FOLDER: &str = "runtime/sdk/python";

pub(super) enum Origin {
    /// A folder of the installed package, which the project gets as `vendor`.
    Package(PathBuf),
    /// The repository that `cargo install --git` built. The URL has no credentials.
    Git { url: Url, commit: String },
    /// The checkout in which this binary was built.
    Checkout(&'static Path),
}

/// Cargo's list of the programs in an installation's `bin` folder.
#[derive(Deserialize)]
struct InstallRecord {
    /// A key looks like `tidings-cli 0.1.0 (git+URL?branch=main#COMMIT)`.
    installs: BTreeMap<String, IgnoredAny>,
}

impl Origin {
    /// Finds the origin of this binary. `packed` is the folder in which a package has the project's library.
    ///
    /// # Errors
    ///
    /// If the binary was separated from its installation, or its checkout is gone.
    pub(super) fn find(packed: &str) -> Result<Self, CliError> {
        // The command on the `PATH` may be a link to `bin/tidings` of the installation.
        if let Ok(binary) = env::current_exe().and_then(fs::canonicalize)
            && let Some(installation) = binary.ancestors().nth(2)
        {
            if installation.join(packed).is_dir() {
                return Ok(Self::Package(installation.join(packed)));
            }
            if let Some(origin) = Self::recorded_by_cargo(installation) {
                return Ok(origin);
            }
        }
        // Cargo marks the checkouts in its cache, and may delete them at any time.
        if let Some(checkout) = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3)
            && checkout.join("runtime/sdk").is_dir()
            && !checkout.join(".cargo-ok").exists()
        {
            return Ok(Self::Checkout(checkout));
        }
        Err(CliError::Usage {
            what: "the library is missing: this command was copied out of its installation, or its checkout is gone".to_owned(),
            help: "install tidings again, and link to the command instead of copying it; see docs/start/install.md",
        })
    }

    /// Only this record has the URL as the user typed it. The clone in Cargo's cache lacks the SSH user, for example.
    fn recorded_by_cargo(installation: &Path) -> Option<Self> {
        let text = fs::read(installation.join(".crates2.json")).ok()?;
        let record: InstallRecord = serde_json::from_slice(&text).ok()?;
        let prefix = format!("{} {VERSION} (git+", env!("CARGO_PKG_NAME"));
        let source = record.installs.keys().find_map(|key| key.strip_prefix(&prefix))?;
        let (url, commit) = source.strip_suffix(')')?.rsplit_once('#')?;

        let mut url = Url::parse(url).ok()?;
        url.set_query(None);
        // These fail only for a URL that cannot have credentials, such as that of a file.
        let _ = url.set_password(None);
        // SSH needs its user, usually `git`. Over HTTP, the user is often a token.
        if url.scheme() != "ssh" {
            let _ = url.set_username("");
        }
        Some(Self::Git { url, commit: commit.to_owned() })
    }

    /// The keys of a dependency in `Cargo.toml`, for the crate in this folder of the repository.
    pub(super) fn for_cargo(&self, folder: &str) -> String {
        match self {
            Self::Package(_) => format!(r#"path = "vendor/{folder}""#),
            Self::Git { url, commit } => format!(r#"git = "{url}", rev = "{commit}""#),
            Self::Checkout(checkout) => format!(r#"path = "{}""#, checkout.join(folder).display()),
        }
    }

    /// The line of `requirements.txt` for the library with this extra.
    pub(super) fn for_pip(&self, extra: &str) -> String {
        match self {
            Self::Package(_) => format!("vendor/tidings-{VERSION}-py3-none-any.whl[{extra}]"),
            Self::Git { url, commit } => {
                // Older versions of pip reject a URL without a host.
                let url = url.as_str().replace("file:///", "file://localhost/");
                format!("tidings[{extra}] @ git+{url}@{commit}#subdirectory={PYTHON_FOLDER}")
            }
            Self::Checkout(checkout) => {
                format!("{}[{extra}]", checkout.join(PYTHON_FOLDER).display())
            }
        }
    }

    /// The value of the dependency in `package.json`.
    pub(super) fn for_npm(&self) -> String {
        match self {
            Self::Package(_) => format!("file:vendor/tidings-{VERSION}.tgz"),
            // npm rejects `git+git://`.
            Self::Git { url, commit } if url.scheme() == "git" => format!("{url}#{commit}"),
            Self::Git { url, commit } => format!("git+{url}#{commit}"),
            Self::Checkout(checkout) => {
                format!("file:{}", checkout.join("runtime/sdk/typescript").display())
            }
        }
    }
}

/// Completes the sentence "The library comes from".
impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Package(_) => write!(formatter, "the `vendor` folder"),
            Self::Git { url, commit } => write!(formatter, "commit `{commit}` of `{url}`"),
            Self::Checkout(checkout) => write!(formatter, "the checkout `{}`", checkout.display()),
        }
    }
}

//! `tidings node certs`: makes and shows the certificates by which the nodes of a cluster know each other.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use serde::Serialize;
use tidings::api::time_text;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_config::text_file;
use tidings_launcher::certificates::{create_authority, issue};
use tidings_launcher::cluster::{Cluster, DEFAULT_DIR};
use tidings_link::cluster::certs::{
    self, AUTHORITY, AUTHORITY_KEY, CERTIFICATE, CertsError, cluster_id,
};
use tidings_types::id::{ClusterId, NodeId};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

const ABOUT_CREATE: &str = "\
Create certificates for the nodes in cluster.nodes

Each node gets a directory with ca.crt, tls.crt and tls.key. The parent directory holds the certificate \
authority; keep its ca.key to issue certificates for more nodes. Existing certificates are kept unless you pass \
--renew.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(long_about = ABOUT_CREATE)]
    /// Create certificates for the nodes in cluster.nodes
    Create {
        /// Directory for all nodes' certificates; defaults to the directories in cluster.certs
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
        /// Also replace existing certificates; running nodes reload them within seconds
        #[arg(long)]
        renew: bool,
        /// Create a new CA for the existing cluster with this ID, as shown by `tidings status`
        #[arg(long, value_name = "ID", value_parser = parse_cluster, conflicts_with = "renew")]
        cluster: Option<ClusterId>,
    },
    /// Show each certificate's node, cluster and validity period
    Show {
        /// Certificate directories; defaults to those of the configured nodes that exist on this machine
        #[arg(value_name = "DIR")]
        dirs: Vec<PathBuf>,
    },
}

#[derive(Serialize)]
struct Certificate {
    /// The name in the certificate.
    node: String,
    valid_from: String,
    valid_until: String,
    is_valid: bool,
    cluster: String,
    dir: String,
}

pub(crate) fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let output = &context.output;
    match command {
        Command::Create { dir, renew, cluster } => {
            let nodes = configured_dirs(context, dir.as_deref())?;
            let authority = authority_dir(&nodes)?;
            check_authority(&authority, &nodes, renew, cluster)?;
            create_authority(&authority, cluster)?;
            check_authority_is_current(&authority, &nodes)?;
            for (node, dir) in &nodes {
                if !issue(&authority, *node, dir)? && renew {
                    certs::issue(&authority, *node, dir)?;
                }
            }
            show(context, nodes.iter().map(|(_, dir)| dir.as_path()))?;
            output.hint(&format!(
                "keep {} secret: anyone who has it can add nodes",
                authority.join(AUTHORITY_KEY).display()
            ));
            if renew || cluster.is_some() {
                output.hint(
                    "\"Certificates\" in docs/operations/cluster.md explains how to install them",
                )
            } else {
                output.next_here(&["tidings serve --config FILE --node 1"])
            }
            Ok(())
        }
        Command::Show { dirs } if dirs.is_empty() => {
            let dirs: Vec<_> = match Cluster::open(Path::new(DEFAULT_DIR))? {
                Some(cluster) if context.load()?.config.cluster.nodes.is_empty() => {
                    cluster.nodes().into_iter().map(|node| node.dir).collect()
                }
                _ => dirs_on_this_machine(context)?,
            };
            show(context, dirs.iter().map(PathBuf::as_path))
        }
        Command::Show { dirs } => show(context, dirs.iter().map(PathBuf::as_path)),
    }
}

/// The configured nodes, with the directories of their certificates.
fn configured_dirs(
    context: &Context,
    dir: Option<&Path>,
) -> Result<Vec<(NodeId, PathBuf)>, CliError> {
    let nodes = context.load()?.config.cluster.nodes;
    if nodes.is_empty() {
        let what = "cluster.nodes is empty, so no node needs a certificate".to_owned();
        let help = "pass a file that sets it, such as --config cluster-config/three-node.toml; `tidings \
                    up` creates its own certificates";
        return Err(CliError::Usage { what, help });
    }
    let dir_of = |node: &NodeId| match dir {
        Some(dir) => Ok((*node, dir.join(node.to_string()))),
        None => Ok((*node, context.load_as(*node)?.config.cluster.certs)),
    };
    nodes.keys().map(dir_of).collect()
}

/// The directories on this machine that have a certificate. A machine usually has only the certificate of its own node.
/// If it has none, that is an error.
fn dirs_on_this_machine(context: &Context) -> Result<Vec<PathBuf>, CliError> {
    let own = context.load()?.config.cluster.certs;
    let all = configured_dirs(context, None)?.into_iter().map(|(_, dir)| dir).chain([own.clone()]);
    let found: BTreeSet<_> = all.filter(|dir| dir.join(CERTIFICATE).exists()).collect();
    Ok(if found.is_empty() { vec![own] } else { found.into_iter().collect() })
}

pub(crate) fn parse_cluster(text: &str) -> Result<ClusterId, String> {
    let id = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    id.map(|id| ClusterId::new(id.to_be_bytes()))
        .ok_or("it must be 32 hexadecimal digits".to_owned())
}

/// Refuses options with which the new certificates would not be accepted by the nodes of the
/// cluster.
fn check_authority(
    authority: &Path,
    nodes: &[(NodeId, PathBuf)],
    renew: bool,
    cluster: Option<ClusterId>,
) -> Result<(), CliError> {
    let has_authority = authority.join(AUTHORITY).exists();
    let dir = authority.display();
    let has_certificates = nodes.iter().any(|(_, dir)| dir.join(CERTIFICATE).exists());
    if cluster.is_some() && (has_authority || has_certificates) {
        let what = format!("{dir} already has an authority or certificates");
        return Err(CliError::Usage { what, help: "name a new directory with --dir" });
    }
    if !has_authority && (renew || has_certificates) {
        let what = format!("{dir} does not contain the authority that issued the certificates");
        let help = "run this where ca.crt and ca.key are, or name their directory with --dir";
        return Err(CliError::Usage { what, help });
    }
    Ok(())
}

/// Rejects an authority that has expired or has been rotated out. Issuing would make the nodes trust it again.
fn check_authority_is_current(dir: &Path, nodes: &[(NodeId, PathBuf)]) -> Result<(), CliError> {
    let path = dir.join(AUTHORITY);
    let authority = read_all(&path)?.swap_remove(0);
    if authority.valid_until < now_seconds() {
        let what = format!("{} expired on {}", path.display(), day(authority.valid_until));
        let help = "follow \"Rotate the certificate authority\" in docs/operations/cluster.md";
        return Err(CliError::Usage { what, help });
    }
    for (node, node_dir) in nodes {
        let trusted = node_dir.join(AUTHORITY);
        if trusted.exists() && !read_all(&trusted)?.iter().any(|it| it.key == authority.key) {
            let what = format!("{node} does not trust the authority in {}", path.display());
            let help = "after a rotation, replace that ca.crt and its ca.key with the new ones";
            return Err(CliError::Usage { what, help });
        }
    }
    Ok(())
}

/// The parent of the nodes' certificate directories.
fn authority_dir(nodes: &[(NodeId, PathBuf)]) -> Result<PathBuf, CliError> {
    let is_shared = nodes.windows(2).any(|pair| matches!(pair, [(_, a), (_, b)] if a == b));
    let parent = nodes.first().and_then(|(_, dir)| dir.parent());
    match parent {
        Some(parent) if !is_shared => Ok(Path::new(".").join(parent)),
        _ => Err(CliError::Usage {
            what: "cluster.certs is not a directory for each node".to_owned(),
            help: "add {node} to the path; or pass --dir, and copy from there to each machine",
        }),
    }
}

fn show<'a>(context: &Context, dirs: impl Iterator<Item = &'a Path>) -> Result<(), CliError> {
    let certificates = dirs.map(read).collect::<Result<Vec<_>, _>>()?;
    context.output.list(&certificates, &["NODE", "VALID", "CLUSTER", "DIRECTORY"], |found| {
        let valid = if found.is_valid {
            format!("until {}", found.valid_until)
        } else {
            format!("not valid now: {} to {}", found.valid_from, found.valid_until)
        };
        vec![found.node.clone(), valid, found.cluster.clone(), found.dir.clone()]
    })
}

/// Describes a node's certificate. It is only valid for as long as the authority that issued it.
fn read(dir: &Path) -> Result<Certificate, CliError> {
    let path = dir.join(CERTIFICATE);
    let certificate = read_all(&path)?.swap_remove(0);
    let Some(node) = certificate.dns_name else {
        return Err(CertsError::Invalid { path, problem: "it names no node".to_owned() }.into());
    };
    let authorities = read_all(&dir.join(AUTHORITY))?;
    let issuers = authorities.iter().filter(|it| it.subject == certificate.issuer);
    let issuer_until = issuers.map(|it| it.valid_until).max().unwrap_or(i64::MAX);
    let from = certificate.valid_from;
    let until = certificate.valid_until.min(issuer_until);
    Ok(Certificate {
        node,
        valid_from: day(from),
        valid_until: day(until),
        is_valid: (from..=until).contains(&now_seconds()),
        cluster: cluster_id(dir)?.to_string(),
        dir: dir.display().to_string(),
    })
}

/// The fields of an X.509 certificate that these commands use. Times are in seconds since 1970.
struct Fields {
    subject: String,
    issuer: String,
    dns_name: Option<String>,
    key: Vec<u8>,
    valid_from: i64,
    valid_until: i64,
}

/// Reads the certificates in a PEM file. Fails unless there is at least one.
fn read_all(path: &Path) -> Result<Vec<Fields>, CertsError> {
    let invalid = |problem: String| CertsError::Invalid { path: path.to_owned(), problem };
    let text = text_file::read(path)
        .map_err(|problem| CertsError::Read { path: path.to_owned(), problem })?;
    let mut found = Vec::new();
    for pem in Pem::iter_from_buffer(text.as_bytes()) {
        let pem = pem.map_err(|error| invalid(error.to_string()))?;
        let certificate = pem.parse_x509().map_err(|error| invalid(error.to_string()))?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let names = names.map(|names| names.value.general_names.as_slice()).unwrap_or_default();
        let dns_name = names.iter().find_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        found.push(Fields {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            dns_name,
            key: certificate.public_key().raw.to_vec(),
            valid_from: certificate.validity().not_before.timestamp(),
            valid_until: certificate.validity().not_after.timestamp(),
        });
    }
    if found.is_empty() {
        return Err(invalid("it contains no certificate".to_owned()));
    }
    Ok(found)
}

fn now_seconds() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

fn day(seconds: i64) -> String {
    let time = time_text(u64::try_from(seconds).unwrap_or_default() * 1_000);
    time.split('T').next().unwrap_or_default().to_owned()
}

//! The options with which a program runs as a service instance.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::{env, fs, process};

use tidings_actors::instance::InstanceOptions;
use tidings_actors::instance::directory::DataDir;
use tidings_actors::instance::question::Program;
use tidings_actors::instance::uplink::SecretSource;
use tidings_actors::service::ServiceSpec;
use tidings_config::config::Config;

use crate::error::{Error, Result};

pub(crate) fn options(
    config: &Config,
    data: DataDir,
    services: Vec<ServiceSpec>,
) -> Result<InstanceOptions> {
    let secret = if config.credential_file.as_os_str().is_empty() {
        SecretSource::Value(config.credential.expose().parse().map_err(Error::Credential)?)
    } else {
        SecretSource::File(config.credential_file.clone())
    };
    let connect = config.connect_addresses();
    let drain_timeout = config.node.drain_timeout;
    Ok(InstanceOptions { connect, secret, data, program: program(config), services, drain_timeout })
}

/// Describes the running program. The parts that the system does not tell stay empty.
fn program(config: &Config) -> Program {
    let executable = env::current_exe().unwrap_or_default();
    let build = || {
        let metadata = fs::metadata(&executable).ok()?;
        let mut hasher = DefaultHasher::new();
        (metadata.len(), metadata.modified().ok()).hash(&mut hasher);
        Some(format!("{:07x}", hasher.finish() >> 36))
    };
    let version = Some(config.program_version.clone()).filter(|it| !it.is_empty()).or_else(build);
    Program {
        name: executable.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        version: version.unwrap_or_default(),
        host: fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
        pid: process::id(),
    }
}

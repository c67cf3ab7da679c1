//! A node with a service of this program: the program runs itself as the node under test.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use tidings::Node;
use tidings::config::config::Config;
use tidings::config::load::{Options, load};
use tidings_client::{Connection, NDJSON};
use tokio::runtime::{Builder, Runtime};

use crate::Failed;
use crate::args::Args;

/// A runtime with two threads.
pub(crate) fn runtime() -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("the runtime can be created")
}

/// Runs the node that `build` returns, until it is terminated. `tidings up` gives it a configuration;
/// otherwise it is a lone node.
pub(crate) fn run(args: &Args, build: impl FnOnce(Config) -> Node) -> ExitCode {
    let config = match std::env::var_os("TIDINGS_CONFIG") {
        Some(_) => load(Options::default()).expect("the launcher writes a valid file").config,
        None => {
            let mut config = Config::default();
            config.node.data_dir.clone_from(&args.data);
            config.http.port = args.port;
            config
        }
    };
    match runtime().block_on(build(config).run()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// A file beside the data directory, to which handlers append lines.
#[derive(Clone)]
pub(crate) struct Journal(Arc<Mutex<File>>);

impl Journal {
    /// Opens the file with the name of the data directory and this extension.
    pub(crate) fn open(args: &Args, extension: &str) -> Self {
        let path = args.data.with_extension(extension);
        let file = File::options().create(true).append(true).open(path);
        Self(Arc::new(Mutex::new(file.expect("the journal can be opened"))))
    }

    pub(crate) fn add(&self, line: impl Display) -> io::Result<()> {
        let mut file = self.0.lock().expect("nobody panics while holding the lock");
        file.write_all(format!("{line}\n").as_bytes())
    }
}

/// Publishes one event per line.
pub(crate) async fn publish(
    client: &mut Connection,
    topic: &str,
    lines: impl Iterator<Item = String>,
) -> Result<(), Failed> {
    let body = lines.collect::<Vec<_>>().join("\n");
    let answer = client.post(&format!("/v1/topics/{topic}/events"), NDJSON, body).await?;
    if answer.status == 201 {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&answer.body);
    Err(format!("publishing answered {}: {text}", answer.status).into())
}

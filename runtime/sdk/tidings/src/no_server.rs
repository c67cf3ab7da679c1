//! Replaces `server.rs` in a program without the feature `server`.

use tidings_actors::service::ServiceSpec;
use tidings_config::config::Config;
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::process::Process;

/// A node that cannot start.
#[derive(Default)]
pub(crate) struct Server {
    pub(crate) start_problem: watch::Sender<Option<String>>,
}

impl Server {
    pub(crate) async fn start(self, _: &Config, _: Vec<ServiceSpec>) -> Result<Box<dyn Process>> {
        Err(Error::NoServer)
    }
}

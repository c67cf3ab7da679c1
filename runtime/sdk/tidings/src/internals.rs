//! Access to the node of a program, for bridges and for the `tidings` command.

use std::any::Any;
use std::sync::Arc;

use tidings_admin::{Admin, NodeInternals};
use tidings_config::config::Config;
use tidings_node::handle::NodeHandle;
use tidings_node::lifecycle::{Extensible, NodeOptions};

use crate::error::{Error, Result};
use crate::node::{Node, Running};
use crate::server::EmbeddedNode;

#[doc(hidden)]
impl Extensible for Node {
    type Config = Config;
    type Error = Error;

    fn config_mut(&mut self) -> &mut Config {
        &mut self.config
    }

    fn extend(
        mut self,
        extension: impl FnOnce(&mut NodeOptions) -> Result<()> + Send + 'static,
    ) -> Self {
        self.server.extensions.push(Box::new(extension));
        self
    }
}

impl NodeInternals for Running {
    fn admin(&self) -> &Arc<Admin> {
        let process: &dyn Any = &*self.process;
        &process.downcast_ref::<EmbeddedNode>().expect("the tools of tidings start nodes").admin
    }

    fn handle(&self) -> &NodeHandle {
        self.admin().node()
    }
}
